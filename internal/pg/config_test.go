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
		"\uFEFFpostgres://a:1/shop\r\n":                 "a:1/shop",
		"postgres://a:1/shop?ssl=true&pgbouncer=true":   "a:1/shop",
		"host = a port = 1 password='a;b=' dbname=x":    "a:1/x",
		"host=a password=YQ== port=1 dbname=x":          "a:1/x",
		"host=a port=1 dbname=x TimeZone=UTC":           "a:1/x",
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

func TestForeignConnectionStringsAreRejected(t *testing.T) {
	for _, url := range []string{
		"Host=a;Port=1;Database=shop;Password=s3cret",
		"Server = a; Database = shop; User Id = bob; Pwd = s3cret;",
		"host=a;database=shop;pwd=s3cret",
		"host=a; database=shop",
		"password=s3cret;host=a",
		"Host=a Database=shop",
		"host=a db=shop",
		"host=a,dbname=shop",
		"host=a, dbname=shop",
		"Driver={PostgreSQL};Server=a;Pwd=s3cret",
		"pgsql:host=a;dbname=shop",
		"jdbc:postgresql://a/shop?password=s3cret",
		"jdbc:postgresql:shop?user=bob",
		"r2dbc:postgresql://bob:s3cret@a/shop",
		"postgresql+psycopg://bob:s3cret@a/shop",
		"ecto://bob:s3cret@a/shop?ssl=true",
		"bob:s3cret@a/shop?sslmode=require",
		"DATABASE_URL=postgres://bob:s3cret@a/shop",
		"cG9zs3cretZ3Jlcw==",
		"/run/secrets/url",
		`"host=a dbname=shop"`,
		"\n",
		"postgres://bob:$(PASSWORD)@a/shop",
		"postgres://bob:s3cret@${HOST}/shop",
		"host=a password= dbname=shop",
		"host=a dbname=",
		"host=a password=x s3cret=y",
		"postgres://bob:1/x?s3cret=y@a/shop",
		"postgres://a/shop;pwd=s3cret",
		"postgres://a/shop?username=bob",
		"postgres://a/shop?SSLMode=require",
		"postgres:///shop?socket=/cloudsql/a",
		"postgres://a/shop?sslcert=x&sslkey=LS0tLS1CRUdJTs3cret",
	} {
		if err := (pg.Config{URL: url}).Validate(); err == nil || strings.Contains(err.Error(), "s3cret") {
			t.Errorf("%q: got %v, want an error without the password", url, err)
		}
	}
}

func TestSchemaOfOtherDriversIsTheSearchPath(t *testing.T) {
	url := testenv.Postgres(t).URL("postgres")

	for option, want := range map[string]string{"schema=Shop": `"Shop"`, "currentSchema=a,b": "a,b"} {
		pool, err := pg.NewPool(t.Context(), pg.Config{URL: " " + url + "&" + option + "\n"}, func() string { return "test" })
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(pool.Close)

		var got string
		if err := pool.QueryRow(t.Context(), "SHOW "+pg.UserSearchPath).Scan(&got); err != nil || got != want {
			t.Errorf("%s: got %q, %v, want %q", option, got, err, want)
		}
	}
}
