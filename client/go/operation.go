package rangedb

// Executes the calls that may share a request, and makes each write count once (docs/internals/life-of-a-write.md).
//
// Invariant: if an attempt of a write may have been applied, the write ends with its version, with the word of the
// cluster that it was not applied, or with an OutcomeUnknownError.

import (
	"context"
	"crypto/rand"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"rangedb/internal/wire"
)

const (
	keyValue     = "/rangedb.v1.KeyValue/"
	transactions = "/rangedb.v1.Transactions/"
	// Before a write, an older seen version is renewed: a cache may keep versions for five seconds only.
	seenAgeMax = 2 * time.Second
)

// execute runs an operation with retries. If that has a Begin, the result has the transaction even after an error.
func (c *Client) execute(ctx context.Context, b budget, operation *wire.PipelineOperation) (*wire.PipelineResult, *Error) {
	var result *wire.PipelineResult
	var begun *wire.BeginResponse
	failed := c.retry(ctx, b, func(a attempt) (failed *Error) {
		markAttempt(operation, a)
		c.sharing.Add(1)
		defer c.sharing.Add(-1)
		if result = nil; a.isFirst && !b.isLong {
			result, failed = c.share(ctx, a, operation)
		}
		if result == nil && failed == nil {
			result, failed = a.executePlainly(ctx, operation)
		}
		if result.GetBegun() != nil {
			begun = result.Begun
			enter(operation, begun)
		}
		return failed
	})
	c.reads.recordKeys(operation)
	if begun != nil {
		c.seen.record(begun.Id)
		if result == nil {
			result = new(wire.PipelineResult)
		}
		result.Begun = begun
	}
	return result, failed
}

// markAttempt tells the servers whether they must look for an earlier attempt of a write.
func markAttempt(operation *wire.PipelineOperation, a attempt) {
	switch it := operation.Operation.(type) {
	case *wire.PipelineOperation_Put:
		it.Put.Context.Retry = a.isRepeated
	case *wire.PipelineOperation_Delete:
		it.Delete.Context.Retry = a.isRepeated
	case *wire.PipelineOperation_Increment:
		it.Increment.Context.Retry = a.isRepeated
	case *wire.PipelineOperation_Commit:
		it.Commit.FirstAttempt = a.isFirst
	}
}

// enter makes a read a part of a transaction that has begun.
func enter(operation *wire.PipelineOperation, begun *wire.BeginResponse) {
	inside := &wire.RequestContext{Transaction: begun.Token}
	operation.Begin = nil
	switch it := operation.Operation.(type) {
	case *wire.PipelineOperation_Get:
		it.Get.Context = inside
	case *wire.PipelineOperation_BatchGet:
		it.BatchGet.Context = inside
	case *wire.PipelineOperation_Range:
		it.Range.Context = inside
	}
}

// executePlainly makes the calls that an operation stands for.
func (a attempt) executePlainly(ctx context.Context, operation *wire.PipelineOperation) (*wire.PipelineResult, *Error) {
	result := new(wire.PipelineResult)
	if operation.Begin != nil {
		begun := new(wire.BeginResponse)
		if failed := a.invoke(ctx, transactions+"Begin", begun, operation.Begin); failed != nil {
			return nil, failed
		}
		result.Begun = begun
		enter(operation, begun)
	}
	var method string
	var request, response proto.Message
	switch it := operation.Operation.(type) {
	case *wire.PipelineOperation_Get:
		answer := &wire.PipelineResult_Get{Get: new(wire.GetResponse)}
		method, request, response, result.Result = keyValue+"Get", it.Get, answer.Get, answer
	case *wire.PipelineOperation_BatchGet:
		answer := &wire.PipelineResult_BatchGet{BatchGet: new(wire.BatchGetResponse)}
		method, request, response, result.Result = keyValue+"BatchGet", it.BatchGet, answer.BatchGet, answer
	case *wire.PipelineOperation_Put:
		answer := &wire.PipelineResult_Put{Put: new(wire.PutResponse)}
		method, request, response, result.Result = keyValue+"Put", it.Put, answer.Put, answer
	case *wire.PipelineOperation_Delete:
		answer := &wire.PipelineResult_Delete{Delete: new(wire.DeleteResponse)}
		method, request, response, result.Result = keyValue+"Delete", it.Delete, answer.Delete, answer
	case *wire.PipelineOperation_Increment:
		answer := &wire.PipelineResult_Increment{Increment: new(wire.IncrementResponse)}
		method, request, response, result.Result = keyValue+"Increment", it.Increment, answer.Increment, answer
	case *wire.PipelineOperation_Commit:
		answer := &wire.PipelineResult_Commit{Commit: new(wire.CommitResponse)}
		method, request, response, result.Result = transactions+"Commit", it.Commit, answer.Commit, answer
	case *wire.PipelineOperation_Range:
		return result, a.readPage(ctx, it.Range, result)
	default:
		return result, nil
	}
	return result, a.invoke(ctx, method, response, request)
}

// seenVersion is the newest version that the client knows, which is older than any write that starts later.
type seenVersion struct {
	version atomic.Uint64
	// The time since `epoch` at which it was recent. It is stored after the version, and loaded before it.
	at atomic.Int64
}

var epoch = time.Now()

// raise takes a version of any age. It returns false if the client knows a newer one.
func (s *seenVersion) raise(version uint64) bool {
	for known := s.version.Load(); version > known; known = s.version.Load() {
		if s.version.CompareAndSwap(known, version) {
			return true
		}
	}
	return false
}

// record takes the version of a call that has just ended.
func (s *seenVersion) record(version uint64) {
	if s.raise(version) {
		s.at.Store(int64(time.Since(epoch)))
	}
}

// identify returns what all attempts of a write have in common.
func (c *Client) identify(ctx context.Context, b *budget) (*wire.RequestContext, *Error) {
	if at := c.seen.at.Load(); at == 0 || b.began.Sub(epoch)-time.Duration(at) > seenAgeMax {
		// The id of a new transaction is a current timestamp. An open transaction uses no resources on servers.
		begin := &wire.PipelineOperation{Begin: &wire.BeginRequest{Isolation: wire.Isolation_ISOLATION_READ_COMMITTED}}
		if _, failed := c.execute(ctx, *b, begin); failed != nil {
			return nil, failed
		}
		b.began = time.Now()
	}
	id := &wire.RequestContext{RequestId: make([]byte, 16), SeenVersion: c.seen.version.Load()}
	rand.Read(id.RequestId)
	return id, nil
}

// conclude ends a write whose attempts have failed. `resolve` returns its version, or 0 if it was not applied.
func (c *Client) conclude(ctx context.Context, b budget, failed *Error, resolve func(context.Context, budget) (uint64, *Error)) (uint64, error) {
	if !failed.maybeApplied {
		return 0, failed
	}
	version, unresolved := resolve(ctx, b.forOutcome())
	if unresolved != nil {
		return 0, &OutcomeUnknownError{unresolved, resolve, c}
	}
	if version == 0 {
		return 0, failed
	}
	return version, nil
}

// commitStatus returns a function for `conclude`. Its answer is final: servers reject later attempts of the write.
func (c *Client) commitStatus(request *wire.CommitStatusRequest) func(context.Context, budget) (uint64, *Error) {
	return func(ctx context.Context, b budget) (uint64, *Error) {
		var response wire.CommitStatusResponse
		if failed := c.call(ctx, b, keyValue+"CommitStatus", request, &response); failed != nil || !response.Committed {
			return 0, failed
		}
		c.seen.raise(response.Version)
		return response.Version, nil
	}
}
