package decode

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"time"
)

// wireReader reads the fields of one pgoutput message in order. A read past the end returns zero and
// records an error, so callers need to check only before they trust a length, and when they finish.
type wireReader struct {
	msg []byte
	off int
	err error
}

// fail records an error, unless there is an earlier one.
func (r *wireReader) fail(format string, args ...any) {
	if r.err == nil {
		r.err = fmt.Errorf("%w %.1q at byte %d: %s", ErrInvalidMessage, r.msg, r.off, fmt.Sprintf(format, args...))
	}
}

func (r *wireReader) remaining() int { return len(r.msg) - r.off }

// take returns the next n bytes without copying them, or nil if fewer remain.
func (r *wireReader) take(n int) []byte {
	if n > r.remaining() || n < 0 {
		r.fail("expected %d bytes, found %d", n, r.remaining())
		r.off = len(r.msg)
		return nil
	}

	b := r.msg[r.off : r.off+n]
	r.off += n

	return b
}

func (r *wireReader) uint8() byte {
	if b := r.take(1); b != nil {
		return b[0]
	}

	return 0
}

func (r *wireReader) uint16() uint16 {
	if b := r.take(2); b != nil {
		return binary.BigEndian.Uint16(b)
	}

	return 0
}

func (r *wireReader) uint32() uint32 {
	if b := r.take(4); b != nil {
		return binary.BigEndian.Uint32(b)
	}

	return 0
}

func (r *wireReader) uint64() uint64 {
	if b := r.take(8); b != nil {
		return binary.BigEndian.Uint64(b)
	}

	return 0
}

// string returns a copy of a NUL-terminated string.
func (r *wireReader) string() string {
	n := bytes.IndexByte(r.msg[r.off:], 0)
	if n < 0 {
		r.fail("unterminated string")
		return ""
	}

	terminated := r.take(n + 1)

	return string(terminated[:n])
}

// time reads microseconds since 2000-01-01 UTC.
func (r *wireReader) time() time.Time {
	const epochMicros = 946684800 * 1_000_000
	return time.UnixMicro(epochMicros + int64(r.uint64())).UTC()
}

// finish returns the first error. Unread bytes are an error too.
func (r *wireReader) finish() error {
	if r.remaining() > 0 {
		r.fail("%d trailing bytes", r.remaining())
	}

	return r.err
}
