package rangedb

// TLS, API keys and logins. Invariants: secrets are sent only over TLS; files that cannot be used leave the old
// credentials in use; concurrent calls share one login, because servers hash passwords slowly.

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/credentials"

	"rangedb/internal/wire"
)

type credentialSource struct {
	// Empty without TLS.
	folder string
	// The last usable content of the folder.
	certificates atomic.Pointer[tls.Config]
	keyFile      string
	login        *wire.LoginRequest
	// Held during a login. It guards the last refused one, whose waiters do not send the same password again.
	loggingIn chan struct{}
	refusal   *Error
	refusedAt time.Time
}

// newCredentialSource also returns the API key, if there is one to send.
func newCredentialSource(config Config) (*credentialSource, string, *Error) {
	source := &credentialSource{loggingIn: make(chan struct{}, 1)}
	folder := cmp.Or(config.CertsDir, os.Getenv("RANGEDB_CERTS_DIR"))
	hasLogin := config.User != "" || config.Password != ""
	switch {
	case hasLogin && config.APIKey != "":
		return nil, "", invalid("User", "use either an API key or a login")
	case hasLogin && folder == "":
		return nil, "", invalid("User", "a password is only sent over TLS; set CertsDir or RANGEDB_CERTS_DIR")
	case folder == "":
		// A key is no error: one program may serve a cluster with TLS, and one without it that needs no key.
		return source, "", nil
	}
	source.folder = absolute(folder)
	if err := source.readCertificates(); err != nil {
		return nil, "", invalid("CertsDir", "%v", err)
	}
	if hasLogin {
		source.login = &wire.LoginRequest{Username: config.User, Password: config.Password}
		return source, "", nil
	}
	text := cmp.Or(config.APIKey, os.Getenv("RANGEDB_API_KEY"))
	if name := os.Getenv("RANGEDB_API_KEY_FILE"); text == "" && name != "" {
		content, err := readText(name)
		if err != nil {
			return nil, "", invalid("APIKey", "%v", err)
		}
		// A pipe can be read only once.
		if info, err := os.Stat(name); err == nil && info.Mode().IsRegular() {
			source.keyFile = absolute(name)
		}
		text = string(content)
	}
	key, ok := toAPIKey(text)
	if !ok {
		return nil, "", invalid("APIKey", "the text is not an API key or token")
	}
	return source, key, nil
}

func absolute(path string) string {
	whole, _ := filepath.Abs(path)
	return cmp.Or(whole, path)
}

// readText drops the byte order mark that some editors write.
func readText(path string) ([]byte, error) {
	content, err := os.ReadFile(path)
	return bytes.TrimPrefix(content, []byte("\ufeff")), err
}

func toAPIKey(text string) (string, bool) {
	key := strings.TrimSpace(text)
	return key, !strings.ContainsFunc(key, func(it rune) bool { return it <= ' ' || it > '~' })
}

func (s *credentialSource) readCertificates() error {
	path := filepath.Join(s.folder, "ca.crt")
	authorities, err := readText(path)
	if err != nil {
		return err
	}
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	isWhole := bytes.Count(authorities, []byte("-----BEGIN ")) == bytes.Count(authorities, []byte("-----END "))
	if !isWhole || !config.RootCAs.AppendCertsFromPEM(authorities) {
		return fmt.Errorf("%s is incomplete, or has no certificate", path)
	}
	chain, chainErr := readText(filepath.Join(s.folder, "client.crt"))
	key, keyErr := readText(filepath.Join(s.folder, "client.key"))
	if !errors.Is(chainErr, fs.ErrNotExist) && !errors.Is(keyErr, fs.ErrNotExist) || s.ownCertificate() != nil {
		pair, err := tls.X509KeyPair(chain, key)
		if err = cmp.Or(chainErr, keyErr, err); err != nil {
			return fmt.Errorf("cannot use client.crt and client.key in %s: %w", s.folder, err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	s.certificates.Store(config)
	return nil
}

// ownCertificate returns the client's certificate in DER, or nil.
func (s *credentialSource) ownCertificate() []byte {
	if config := s.certificates.Load(); config != nil && len(config.Certificates) > 0 {
		return config.Certificates[0].Certificate[0]
	}
	return nil
}

// folderTLS reads the certificates again for each connection.
type folderTLS struct {
	credentials.TransportCredentials
	source *credentialSource
}

func (t folderTLS) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	// Files that are being replaced leave the old certificates in use.
	_ = t.source.readCertificates()
	return credentials.NewTLS(t.source.certificates.Load()).ClientHandshake(ctx, authority, raw)
}

func (t folderTLS) Clone() credentials.TransportCredentials { return t }

// logIn replaces the token of the attempt's session, unless another call has changed that.
func (c *Client) logIn(ctx context.Context, a attempt) *Error {
	source := c.credentials
	ctx, cancel := context.WithDeadline(ctx, a.end)
	defer cancel()
	select {
	case source.loggingIn <- struct{}{}:
		defer func() { <-source.loggingIn }()
	case <-ctx.Done():
		return &Error{Kind: ErrUnavailable, Message: "the login did not end in time"}
	}
	if c.session.Load() != a.session {
		return nil
	}
	if source.refusedAt.After(a.began) {
		return source.refusal
	}
	a.session = newSession(a.session.cluster, "")
	var response wire.LoginResponse
	if failed := a.invoke(ctx, "/rangedb.v1.Auth/Login", &response, source.login); failed != nil {
		failed.maybeApplied = false
		if failed.final || failed.cluster != "" {
			source.refusal, source.refusedAt = failed, time.Now()
		}
		return failed
	}
	c.changeSession("", response.Token)
	return nil
}

// renew looks for other credentials than those with which an attempt was refused, and tells whether it has some.
func (c *Client) renew(a attempt) bool {
	source := c.credentials
	if source.folder == "" {
		return false
	}
	if source.keyFile != "" {
		content, _ := readText(source.keyFile)
		if key, ok := toAPIKey(string(content)); ok && key != "" {
			c.changeSession("", key)
		}
	}
	if c.session.Load().bearer != a.session.bearer {
		return true
	}
	// The gateway knows a client's certificate from the handshake, so another one needs a new connection.
	if source.readCertificates() != nil || bytes.Equal(source.ownCertificate(), a.connection.certificate) {
		return false
	}
	return c.connect(a.gateway) == nil
}
