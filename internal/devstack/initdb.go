package devstack

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
)

// initialize prepares the server's directory, and runs initdb unless it already contains a cluster.
func (p *Postgres) initialize(ctx context.Context) error {
	if err := p.chown("."); err != nil {
		return err
	}

	_, err := p.dir.root.Stat(dataDirName)
	switch {
	case errors.Is(err, os.ErrNotExist):
		return p.initdb(ctx)
	case err != nil:
		return err
	case p.trustAuth:
		return nil
	default:
		return p.readPassword()
	}
}

func (p *Postgres) initdb(ctx context.Context) error {
	args := []string{"--pgdata", p.DataDir(), "--username", superuser, "--encoding=UTF8", "--locale=C", "--no-sync"}

	if p.trustAuth {
		args = append(args, "--auth=trust")
	} else {
		if err := p.createPassword(); err != nil {
			return err
		}

		args = append(args, "--auth=scram-sha-256", "--pwfile", filepath.Join(p.dir.path, passwordFileName))
	}

	if output, err := p.Command(ctx, "initdb", args...).CombinedOutput(); err != nil {
		return fmt.Errorf("run initdb: %w: %s", err, output)
	}

	return nil
}

// createPassword generates the superuser's password and stores it for initdb and for later starts.
func (p *Postgres) createPassword() error {
	p.password = rand.Text()

	if err := p.dir.writeSecret(passwordFileName, p.password); err != nil {
		return fmt.Errorf("store password: %w", err)
	}

	return p.chown(passwordFileName)
}

func (p *Postgres) readPassword() error {
	password, err := p.dir.root.ReadFile(passwordFileName)
	if err != nil {
		return fmt.Errorf("read password of the cluster in %s: %w", p.dir.path, err)
	}

	p.password = strings.TrimSpace(string(password))

	return nil
}

// chown makes the server's user the owner of a file in the server's directory.
func (p *Postgres) chown(name string) error {
	if p.runAs == nil {
		return nil
	}

	return p.dir.root.Lchown(name, int(p.runAs.Uid), int(p.runAs.Gid))
}

// serverUser returns the user postgres if this process runs as root, which PostgreSQL does not
// allow. Otherwise it returns nil, meaning the current user.
func serverUser() (*syscall.Credential, error) {
	if os.Geteuid() != 0 {
		return nil, nil
	}

	account, err := user.Lookup("postgres")
	if err != nil {
		return nil, fmt.Errorf("PostgreSQL cannot run as root: %w", err)
	}

	uid, err := strconv.ParseUint(account.Uid, 10, 32)
	if err != nil {
		return nil, fmt.Errorf("parse user ID: %w", err)
	}

	gid, err := strconv.ParseUint(account.Gid, 10, 32)
	if err != nil {
		return nil, fmt.Errorf("parse group ID: %w", err)
	}

	return &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}, nil
}
