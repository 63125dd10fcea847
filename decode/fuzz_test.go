package decode_test

import (
	"bytes"
	"encoding/binary"
	"runtime/metrics"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

func TestCorruptMessagesNeverPanicOrInflate(t *testing.T) {
	for _, name := range []string{"outbox", "kinds", "partition-leaf"} {
		messages := readRecording(t, name)

		for i, msg := range messages {
			decodeInstead := func(corrupt []byte) error {
				decoder := decode.New(recordings[name])
				mustDecode(t, decoder, messages[:i]...)

				change, err := decoder.Decode(corrupt)
				if change.Event != nil && change.Event.Size() > 2000+2*len(corrupt) {
					t.Fatalf("%s: message %x became an event of %d bytes", name, corrupt, change.Event.Size())
				}

				return err
			}

			// The decoder skips other message types without reading them.
			isParsed := strings.ContainsRune("IBCRY", rune(msg[0]))

			for _, corrupt := range withWrongLength(msg) {
				mustFail := isParsed || len(corrupt) == 0
				if err := decodeInstead(corrupt); err == nil && mustFail {
					t.Fatalf("%s: message %d was accepted as %x", name, i, corrupt)
				}
			}

			// Changing a byte may well leave the message valid.
			for _, corrupt := range withOneByteChanged(msg) {
				_ = decodeInstead(corrupt)
			}
		}
	}
}

// withWrongLength returns msg with a trailing byte, and every truncation of it.
func withWrongLength(msg []byte) [][]byte {
	variants := [][]byte{append(bytes.Clone(msg), 0)}
	for n := range msg {
		variants = append(variants, msg[:n:n])
	}

	return variants
}

// withOneByteChanged returns copies of msg in which each byte in turn has an extreme value.
func withOneByteChanged(msg []byte) [][]byte {
	var variants [][]byte

	for i := range msg {
		for _, value := range []byte{0x00, 0x7F, 0x80, 0xFF} {
			variant := bytes.Clone(msg)
			variant[i] = value
			variants = append(variants, variant)
		}
	}

	return variants
}

// FuzzDecode checks that no sequence of messages causes a panic, a disproportionate allocation, or
// an event that refers to its input.
func FuzzDecode(f *testing.F) {
	for name := range recordings {
		messages := readRecording(f, name)
		f.Add(pack(messages...))

		for _, msg := range messages {
			f.Add(pack(msg))
		}
	}

	cfg := decode.Config{
		Table:          outbox,
		Mapping:        mustMap("tenant=topic"),
		AcceptRelation: func(decode.Relation) (bool, error) { return true, nil },
	}

	f.Fuzz(func(t *testing.T, input []byte) {
		allocatedBefore := allocatedBytes()
		decoder := decode.New(cfg)

		for _, msg := range unpack(bytes.Clone(input)) {
			change, err := decoder.Decode(msg)
			if err != nil {
				break
			}
			if change.Event == nil {
				continue
			}

			values := formatValues(change.Event, cfg.Mapping)
			clear(msg)

			if formatValues(change.Event, cfg.Mapping) != values {
				t.Fatal("an event refers to its input")
			}
			if size := change.Event.Size(); size > 4096+3*len(msg) {
				t.Fatalf("a message of %d bytes became an event of %d", len(msg), size)
			}
		}

		if allocated := allocatedBytes() - allocatedBefore; allocated > 8<<20+200*uint64(len(input)) {
			t.Fatalf("%d bytes allocated for %d of input", allocated, len(input))
		}
	})
}

// pack joins messages into one fuzz input by prefixing each with its length.
func pack(messages ...[]byte) []byte {
	var input []byte
	for _, msg := range messages {
		input = binary.BigEndian.AppendUint16(input, uint16(len(msg)))
		input = append(input, msg...)
	}

	return input
}

// unpack reverses pack. The last message may be truncated.
func unpack(input []byte) [][]byte {
	var messages [][]byte

	for len(input) >= 2 {
		body := input[2:]
		n := min(int(binary.BigEndian.Uint16(input)), len(body))

		messages = append(messages, body[:n:n])
		input = body[n:]
	}

	return messages
}

func allocatedBytes() uint64 {
	samples := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}}
	metrics.Read(samples)

	return samples[0].Value.Uint64()
}
