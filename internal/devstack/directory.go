package devstack

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
)

// directory is where a server keeps its files. This process may run as root while another user can
// write there, so it accesses them through an [os.Root], which no symbolic link can escape.
type directory struct {
	root      *os.Root
	path      string
	temporary bool
}

// openDirectory opens path, creating it if necessary. If path is empty, it creates a temporary
// directory whose name begins with tempPrefix.
func openDirectory(path, tempPrefix string) (dir *directory, err error) {
	dir = &directory{temporary: path == ""}

	if dir.temporary {
		path, err = os.MkdirTemp("", tempPrefix)
	} else {
		err = os.MkdirAll(path, 0o755)
	}
	if err != nil {
		return nil, fmt.Errorf("create directory: %w", err)
	}

	if dir.path, err = filepath.Abs(path); err != nil {
		return nil, err
	}
	if dir.root, err = os.OpenRoot(dir.path); err != nil {
		return nil, err
	}
	if err := dir.rejectSymlink(); err != nil {
		return nil, errors.Join(err, dir.close())
	}

	return dir, nil
}

// rejectSymlink fails if the directory itself is a symbolic link, which os.OpenRoot follows.
// Comparing after the open leaves no window in which to swap the two.
func (d *directory) rejectSymlink() error {
	opened, err := d.root.Stat(".")
	if err != nil {
		return err
	}

	named, err := os.Lstat(d.path)
	if err != nil {
		return err
	}

	if !os.SameFile(opened, named) {
		return fmt.Errorf("%s must not be a symbolic link", d.path)
	}

	return nil
}

// writeSecret creates a file that only its owner can read.
func (d *directory) writeSecret(name, secret string) error {
	// An existing file would keep its owner and mode.
	if err := d.root.Remove(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	file, err := d.root.OpenFile(name, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}

	_, err = file.WriteString(secret)

	return errors.Join(err, file.Close())
}

// close releases the directory, and removes it if it is temporary. It may be called repeatedly.
func (d *directory) close() error {
	_ = d.root.Close() // A directory handle has nothing to flush.

	if !d.temporary {
		return nil
	}

	return os.RemoveAll(d.path)
}
