package rangedb

// The connections to the gateways, and the one loop that retries a call and fails over.

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	grpcbackoff "google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

const (
	responseBytesMax = 48 << 20
	// Fixed windows of HTTP/2, which save the pings that measure the link.
	streamWindowBytes     = 8 << 20
	connectionWindowBytes = 32 << 20
	// A call is repeated at once this often after a login, or after the client has learned its cluster.
	preparationsMax = 4
)

var (
	// The end of the stream travels with its only request.
	unary         = &grpc.StreamDesc{}
	manyRequests  = &grpc.StreamDesc{ClientStreams: true}
	manyResponses = &grpc.StreamDesc{ServerStreams: true}
)

type gateway struct {
	address    string
	connection atomic.Pointer[connection]
	// When the client has last left it after a failure.
	failedAt atomic.Pointer[time.Time]

	// Guards the list that further operations may join, and the time before which the gateway is taken to lack Share.
	joining   sync.Mutex
	open      *list
	shareFrom time.Time
}

type connection struct {
	*grpc.ClientConn
	// The client's certificate when the connection was made. A later handshake may have used a newer one.
	certificate []byte
}

// connect gives a gateway a connection with the present certificate, unless it has one.
func (c *Client) connect(g *gateway) *Error {
	c.changing.Lock()
	defer c.changing.Unlock()
	old, certificate := g.connection.Load(), c.credentials.ownCertificate()
	if c.life.Err() != nil || (old != nil && bytes.Equal(old.certificate, certificate)) {
		return nil
	}
	security := insecure.NewCredentials()
	if c.credentials.folder != "" {
		security = folderTLS{credentials.NewTLS(nil), c.credentials}
	}
	made, err := grpc.NewClient(dialTarget(g.address),
		grpc.WithResolvers(nameResolvers{}),
		grpc.WithTransportCredentials(security),
		grpc.WithNoProxy(),
		// By default gRPC waits up to two minutes before it reconnects to a gateway that was restarted.
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           grpcbackoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second},
			MinConnectTimeout: 5 * time.Second,
		}),
		// Detects a gateway that failed without closing its connections.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithStaticStreamWindowSize(streamWindowBytes),
		grpc.WithStaticConnWindowSize(connectionWindowBytes),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(responseBytesMax)))
	if err != nil {
		return invalid("Endpoints", "%s: %v", g.address, err)
	}
	g.connection.Store(&connection{made, certificate})
	if old != nil {
		// Its calls are retried on the new one.
		_ = old.Close()
	}
	return nil
}

// session is the metadata of calls. It is immutable, so calls with the same pointer may share a request.
type session struct {
	cluster, bearer string
	metadata        metadata.MD
}

func newSession(cluster, bearer string) *session {
	// A proxy would replace a long error by its own 502.
	pairs := metadata.Pairs("rangedb-expected-cluster", cluster, "rangedb-short-errors", "true")
	if bearer != "" {
		pairs.Set("authorization", "Bearer "+bearer)
	}
	return &session{cluster, bearer, pairs}
}

// changeSession keeps what is given as empty.
func (c *Client) changeSession(cluster, bearer string) {
	c.changing.Lock()
	defer c.changing.Unlock()
	old := c.session.Load()
	if cluster, bearer = cmp.Or(cluster, old.cluster), cmp.Or(bearer, old.bearer); cluster != old.cluster || bearer != old.bearer {
		c.session.Store(newSession(cluster, bearer))
	}
}

// attempt is one try of a call at one gateway.
type attempt struct {
	gateway    *gateway
	connection *connection
	session    *session
	began, end time.Time
	// No earlier attempt has got further than the checks of the cluster and of the credentials.
	isFirst bool
	// An earlier attempt may have been applied.
	isRepeated bool
}

func traceparent(ctx context.Context) string {
	if outgoing, ok := metadata.FromOutgoingContext(ctx); ok && len(outgoing["traceparent"]) > 0 {
		return outgoing["traceparent"][0]
	}
	return ""
}

// open begins a call, which ends with the context. After an error nothing was sent.
func (a attempt) open(ctx context.Context, kind *grpc.StreamDesc, method string, extra ...string) (grpc.ClientStream, *Error) {
	if trace := traceparent(ctx); trace != "" {
		extra = append(extra, "traceparent", trace)
	}
	ctx = metadata.NewOutgoingContext(ctx, a.session.metadata)
	if len(extra) > 0 {
		ctx = metadata.AppendToOutgoingContext(ctx, extra...)
	}
	stream, err := a.connection.NewStream(ctx, kind, method)
	if err != nil {
		return nil, &Error{Kind: ErrUnavailable, Message: a.gateway.address + ": " + status.Convert(err).Message()}
	}
	return stream, nil
}

// invoke makes a call that has one response.
func (a attempt) invoke(ctx context.Context, method string, response proto.Message, requests ...proto.Message) *Error {
	ctx, cancel := context.WithDeadline(ctx, a.end)
	defer cancel()
	kind := unary
	if len(requests) > 1 {
		kind = manyRequests
	}
	stream, failed := a.open(ctx, kind, method)
	if failed != nil {
		return failed
	}
	for _, request := range requests {
		// After an error, the response has the reason.
		if stream.SendMsg(request) != nil {
			break
		}
	}
	_ = stream.CloseSend()
	if err := stream.RecvMsg(response); err != nil {
		return classify(err, stream.Trailer())
	}
	return nil
}

// responses is a call that has several. Each has a timeout of its own, so the reader may take its time between them.
type responses struct {
	stream  grpc.ClientStream
	cancel  context.CancelFunc
	gateway *gateway
}

// stream begins a call, and waits for its first response. It returns false if there is none.
func (a attempt) stream(ctx context.Context, method string, request, first proto.Message, extra ...string) (*responses, bool, *Error) {
	ctx, cancel := context.WithCancel(ctx)
	timer := time.AfterFunc(time.Until(a.end), cancel)
	defer timer.Stop()
	stream, failed := a.open(ctx, manyResponses, method, extra...)
	if failed != nil {
		cancel()
		return nil, false, failed
	}
	// After an error, the response has the reason.
	_ = stream.SendMsg(request)
	r := &responses{stream, cancel, a.gateway}
	ok, failed := r.next(first, 0)
	return r, ok, failed
}

// next returns false at the end of the call. A timeout of 0 is none.
func (r *responses) next(response proto.Message, timeout time.Duration) (bool, *Error) {
	if timeout > 0 {
		defer time.AfterFunc(timeout, r.cancel).Stop()
	}
	err := r.stream.RecvMsg(response)
	if err == nil {
		return true, nil
	}
	r.cancel()
	if err == io.EOF {
		return false, nil
	}
	failed := classify(err, r.stream.Trailer())
	if status.Code(err) == codes.Canceled {
		failed.Message = r.gateway.address + " did not answer in time"
	}
	return false, failed
}

func (r *responses) close() {
	if r != nil {
		r.cancel()
	}
}

// retry makes attempts until one succeeds, one fails for good, or the time is over. The error tells whether any of them
// may have been applied.
func (c *Client) retry(ctx context.Context, b budget, try func(attempt) *Error) *Error {
	pauses := backoff{10 * time.Millisecond, 400 * time.Millisecond}
	a := attempt{began: b.began, isFirst: true}
	if tx := c.enclosing(ctx); tx != nil {
		if failed := tx.beginWithOuter(ctx); failed != nil {
			return withOutcome(failed, false)
		}
		a.began = time.Now()
	}
	var last *Error
	for preparations := 0; ; a.began = time.Now() {
		if failed := c.interruption(ctx, last); failed != nil {
			return withOutcome(failed, a.isRepeated)
		}
		if last != nil && !a.began.Before(b.lastAttempt()) {
			return withOutcome(c.timedOut(last), a.isRepeated)
		}
		a.gateway, a.session = c.current.Load(), c.session.Load()
		a.connection, a.end = a.gateway.connection.Load(), b.attemptEnd(a.began, len(c.gateways), c.timeout)
		var failed *Error
		needsLogin := c.credentials.login != nil && a.session.bearer == ""
		if needsLogin {
			if failed = c.logIn(ctx, a); failed == nil {
				continue
			}
		} else if failed = try(a); failed == nil {
			c.surveyIfDue(a.began)
			return nil
		}
		a.isRepeated = a.isRepeated || failed.maybeApplied
		if preparations++; preparations <= preparationsMax || failed.cluster != "" {
			if failed = c.prepare(ctx, b, a, failed, needsLogin); failed == nil {
				last = cmp.Or(last, &Error{Kind: ErrUnavailable, Message: "the client did not connect in time"})
				continue
			}
		}
		if failed.final {
			return withOutcome(failed, a.isRepeated)
		}
		// Also after the last attempt, or calls with a short timeout would never leave a gateway that hangs.
		if ctx.Err() != context.Canceled {
			c.leave(a.gateway)
		}
		a.isFirst, last, preparations = false, failed, 0
		pause := pauses.next(failed.RetryAfter)
		if time.Until(b.lastAttempt()) <= pause {
			return withOutcome(cmp.Or(c.interruption(ctx, last), c.timedOut(last)), a.isRepeated)
		}
		c.sleep(ctx, pause)
	}
}

// prepare answers a refusal for the cluster or for the credentials. It returns nil if the call can be repeated at once.
func (c *Client) prepare(ctx context.Context, b budget, a attempt, failed *Error, wasLogin bool) *Error {
	switch {
	case failed.cluster != "":
		return c.settle(ctx, b, a, failed.cluster)
	case failed.Kind != ErrNotAuthenticated || wasLogin:
		return failed
	case c.credentials.login != nil:
		if failed = c.logIn(ctx, a); failed != nil && failed.cluster != "" {
			return c.settle(ctx, b, a, failed.cluster)
		}
		return failed
	case c.renew(a):
		return nil
	}
	return failed
}

// interruption returns an error if the client is closed or the context has ended.
func (c *Client) interruption(ctx context.Context, last *Error) *Error {
	if c.life.Err() != nil {
		return errClientClosed()
	}
	if err := ctx.Err(); err != nil {
		return ended(err, last)
	}
	return nil
}

func (c *Client) timedOut(last *Error) *Error {
	failed := ended(context.DeadlineExceeded, last)
	// gRPC reports only in its message that nothing has accepted the connection, or that the name has no address.
	isUnreached := strings.Contains(failed.Message, "Error while dialing") || strings.Contains(failed.Message, "resolver")
	if c.credentials.folder == "" && c.session.Load().cluster == unknownCluster && !isUnreached {
		failed.Message += "; if the cluster uses TLS, set CertsDir or RANGEDB_CERTS_DIR to the folder with its ca.crt"
	}
	return failed
}

// withOutcome returns a copy, because the operations of a request share its error.
func withOutcome(failed *Error, maybeApplied bool) *Error {
	own := *failed
	own.maybeApplied = maybeApplied
	return &own
}

// leave switches to the next gateway, unless another call has.
func (c *Client) leave(g *gateway) {
	g.failedAt.Store(new(time.Now()))
	c.current.CompareAndSwap(g, c.gateways[(slices.Index(c.gateways, g)+1)%len(c.gateways)])
}

// call makes a plain call that may be repeated even if an attempt was applied.
func (c *Client) call(ctx context.Context, b budget, method string, request, response proto.Message) *Error {
	return c.retry(ctx, b, func(a attempt) *Error { return a.invoke(ctx, method, response, request) })
}
