package pg_test

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestOptionsOfOtherProgramsAreIgnored(t *testing.T) {
	url := testenv.Postgres(t).NewDatabase(t)

	for _, options := range []string{
		"schema=public&connection_limit=5",
		"pool_max_conns=10&default_query_exec_mode=exec",
		"keepalives=1&serverVersion=16",
		"gssencmode=disable&sslcompression=0",
		"replication=database",
	} {
		for kind, err := range connectEveryWay(t, pg.Config{URL: url + "&" + options}) {
			if err != nil {
				t.Errorf("%s, %s: %v", options, kind, err)
			}
		}
	}
}

func TestOptionsUnsafeToIgnoreAreRejected(t *testing.T) {
	for name, value := range map[string]string{
		"gssencmode":               "require",
		"ssl_min_protocol_version": "TLSv1.3",
		"sslcrl":                   "/crl",
		"requirepeer":              "postgres",
		"hostaddr":                 "127.0.0.1",
	} {
		cfg := pg.Config{URL: fmt.Sprintf("postgres://127.0.0.1:1/x?%s=%s", name, value)}

		for kind, err := range connectEveryWay(t, cfg) {
			if !errors.Is(err, pg.ErrUnsupportedOption) || !strings.Contains(err.Error(), name) {
				t.Errorf("%s, %s: got %v, want an unsupported option", name, kind, err)
			}
		}
	}
}

func TestHostaddrInTheEnvironmentIsRejected(t *testing.T) {
	t.Setenv("PGHOSTADDR", "127.0.0.1")

	if err := (pg.Config{}).Validate(); !errors.Is(err, pg.ErrUnsupportedOption) {
		t.Errorf("got %v, want an unsupported option", err)
	}
}

func TestConfigPrintsHostsAndDatabase(t *testing.T) {
	for url, want := range map[string]string{
		"postgres://user:p%40ss@a:1,[::1]:2/shop":       "a:1,[::1]:2/shop",
		"postgres://a:1/x%40y?user=me@corp&password=p@": "a:1/x@y",
		"host=a port=1 dbname=shop password='p://@/@'":  "a:1/shop",
	} {
		if got := (pg.Config{URL: url}).String(); got != want {
			t.Errorf("%s prints as %q, want %q", url, got, want)
		}
	}
}

func TestErrorsAndLogsNeverContainThePassword(t *testing.T) {
	// A real server is needed, because its errors repeat the user and database names.
	address := testenv.AddressOf(t, testenv.Postgres(t).URL("postgres"))
	keywords := "host=" + strings.Replace(address, ":", " port=", 1)

	for name, url := range map[string]string{
		"unreachable":         "postgres://user:s3cret@127.0.0.1:1/x",
		"unknown role":        "postgres://unknown:s3cret@" + address + "/postgres",
		"invalid port":        "postgres://user:s3cret@127.0.0.1:port/x",
		"missing host":        "postgres://user:s3cret/x",
		"invalid escape":      "postgres://user:s3cret%zz@" + address,
		"unescaped @":         "postgres://user:a@s3cret@" + address,
		"unescaped /":         "postgres://localhost:1/s3cret@" + address,
		"unescaped @ and /":   "postgres://user:a@s3cret/b@" + address,
		"& instead of ?":      "postgres://postgres@" + address + "/x&password=s3cret",
		"unknown scheme":      "ssl+postgres://user:s3cret@" + address + "/x?a=b",
		"empty user":          keywords + " user= password=s3cret",
		"empty file name":     keywords + " sslmode=verify-ca sslrootcert= password=s3cret",
		"URL as the database": keywords + " user=postgres dbname=postgres://user:s3cret@host/x",
		"unquoted space":      keywords + " password=a s3cret",
		"unterminated quote":  keywords + " password = 's3cret",
	} {
		cfg := pg.Config{URL: url}

		var output strings.Builder
		fmt.Fprintf(&output, "%+v\n", cfg)
		slog.New(slog.NewJSONHandler(&output, nil)).Info("test", "database", cfg)

		for kind, err := range connectEveryWay(t, cfg) {
			if err == nil {
				t.Errorf("%s: the %s connection succeeded", name, kind)
			}

			fmt.Fprintln(&output, err)
		}

		if strings.Contains(output.String(), "s3cret") {
			t.Errorf("%s: the output contains the password:\n%s", name, &output)
		}
	}
}
