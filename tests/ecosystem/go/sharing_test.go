package tests

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"rangedb"
	"rangedb/internal/wire"
)

func transfer(ctx context.Context, db *rangedb.Client, from, to string) error {
	return errorOf(db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
		both, err := tx.GetMany(ctx, from, to)
		if err != nil {
			return err
		}
		return errors.Join(tx.Put(from, both[1].Value), tx.Put(to, both[0].Value))
	}))
}

func concurrently(callers int, call func(caller int)) {
	var running sync.WaitGroup
	for caller := range callers {
		running.Go(func() { call(caller) })
	}
	running.Wait()
}

func TestSixtyFourCallersMakeAQuarterOfTheRequests(t *testing.T) {
	p := newProxy(t, dev())
	ctx, db, prefix := connect(t, p.address)
	const callers, rounds = 64, 20
	for _, work := range []struct {
		name  string
		calls int
		run   func(key string) error
	}{
		{"put", 1, func(key string) error { return errorOf(db.Put(ctx, key, []byte("1"))) }},
		{"get", 1, func(key string) error { return errorOf(db.Get(ctx, key)) }},
		{"transfer", 2, func(key string) error { return transfer(ctx, db, key, key+"b") }},
	} {
		// The client has then learned its cluster and a recent version.
		must(db.Put(ctx, prefix, nil))
		p.intercept(nil)
		concurrently(callers, func(caller int) {
			for range rounds {
				is(t, work.run(fmt.Sprint(prefix, caller)), nil)
			}
		})
		made, singly := len(p.received()), callers*rounds*work.calls
		if t.Logf("%s: %d requests for %d calls", work.name, made, singly); made < rounds || made > singly/4 {
			t.Fail()
		}
	}
}

func TestALoneCallIsPlainAndATransferTakesTwo(t *testing.T) {
	p := newProxy(t, dev())
	ctx, db, prefix := connect(t, p.address)
	must(db.Put(ctx, prefix+"a", []byte("1")))
	p.intercept(nil)
	is(t, transfer(ctx, db, prefix+"a", prefix+"b"), nil)
	equal(t, value(db.Get(ctx, prefix+"b")), "1")
	equal(t, strings.Join(p.methods(), " "), "Share Commit Get")
}

func TestConcurrentFirstReadsBeginOneTransaction(t *testing.T) {
	p := newProxy(t, dev())
	ctx, db, prefix := connect(t, p.address)
	must(db.Get(ctx, prefix))
	p.intercept(nil)
	must(db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
		concurrently(8, func(caller int) { equal(t, value(tx.Get(ctx, fmt.Sprint(prefix, caller))), "absent") })
		return nil
	}))
	begins := 0
	for _, request := range p.received() {
		for _, operation := range request.operations() {
			if operation.Begin != nil {
				begins++
			}
		}
	}
	equal(t, begins, 1)
	equal(t, slices.Contains(p.methods(), "Begin"), false)
}

func TestAReadThroughTheClientBeginsTheTransactionOfItsFunction(t *testing.T) {
	ctx, db, prefix := connect(t, dev())
	_, rival, _ := connect(t, dev())
	for name, read := range map[string]func(context.Context, string) (rangedb.Entry, error){
		"plain": func(ctx context.Context, key string) (rangedb.Entry, error) { return db.Get(ctx, key) },
		"nested": func(ctx context.Context, key string) (entry rangedb.Entry, err error) {
			_, err = db.Transact(ctx, func(ctx context.Context, inner *rangedb.Tx) (err error) {
				entry, err = inner.Get(ctx, key)
				return err
			})
			return entry, err
		},
	} {
		key, runs := prefix+name, 0
		must(db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
			seen := value(read(ctx, key))
			if runs++; runs == 1 {
				must(rival.Put(ctx, key, []byte("rival")))
			}
			return tx.Put(key, []byte("after "+seen))
		}))
		equal(t, value(db.Get(ctx, key)), "after rival")
	}
}

// crowd makes calls that share one request.
type crowd struct {
	*proxy
	ctx    context.Context
	db     *rangedb.Client
	prefix string
	// Sees the messages of that request only.
	hook func(message) error
}

const smallCalls = 8

func newCrowd(t *testing.T) *crowd {
	c := &crowd{proxy: newProxy(t, dev())}
	c.ctx, c.db, c.prefix = connect(t, c.address)
	return c
}

// run starts a call among small gets, and returns when these have their results. `call` may have to run several times,
// until the scheduler lets all share a request: other requests do not reach the gateway, and their calls are cancelled.
func (c *crowd) run(t *testing.T, call func(ctx context.Context) error) (result <-chan error) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	for range 100 {
		c.intercept(nil)
		must(c.db.Put(c.ctx, c.prefix+"small", []byte("small")))
		ctx, cancel := context.WithCancel(c.ctx)
		t.Cleanup(cancel)
		var whole atomic.Value
		isOpen := make(chan struct{})
		c.intercept(func(m message) error {
			switch {
			case bytes.Contains(m.bytes(), []byte(c.prefix+"open")):
				// A call without an answer, beside which no other one is alone.
				close(isOpen)
				<-m.ctx.Done()
			case len(m.operations()) == smallCalls+1:
				whole.CompareAndSwap(nil, m.ctx)
			case whole.Load() == nil:
				cancel()
				return status.Error(codes.Aborted, "the calls did not share a request")
			}
			if c.hook != nil && whole.Load() == m.ctx {
				return c.hook(m)
			}
			return nil
		})
		var running sync.WaitGroup
		go c.db.Get(ctx, c.prefix+"open")
		receive(isOpen)
		ended, values := make(chan error, 1), make([]string, smallCalls)
		go func() { ended <- call(ctx) }()
		for i := range values {
			running.Go(func() { values[i] = value(c.db.Get(ctx, c.prefix+"small")) })
		}
		if running.Wait(); whole.Load() != nil {
			equal(t, strings.Join(values, ""), strings.Repeat("small", smallCalls))
			return ended
		}
		receive(ended)
	}
	t.Fatal("the calls never shared a request")
	return nil
}

// lockKey holds a key as a pessimistic transaction of another client does, until the result is called.
func lockKey(t *testing.T, key string) (release func()) {
	connection := dial(t, dev())
	call := func(method string, request, response proto.Message) error {
		return connection.Invoke(context.Background(), "/rangedb.v1.Transactions/"+method, request, response)
	}
	var begun wire.BeginResponse
	var acquired wire.AcquireResponse
	check(call("Begin", &wire.BeginRequest{Pessimistic: true, TimeoutMs: 600_000}, &begun))
	write := &wire.TransactionWrite{Key: []byte(key), WriteOp: &wire.TransactionWrite_Put{Put: []byte("locked")}}
	check(call("Acquire", &wire.AcquireRequest{Token: begun.Token, Writes: []*wire.TransactionWrite{write}}, &acquired))
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		for renewals := time.Tick(200 * time.Millisecond); ctx.Err() == nil; <-renewals {
			_ = call("Renew", &wire.RenewRequest{Token: acquired.Token}, &wire.RenewResponse{})
		}
	}()
	return func() {
		cancel()
		check(call("Rollback", &wire.RollbackRequest{Token: acquired.Token}, &wire.RollbackResponse{}))
	}
}

func TestAPutThatWaitsForALockHoldsUpNoSmallCall(t *testing.T) {
	c := newCrowd(t)
	release := lockKey(t, c.prefix+"key")
	put := c.run(t, func(ctx context.Context) error { return errorOf(c.db.Put(ctx, c.prefix+"key", []byte("put"))) })
	waitUntil("the put is a call of its own", func() bool { return slices.Contains(c.methods(), "Put") })
	equal(t, len(put), 0)
	release()
	is(t, receive(put), nil)
	equal(t, value(c.db.Get(c.ctx, c.prefix+"key")), "put")
}

var large = bytes.Repeat([]byte("x"), 8<<20)

func TestALargePutHoldsUpNoSmallCall(t *testing.T) {
	p := newProxy(t, dev())
	ctx, db, prefix := connect(t, p.address)
	must(db.Get(ctx, prefix))
	arrived, smallEnded, put := make(chan string, 1), make(chan struct{}), make(chan error)
	p.intercept(func(m message) error {
		if len(m.bytes()) > len(large) {
			arrived <- m.method
			<-smallEnded
		}
		return nil
	})
	go func() { put <- errorOf(db.Put(ctx, prefix+"large", large)) }()
	concurrently(smallCalls, func(int) { is(t, errorOf(db.Put(ctx, prefix+"small", nil)), nil) })
	equal(t, receive(arrived), "Put")
	concurrently(smallCalls, func(int) { is(t, errorOf(db.Get(ctx, prefix+"small")), nil) })
	close(smallEnded)
	is(t, receive(put), nil)
}

func TestALargeGetHoldsUpNoSmallCall(t *testing.T) {
	c := newCrowd(t)
	must(c.db.Put(c.ctx, c.prefix+"large", large))
	// The gateway sends a large result after the quick ones. On a busy machine a small get may not be quick.
	for range 10 {
		results := 0
		var wasLast atomic.Bool
		smallEnded := make(chan struct{})
		c.hook = func(m message) error {
			if results == smallCalls && len(m.bytes()) > len(large) {
				wasLast.Store(true)
				<-smallEnded
			}
			results += len(m.results())
			return nil
		}
		get := c.run(t, func(ctx context.Context) error {
			entry, err := c.db.Get(ctx, c.prefix+"large")
			equal(t, err != nil || bytes.Equal(entry.Value, large), true)
			return err
		})
		close(smallEnded)
		if is(t, receive(get), nil); wasLast.Load() {
			return
		}
	}
	t.Error("the large result never came last")
}

// withoutResultOf keeps the result of a put from the client, and the request open until the client cancels it.
func withoutResultOf(applied, cancelled chan<- struct{}) func(message) error {
	results, put := 0, uint64(0)
	return func(m message) error {
		if operations := m.operations(); !m.isResponse {
			put = operations[slices.IndexFunc(operations, func(it *wire.PipelineOperation) bool { return it.GetPut() != nil })].Tag
			return nil
		}
		response := wire.PipelineResponse{Results: m.results()}
		results += len(response.Results)
		response.Results = slices.DeleteFunc(response.Results, func(it *wire.PipelineResult) bool { return it.Tag == put })
		m.content.ProtoReflect().SetUnknown(must(proto.Marshal(&response)))
		if results == smallCalls+1 {
			close(applied)
			m.beforeEnd(func() {
				<-m.ctx.Done()
				close(cancelled)
			})
		}
		return nil
	}
}

func TestACancelledWriteIsUnknownAndEndsOnlyItself(t *testing.T) {
	c, applied, cancelled := newCrowd(t), make(chan struct{}), make(chan struct{})
	c.hook = withoutResultOf(applied, cancelled)
	own, cancel := context.WithCancel(c.ctx)
	defer cancel()
	put := c.run(t, func(ctx context.Context) error {
		ctx, end := context.WithCancel(ctx)
		defer context.AfterFunc(own, end)()
		return errorOf(c.db.Put(ctx, c.prefix+"key", []byte("put")))
	})
	receive(applied)
	cancel()
	err := receive(put)
	is(t, err, rangedb.ErrOutcomeUnknown, context.Canceled)
	equal(t, errors.Is(err, rangedb.ErrUnavailable), false)
	receive(cancelled)
	unknown, _ := errors.AsType[*rangedb.OutcomeUnknownError](err)
	version, isApplied, err := unknown.Resolve(c.ctx)
	is(t, err, nil)
	equal(t, isApplied, true)
	equal(t, version, must(c.db.Get(c.ctx, c.prefix+"key")).Version)
}

func TestAnOperationKeepsItsDeadlineAndItsTrace(t *testing.T) {
	c, applied, cancelled := newCrowd(t), make(chan struct{}), make(chan struct{})
	const trace, timeout = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203301-01", 3 * time.Second
	drop := withoutResultOf(applied, cancelled)
	c.hook = func(m message) error {
		for _, operation := range m.operations() {
			isPut := operation.GetPut() != nil
			equal(t, operation.TimeoutMs < uint32(timeout.Milliseconds()), isPut)
			equal(t, operation.Traceparent == trace, isPut)
		}
		return drop(m)
	}
	put := c.run(t, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(ctx, "traceparent", trace), timeout)
		defer cancel()
		return errorOf(c.db.Put(ctx, c.prefix+"key", []byte("put")))
	})
	// The client asks for the outcome in the last part of the time. A busy machine may not answer in that.
	err := receive(put)
	if receive(cancelled); err != nil {
		is(t, err, context.DeadlineExceeded)
	}
	if !errors.Is(err, rangedb.ErrOutcomeUnknown) {
		equal(t, must(c.db.Get(c.ctx, c.prefix+"key")).Found, err == nil)
	}
}

func TestARefusedOperationFailsOnlyItself(t *testing.T) {
	c := newCrowd(t)
	is(t, receive(c.run(t, func(ctx context.Context) error { return errorOf(c.db.Put(ctx, "_/system", nil)) })), rangedb.ErrPermissionDenied)
}

func TestAGatewayWithoutShareGetsPlainCalls(t *testing.T) {
	p := newProxy(t, dev())
	ctx, db, prefix := connect(t, p.address)
	refuse := func(m message) error {
		if m.method == "Share" {
			return status.Error(codes.Unimplemented, "")
		}
		return nil
	}
	must(db.Put(ctx, prefix+"a", []byte("1")))
	p.intercept(refuse)
	is(t, transfer(ctx, db, prefix+"a", prefix+"b"), nil)
	equal(t, strings.Join(p.methods(), " "), "Share Begin BatchGet Commit")
	p.intercept(refuse)
	concurrently(64, func(int) { is(t, errorOf(db.Increment(ctx, prefix+"n", 1)), nil) })
	equal(t, value(db.Get(ctx, prefix+"n")), "64")
	equal(t, slices.Contains(p.methods(), "Share"), false)
}

func TestAListHasLimits(t *testing.T) {
	p := newProxy(t, dev())
	ctx, db, prefix := connect(t, p.address)
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	concurrently(1000, func(int) { is(t, errorOf(db.Get(ctx, prefix)), nil) })
	concurrently(100, func(caller int) { is(t, errorOf(db.Put(ctx, fmt.Sprint(prefix, caller), large[:caller*200])), nil) })
	equal(t, slices.Contains(p.methods(), "Share"), true)
	for _, request := range p.received() {
		equal(t, len(request.operations()) <= 256 && len(request.bytes()) <= 256<<10, true)
		for _, operation := range request.operations() {
			equal(t, len(operation.GetPut().GetValue()) <= 16<<10, true)
		}
	}
}
