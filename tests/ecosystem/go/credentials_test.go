package tests

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"rangedb"
)

func TestAnAPIKeyHasItsPermissionsAndFollowsItsFile(t *testing.T) {
	c, ctx, file := secure(), t.Context(), filepath.Join(t.TempDir(), "key")
	c.admin("", "auth", "role", "create", "orders", "--grant", "write:orders/")
	create := func() string { return c.admin("", "auth", "api-key", "create", "--role", "orders") }
	check(os.WriteFile(file, []byte("rdb_wrong\n"), 0o600))
	t.Setenv("RANGEDB_ENDPOINTS", strings.Join(c.endpoints, ","))
	t.Setenv("RANGEDB_CERTS_DIR", c.certs)
	t.Setenv("RANGEDB_API_KEY_FILE", file)
	db := connectWith(t, rangedb.Config{})
	is(t, errorOf(db.Get(ctx, "orders/1")), rangedb.ErrNotAuthenticated)
	check(os.WriteFile(file, []byte(create()+"\n"), 0o600))
	waitUntil("the gateway knows the key", func() bool { return errorOf(db.Get(ctx, "orders/1")) == nil })
	before := c.counter("rangedb_gateway_share_requests_total")
	concurrently(32, func(caller int) {
		for range 5 {
			is(t, errorOf(db.Put(ctx, fmt.Sprint("orders/", caller), nil)), nil)
			is(t, errorOf(db.Get(ctx, fmt.Sprint("prices/", caller))), rangedb.ErrPermissionDenied)
		}
	})
	equal(t, c.counter("rangedb_gateway_share_requests_total") > before, true)
}

func TestALoginIsSharedAndRenewed(t *testing.T) {
	c, ctx := secure(), t.Context()
	c.admin("correct horse", "auth", "user", "create", "ann", "--role", "writer")
	config := rangedb.Config{Endpoints: c.endpoints[:1], CertsDir: c.certs, User: "ann", Password: "correct horse"}
	logins := func() int { return bytes.Count(must(os.ReadFile(c.auditLogs[0])), []byte("logged_in")) }
	db, before := connectWith(t, config), logins()
	concurrently(20, func(int) { is(t, errorOf(db.Increment(ctx, "logins", 1)), nil) })
	waitUntil("the login is recorded", func() bool { return logins() > before })
	equal(t, logins()-before, 1)

	watch := must(db.Watch(ctx, rangedb.Key("logins")))
	c.admin("", "auth", "user", "revoke", "ann")
	waitUntil("the client has logged in again", func() bool { return value(db.Get(ctx, "logins")) != "20" || logins()-before > 1 })
	equal(t, must(db.Increment(ctx, "logins", 1)), 21)
	for change, err := range watch.Changes() {
		is(t, err, nil)
		equal(t, string(change.Value), "21")
		break
	}

	config.Password = "wrong horse"
	is(t, errorOf(connectWith(t, config).Put(ctx, "logins", nil)), rangedb.ErrNotAuthenticated)
}

func TestAReplacedCertificateIsUsed(t *testing.T) {
	c, ctx, folder := secure(), t.Context(), t.TempDir()
	issue := func(user string) {
		fresh := t.TempDir()
		cli(nil, "", "--certs-dir", c.authority, "cert", "create-client", user, "--out", fresh)
		for _, name := range []string{"ca.crt", "client.crt", "client.key"} {
			check(os.Rename(filepath.Join(fresh, name), filepath.Join(folder, name)))
		}
	}
	issue("nobody")
	db := connectWith(t, rangedb.Config{Endpoints: c.endpoints[:1], CertsDir: folder})
	is(t, errorOf(db.Put(ctx, "certified", nil)), rangedb.ErrNotAuthenticated)
	c.admin("correct horse", "auth", "user", "create", "bob", "--role", "writer")
	issue("bob")
	is(t, errorOf(db.Put(ctx, "certified", nil)), nil)
}
