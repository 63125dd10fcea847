package stream

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/nats-io/nats.go/jetstream"
)

// Config is the whole configuration of a stream, in the format of the JetStream API. Unlike
// [jetstream.StreamConfig], it keeps the settings of servers that are newer than nats.go.
type Config map[string]json.RawMessage

// Subjects returns the subjects of the stream.
func (c Config) Subjects() (subjects []string) {
	_ = json.Unmarshal(c["subjects"], &subjects) // An absent setting leaves the zero value.

	return subjects
}

// Replicas returns the number of replicas.
func (c Config) Replicas() (replicas int) {
	_ = json.Unmarshal(c["num_replicas"], &replicas) // An absent setting leaves the zero value.

	return replicas
}

// HasSources reports whether the stream copies the messages of other streams.
func (c Config) HasSources() bool {
	return c["sources"] != nil
}

// Replacement returns the configuration for recreating this stream. The subjects, replicas and limits
// in changes apply unless they are zero. Sources are removed, because their messages would get mixed
// with the events that are published again to fill the new stream.
func (c Config) Replacement(changes Spec) Config {
	c = maps.Clone(c)
	delete(c, "sources")

	if len(changes.Subjects) > 0 {
		c.set("subjects", changes.Subjects)
	}
	if changes.Replicas != 0 {
		c.set("num_replicas", changes.Replicas)
	}
	if changes.MaxBytes != 0 {
		c.set("max_bytes", changes.MaxBytes)
	}

	if changes.MaxAge != 0 {
		c.set("max_age", changes.MaxAge)

		// The server rejects a duplicate window that exceeds the age.
		var window int64
		if err := json.Unmarshal(c["duplicate_window"], &window); err == nil {
			c.set("duplicate_window", min(window, changes.MaxAge.Nanoseconds()))
		}
	}

	return c
}

func (c Config) set(name string, value any) {
	c[name], _ = encode(value) // The values consist of strings and integers.
}

// JSON returns the indented configuration.
func (c Config) JSON() ([]byte, error) {
	return encode(c)
}

func encode(value any) ([]byte, error) {
	var text bytes.Buffer

	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false) // Subjects contain ">".
	encoder.SetIndent("", "  ")

	if err := encoder.Encode(value); err != nil {
		return nil, fmt.Errorf("encode stream configuration: %w", err)
	}

	return bytes.TrimSpace(text.Bytes()), nil
}

// ReadConfig returns the configuration of an existing stream, without the metadata that the server maintains.
func (c *Client) ReadConfig(ctx context.Context, name string) (Config, error) {
	var config Config

	err := c.Do(ctx, fmt.Sprintf("read stream %q", name), func(ctx context.Context, js jetstream.JetStream) (err error) {
		config, err = requestConfig(ctx, js, "STREAM.INFO."+name, nil)

		return err
	})
	if err != nil {
		return nil, err
	}

	var metadata map[string]string
	if err := json.Unmarshal(config["metadata"], &metadata); err == nil {
		maps.DeleteFunc(metadata, func(key, _ string) bool { return strings.HasPrefix(key, "_nats.") })
		config.set("metadata", metadata)
	}

	return config, nil
}

// CreateFromConfig is like [Client.CreateStream] for a whole configuration.
func (c *Client) CreateFromConfig(ctx context.Context, name string, config Config) error {
	request, err := config.JSON()
	if err != nil {
		return err
	}

	return c.Do(ctx, fmt.Sprintf("create stream %q", name), func(ctx context.Context, js jetstream.JetStream) error {
		_, err := requestConfig(ctx, js, "STREAM.CREATE."+name, request)

		return err
	})
}

// requestConfig sends a request to which the JetStream API responds with a stream.
func requestConfig(ctx context.Context, js jetstream.JetStream, endpoint string, request []byte) (Config, error) {
	reply, err := js.Conn().RequestWithContext(ctx, js.Options().APIPrefix+endpoint, request)
	if err != nil {
		return nil, err
	}

	var response struct {
		Error  *jetstream.APIError `json:"error"`
		Config Config              `json:"config"`
	}

	if err := json.Unmarshal(reply.Data, &response); err != nil {
		return nil, err
	}
	if response.Error != nil {
		return nil, response.Error
	}

	return response.Config, nil
}

// These codes are from nats-server's server/errors.json.
const (
	errorCodeNoPeers      jetstream.ErrorCode = 10005
	errorCodeNoResources  jetstream.ErrorCode = 10023
	errorCodeNotClustered jetstream.ErrorCode = 10074
)

// HasTooFewServers reports whether a stream was rejected because its replicas cannot be placed.
func HasTooFewServers(err error) bool {
	apiErr, ok := errors.AsType[*jetstream.APIError](err)
	codes := []jetstream.ErrorCode{errorCodeNoPeers, errorCodeNoResources, errorCodeNotClustered}

	return ok && slices.Contains(codes, apiErr.ErrorCode)
}
