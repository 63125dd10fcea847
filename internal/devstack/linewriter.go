package devstack

import "bytes"

// LineWriter splits the output of a process into lines.
type LineWriter struct {
	// Each is called with every complete line, without its newline.
	Each func(line string)

	pending []byte
}

// Write implements io.Writer. It never fails.
func (w *LineWriter) Write(output []byte) (int, error) {
	w.pending = append(w.pending, output...)

	for {
		line, rest, complete := bytes.Cut(w.pending, []byte("\n"))
		if !complete {
			return len(output), nil
		}

		w.Each(string(line))
		w.pending = rest
	}
}
