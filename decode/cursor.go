package decode

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"time"
)

// cursor reads the fields of one message in order. A read past the end returns zero and records an
// error, so callers need to check only before they trust a length, and when they finish.
type cursor struct {
	msg []byte
	off int
	err error
}

// fail records an error, unless there is an earlier one.
func (c *cursor) fail(format string, args ...any) {
	if c.err == nil {
		c.err = fmt.Errorf("%w %.1q at byte %d: %s", ErrInvalidMessage, c.msg, c.off, fmt.Sprintf(format, args...))
	}
}

func (c *cursor) remaining() int { return len(c.msg) - c.off }

// take returns the next n bytes without copying them, or nil if fewer remain.
func (c *cursor) take(n int) []byte {
	if n > c.remaining() || n < 0 {
		c.fail("expected %d bytes, found %d", n, c.remaining())
		c.off = len(c.msg)
		return nil
	}

	b := c.msg[c.off : c.off+n]
	c.off += n

	return b
}

func (c *cursor) uint8() byte {
	if b := c.take(1); b != nil {
		return b[0]
	}

	return 0
}

func (c *cursor) uint16() uint16 {
	if b := c.take(2); b != nil {
		return binary.BigEndian.Uint16(b)
	}

	return 0
}

func (c *cursor) uint32() uint32 {
	if b := c.take(4); b != nil {
		return binary.BigEndian.Uint32(b)
	}

	return 0
}

func (c *cursor) uint64() uint64 {
	if b := c.take(8); b != nil {
		return binary.BigEndian.Uint64(b)
	}

	return 0
}

// string returns a copy of a NUL-terminated string.
func (c *cursor) string() string {
	n := bytes.IndexByte(c.msg[c.off:], 0)
	if n < 0 {
		c.fail("unterminated string")
		return ""
	}

	terminated := c.take(n + 1)

	return string(terminated[:n])
}

// time reads microseconds since 2000-01-01 UTC.
func (c *cursor) time() time.Time {
	const epochMicros = 946684800 * 1_000_000
	return time.UnixMicro(epochMicros + int64(c.uint64())).UTC()
}

// finish returns the first error. Unread bytes are an error too.
func (c *cursor) finish() error {
	if c.remaining() > 0 {
		c.fail("%d trailing bytes", c.remaining())
	}

	return c.err
}
