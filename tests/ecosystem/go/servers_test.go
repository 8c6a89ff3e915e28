// Package tests has the tests of the Go client against real servers. run.sh starts them.
package tests

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"rangedb"
)

// How long a test waits for anything.
const patience = 2 * time.Minute

var (
	programs = os.Getenv("RANGEDB_BIN_DIR")
	slot, _  = strconv.Atoi(os.Getenv("RANGEDB_TEST_SLOT"))
	scratch  string
	started  struct {
		sync.Mutex
		processes []*exec.Cmd
	}
)

func TestMain(m *testing.M) {
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "RANGEDB_") {
			check(os.Unsetenv(name))
		}
	}
	scratch = must(os.MkdirTemp("", "rangedb-test-"))
	defer os.RemoveAll(scratch)
	m.Run()
	for _, process := range started.processes {
		stop(process)
	}
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// freeAddress is in the ports of the slot, as in tests/support/launcher.py.
func freeAddress() string {
	for {
		if listener, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", 15000+2500*slot+rand.N(2500))); err == nil {
			check(listener.Close())
			return listener.Addr().String()
		}
	}
}

func waitUntil(what string, condition func() bool) {
	for end := time.Now().Add(patience); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			log.Panicf("timed out: %s", what)
		}
	}
}

// start returns a function that waits for the server to be ready.
func start(arguments ...string) (*exec.Cmd, func()) {
	output := must(os.CreateTemp(scratch, "log"))
	defer output.Close()
	process := exec.Command(filepath.Join(programs, "rangedb-cli"), arguments...)
	process.Stdout, process.Stderr = output, output
	// A panic or a timeout of the tests skips the end of TestMain.
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(process.Start())
	started.Lock()
	defer started.Unlock()
	started.processes = append(started.processes, process)
	return process, func() {
		waitUntil("the server is ready", func() bool { return bytes.Contains(must(os.ReadFile(output.Name())), []byte("ready grpc=")) })
	}
}

func stop(process *exec.Cmd) {
	_ = process.Process.Kill()
	_ = process.Wait()
}

func startDev() (string, *exec.Cmd) {
	address := freeAddress()
	process, wait := start("dev", "--data-dir", must(os.MkdirTemp(scratch, "dev")), "--listen", address, "--http-listen", freeAddress())
	wait()
	return address, process
}

// dev is the address of the database that most tests share.
var dev = sync.OnceValue(func() string {
	address, _ := startDev()
	return address
})

// cluster is three servers with TLS.
type cluster struct {
	endpoints, http, auditLogs []string
	// The folder of the authority, and one with only its certificate.
	authority, certs string
	adminKey         string
}

var secure = sync.OnceValue(func() *cluster {
	c := &cluster{authority: filepath.Join(scratch, "authority"), certs: filepath.Join(scratch, "certs")}
	nodeCerts := filepath.Join(scratch, "node-certs")
	cli(nil, "", "--certs-dir", c.authority, "cert", "create-ca")
	cli(nil, "", "--certs-dir", c.authority, "cert", "create-node", "--out", nodeCerts)
	check(os.Mkdir(c.certs, 0o700))
	check(os.WriteFile(filepath.Join(c.certs, "ca.crt"), must(os.ReadFile(filepath.Join(c.authority, "ca.crt"))), 0o600))
	peers := []string{freeAddress(), freeAddress(), freeAddress()}
	var waits []func()
	for i, peer := range peers {
		c.endpoints, c.http = append(c.endpoints, freeAddress()), append(c.http, freeAddress())
		folder := filepath.Join(scratch, "server"+strconv.Itoa(i))
		c.auditLogs = append(c.auditLogs, folder+".audit")
		check(os.WriteFile(folder+".toml", fmt.Appendf(nil, "gateway.audit_log = %q", c.auditLogs[i]), 0o600))
		_, wait := start("server", "--cluster-init", "--peers", strings.Join(peers, ","), "--peer-address", peer, "--certs-dir", nodeCerts,
			"--client-address", c.endpoints[i], "--http-listen", c.http[i], "--data-dir", folder, "--config", folder+".toml")
		waits = append(waits, wait)
	}
	for _, wait := range waits {
		wait()
	}
	waitUntil("the first key exists", func() bool {
		key, _ := os.ReadFile(filepath.Join(scratch, "server0/placement/first-admin-key"))
		c.adminKey = strings.TrimSpace(string(key))
		return c.adminKey != ""
	})
	return c
})

func cli(environment []string, input string, arguments ...string) string {
	command := exec.Command(filepath.Join(programs, "rangedb-cli"), arguments...)
	command.Env, command.Stdin = append(os.Environ(), environment...), strings.NewReader(input)
	output, err := command.Output()
	if failed, ok := errors.AsType[*exec.ExitError](err); ok {
		log.Panicf("%v: %s", arguments, failed.Stderr)
	}
	check(err)
	return strings.TrimSpace(string(output))
}

// admin runs a command as the administrator.
func (c *cluster) admin(input string, arguments ...string) string {
	environment := []string{"RANGEDB_API_KEY=" + c.adminKey, "RANGEDB_CERTS_DIR=" + c.certs, "RANGEDB_ENDPOINTS=" + c.endpoints[0]}
	return cli(environment, input, append([]string{"--timeout", "60s"}, arguments...)...)
}

// counter adds up the series of all servers that begin with the name.
func (c *cluster) counter(name string) (sum int) {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(filepath.Join(c.certs, "ca.crt"))))
	client := http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, DisableKeepAlives: true}}
	for _, address := range c.http {
		request := must(http.NewRequest("GET", "https://"+address+"/metrics", nil))
		request.Header.Set("Authorization", "Bearer "+c.adminKey)
		response := must(client.Do(request))
		for line := range strings.Lines(string(must(io.ReadAll(response.Body)))) {
			if fields := strings.Fields(line); strings.HasPrefix(line, name) {
				sum += must(strconv.Atoi(fields[len(fields)-1]))
			}
		}
		check(response.Body.Close())
	}
	return sum
}

func connectWith(t *testing.T, config rangedb.Config) *rangedb.Client {
	if config.Timeout == 0 {
		config.Timeout = patience
	}
	db := must(rangedb.New(config))
	t.Cleanup(func() { db.Close() })
	return db
}

// connect also returns a context and a prefix of the test's own.
func connect(t *testing.T, endpoints ...string) (context.Context, *rangedb.Client, string) {
	return t.Context(), connectWith(t, rangedb.Config{Endpoints: endpoints}), fmt.Sprintf("%s-%x/", t.Name(), rand.Uint32())
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

func is(t *testing.T, err error, kinds ...error) {
	t.Helper()
	for _, kind := range kinds {
		if !errors.Is(err, kind) {
			t.Errorf("got the error %v, want %v", err, kind)
		}
	}
}

func errorOf[T any](_ T, err error) error { return err }

// value returns "absent" for a key that does not exist.
func value(entry rangedb.Entry, err error) string {
	switch {
	case err != nil:
		return err.Error()
	case !entry.Found:
		return "absent"
	}
	return string(entry.Value)
}

// receive waits for a channel, within the test's patience.
func receive[T any](channel <-chan T) T {
	select {
	case it := <-channel:
		return it
	case <-time.After(patience):
		panic("timed out at a channel")
	}
}
