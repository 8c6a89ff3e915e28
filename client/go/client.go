// Package rangedb is the client of RangeDB, a distributed, transactional key-value database.
//
// One [Client] serves all goroutines of a program. Small calls that they make at the same moment share a request, and
// each keeps its own deadline, cancellation and result.
//
// A call ends at the deadline of its context, or without one after [Config.Timeout]. Until then it is retried, at
// another gateway if one fails, and a write is applied only once. A write that fails was not applied, unless its error
// is [ErrOutcomeUnknown].
//
// Keys are strings of any bytes, up to 8 KiB, and are ordered bytewise. A value has up to 8 MiB. Of a context's
// outgoing gRPC metadata, the client sends only "traceparent".
package rangedb

import (
	"cmp"
	"context"
	"math/rand/v2"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const endpointDefault = "127.0.0.1:8081"

// Config has the settings of a client. The zero value takes them from the environment.
type Config struct {
	// Endpoints are the gateways of one cluster, as HOST:PORT. The default is RANGEDB_ENDPOINTS, separated by commas,
	// or else 127.0.0.1:8081.
	Endpoints []string
	// CertsDir turns TLS on. The folder has ca.crt, and may have client.crt and client.key, which need no API key.
	// The client follows replaced files. The default is RANGEDB_CERTS_DIR.
	CertsDir string
	// APIKey is sent only over TLS. The default is RANGEDB_API_KEY, or else the file RANGEDB_API_KEY_FILE, which is
	// read again when its key is refused.
	APIKey string
	// User and Password are for a login, which needs TLS. The client logs in again when its token expires.
	User, Password string
	// Timeout limits a call whose context has no deadline. The default is 10 seconds.
	Timeout time.Duration
}

// Client is a connection to a cluster. It is safe for concurrent use.
type Client struct {
	timeout time.Duration
	// Ends with Close.
	life context.Context
	end  context.CancelFunc

	gateways    []*gateway
	current     atomic.Pointer[gateway]
	credentials *credentialSource
	// The metadata of all calls. Whoever replaces it holds `changing`.
	session  atomic.Pointer[session]
	changing sync.Mutex
	cluster  clusterState
	seen     seenVersion
	reads    readLog
	// The callers that are within an attempt that may be shared, and those whose result is ready while they wait for
	// a processor.
	sharing, woken atomic.Int32
}

// New returns a client. It connects with its first call, so a program may start before its database. It stays with
// the cluster that it reaches first, and refuses all calls while its endpoints belong to different ones.
func New(config Config) (*Client, error) {
	addresses, failed := addresses(config.Endpoints)
	if failed != nil {
		return nil, failed
	}
	if config.Timeout != 0 && config.Timeout < time.Millisecond {
		return nil, invalid("Timeout", "the timeout is %v; it must be at least a millisecond, such as 5*time.Second", config.Timeout)
	}
	source, key, failed := newCredentialSource(config)
	if failed != nil {
		return nil, failed
	}
	c := &Client{timeout: cmp.Or(config.Timeout, timeoutDefault), credentials: source}
	c.life, c.end = context.WithCancel(context.Background())
	c.cluster.comparing = make(chan struct{}, 1)
	c.session.Store(newSession(unknownCluster, key))
	for _, address := range addresses {
		c.gateways = append(c.gateways, &gateway{address: address})
	}
	for _, g := range c.gateways {
		if failed := c.connect(g); failed != nil {
			c.Close()
			return nil, failed
		}
	}
	// A random start distributes clients over the gateways.
	c.current.Store(c.gateways[rand.N(len(c.gateways))])
	return c, nil
}

// Close ends the connections. Calls in progress fail, and locks are no longer renewed. The error is always nil.
func (c *Client) Close() error {
	c.changing.Lock()
	defer c.changing.Unlock()
	c.end()
	for _, g := range c.gateways {
		if connection := g.connection.Load(); connection != nil {
			// It fails only if it is closed already.
			_ = connection.Close()
		}
	}
	return nil
}

func addresses(endpoints []string) ([]string, *Error) {
	if len(endpoints) == 0 {
		endpoints = []string{cmp.Or(os.Getenv("RANGEDB_ENDPOINTS"), endpointDefault)}
	}
	var found []string
	for address := range strings.SplitSeq(strings.Join(endpoints, ","), ",") {
		if address = strings.TrimSpace(address); address == "" {
			continue
		}
		host, port, _ := net.SplitHostPort(address)
		if number, err := strconv.ParseUint(port, 10, 16); err != nil || number == 0 || host == "" || strings.ContainsAny(host, "/ ") {
			return nil, invalid("Endpoints", "%q is not an address; write HOST:PORT, for example %s", address, endpointDefault)
		}
		found = append(found, address)
	}
	if len(found) == 0 {
		return nil, invalid("Endpoints", "no gateway address given; write HOST:PORT, for example %s", endpointDefault)
	}
	return found, nil
}
