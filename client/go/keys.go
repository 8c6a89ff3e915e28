package rangedb

// Reads and writes of keys outside transactions.

import (
	"cmp"
	"context"
	"errors"

	"rangedb/internal/wire"
)

// Get reads a key. An absent one is no error: see [Entry.Found]. The read includes all writes that were acknowledged
// before the call. Like all reads of the client, it takes one of [At], [MaxAge] and [Follower].
func (c *Client) Get(ctx context.Context, key string, options ...Option) (Entry, error) {
	o, failed := parseOptions(options, forReads)
	if failed = cmp.Or(failed, checkEntry(key, nil)); failed != nil {
		return Entry{}, failed
	}
	result, failed := c.execute(ctx, c.budget(ctx), getOperation(key, c.readContext(o)))
	if failed != nil {
		return Entry{}, failed
	}
	return toEntry(key, result.GetGet()), nil
}

// GetMany reads up to 10,000 keys at one version, and returns their entries in the same order.
func (c *Client) GetMany(ctx context.Context, keys []string, options ...Option) ([]Entry, error) {
	o, failed := parseOptions(options, forReads)
	if failed != nil {
		return nil, failed
	}
	entries, failed := readKeys(keys, c.readContext(o), func(read *wire.PipelineOperation) (*wire.PipelineResult, *Error) {
		return c.execute(ctx, c.budget(ctx), read)
	})
	if failed != nil {
		return nil, failed
	}
	return entries, nil
}

// executor runs a read inside or outside a transaction.
type executor func(*wire.PipelineOperation) (*wire.PipelineResult, *Error)

func getOperation(key string, read *wire.RequestContext) *wire.PipelineOperation {
	return &wire.PipelineOperation{Operation: &wire.PipelineOperation_Get{Get: &wire.GetRequest{Key: []byte(key), Context: read}}}
}

func readKeys(keys []string, read *wire.RequestContext, execute executor) ([]Entry, *Error) {
	if len(keys) == 0 {
		return nil, nil
	}
	request := &wire.BatchGetRequest{Keys: make([][]byte, len(keys)), Context: read}
	for i, key := range keys {
		if failed := checkEntry(key, nil); failed != nil {
			return nil, failed
		}
		request.Keys[i] = []byte(key)
	}
	result, failed := execute(&wire.PipelineOperation{Operation: &wire.PipelineOperation_BatchGet{BatchGet: request}})
	if failed != nil {
		return nil, failed
	}
	values := result.GetBatchGet().GetValues()
	if len(values) != len(keys) {
		return nil, refusal(nil, "the gateway returned %d values for %d keys", len(values), len(keys))
	}
	entries := make([]Entry, len(keys))
	for i, key := range keys {
		entries[i] = toEntry(key, values[i])
	}
	return entries, nil
}

// Put writes a key, and returns the version of the write. It takes [TTL], and [IfAbsent] or [IfVersion]. Without TTL
// the key does not expire, even if it had a time to live before, unless its key space has a default.
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...Option) (uint64, error) {
	o, failed := parseOptions(options, withTTL|withIfAbsent|withIfVersion)
	if failed != nil {
		return 0, failed
	}
	return c.put(ctx, key, &wire.PutRequest{Value: value, Condition: o.condition(), TtlMs: o.durationMs()})
}

// Touch gives an existing key the time to live of the option [TTL], or none, and keeps its value. It also takes
// [IfVersion]. If the key does not exist, the error is [ErrConditionFailed].
func (c *Client) Touch(ctx context.Context, key string, options ...Option) (uint64, error) {
	o, failed := parseOptions(options, withTTL|withIfVersion)
	if failed != nil {
		return 0, failed
	}
	return c.put(ctx, key, &wire.PutRequest{KeepValue: true, Condition: o.condition(), TtlMs: o.durationMs()})
}

func (c *Client) put(ctx context.Context, key string, request *wire.PutRequest) (uint64, error) {
	b := c.budget(ctx)
	id, failed := c.prepareWrite(ctx, &b, key, request.Value)
	if failed != nil {
		return 0, failed
	}
	request.Key, request.Context = []byte(key), id
	operation := &wire.PipelineOperation{Operation: &wire.PipelineOperation_Put{Put: request}}
	result, failed := c.execute(ctx, b.forWrite(len(request.Value)), operation)
	return c.finishWrite(ctx, b, key, id, result.GetPut().GetVersion(), failed)
}

// Delete deletes a key if it exists, and returns the version of the write. It takes [IfVersion].
func (c *Client) Delete(ctx context.Context, key string, options ...Option) (uint64, error) {
	o, failed := parseOptions(options, withIfVersion)
	if failed != nil {
		return 0, failed
	}
	b := c.budget(ctx)
	id, failed := c.prepareWrite(ctx, &b, key, nil)
	if failed != nil {
		return 0, failed
	}
	request := &wire.DeleteRequest{Key: []byte(key), Condition: o.condition(), Context: id}
	result, failed := c.execute(ctx, b.forWrite(0), &wire.PipelineOperation{Operation: &wire.PipelineOperation_Delete{Delete: request}})
	return c.finishWrite(ctx, b, key, id, result.GetDelete().GetVersion(), failed)
}

// Increment adds to the decimal number in a key, atomically, and returns the sum. An absent key counts as 0. The option
// [TTL] applies if the call creates the key. Another value is [ErrNotANumber], and too large a sum [ErrOverflow].
func (c *Client) Increment(ctx context.Context, key string, delta int64, options ...Option) (int64, error) {
	o, failed := parseOptions(options, withTTL)
	if failed != nil {
		return 0, failed
	}
	b := c.budget(ctx)
	id, failed := c.prepareWrite(ctx, &b, key, nil)
	if failed != nil {
		return 0, failed
	}
	request := &wire.IncrementRequest{Key: []byte(key), Delta: &delta, TtlMs: o.durationMs(), Context: id}
	result, failed := c.execute(ctx, b.forWrite(0), &wire.PipelineOperation{Operation: &wire.PipelineOperation_Increment{Increment: request}})
	if _, err := c.finishWrite(ctx, b, key, id, result.GetIncrement().GetVersion(), failed); err != nil {
		return 0, err
	}
	if failed == nil {
		return result.GetIncrement().GetValue(), nil
	}
	// The status has only the version. A repeated request counts nothing, and returns the sum.
	var response wire.IncrementResponse
	id.Retry = true
	if failed := c.call(ctx, b.forOutcome(), keyValue+"Increment", request, &response); failed != nil {
		return 0, &OutcomeUnknownError{failed, c.writeStatus(key, id), c}
	}
	return response.Value, nil
}

// DeleteRange deletes all keys of a span at one version, and returns it. No bound and no prefix may be empty, so that a
// variable without a value does not delete everything.
func (c *Client) DeleteRange(ctx context.Context, span Span) (uint64, error) {
	if !span.isBounded() {
		return 0, invalid("span", "give a prefix, or a start and an end; none of them may be empty")
	}
	if failed := c.checkOutsideWrite(ctx, span); failed != nil {
		return 0, failed
	}
	b := c.budget(ctx)
	id, failed := c.identify(ctx, &b)
	if failed != nil {
		return 0, failed
	}
	send := func(ctx context.Context, b budget, isRepeated bool) (uint64, *Error) {
		var response wire.DeleteRangeResponse
		failed := c.retry(ctx, b, func(a attempt) *Error {
			own := &wire.RequestContext{RequestId: id.RequestId, SeenVersion: id.SeenVersion, Retry: isRepeated || a.isRepeated}
			request := &wire.DeleteRangeRequest{Start: []byte(span.Start), End: []byte(span.End), Context: own}
			return a.invoke(ctx, keyValue+"DeleteRange", &response, request)
		})
		c.seen.raise(response.Version)
		return response.Version, failed
	}
	version, failed := send(ctx, b.forWrite(0), false)
	if failed != nil {
		// CommitStatus concerns one key, so only a repetition tells the outcome.
		return c.conclude(ctx, b, failed, func(ctx context.Context, b budget) (uint64, *Error) { return send(ctx, b, true) })
	}
	return version, nil
}

func (c *Client) prepareWrite(ctx context.Context, b *budget, key string, value []byte) (*wire.RequestContext, *Error) {
	if failed := checkEntry(key, value); failed != nil {
		return nil, failed
	}
	if c.enclosing(ctx) != nil {
		if failed := c.checkOutsideWrite(ctx, Key(key)); failed != nil {
			return nil, failed
		}
	}
	return c.identify(ctx, b)
}

func (c *Client) finishWrite(ctx context.Context, b budget, key string, id *wire.RequestContext, version uint64, failed *Error) (uint64, error) {
	if failed == nil {
		c.seen.record(version)
		return version, nil
	}
	version, err := c.conclude(ctx, b, failed, c.writeStatus(key, id))
	if condition, ok := errors.AsType[*ConditionFailedError](err); ok {
		// The error of a server leaves out a large value.
		if condition.Current.Key = key; condition.Current.Found && len(condition.Current.Value) == 0 {
			result, failed := c.execute(ctx, b.forOutcome(), getOperation(key, nil))
			if failed != nil {
				return 0, failed
			}
			condition.Current = toEntry(key, result.GetGet())
		}
		return 0, condition
	}
	return version, err
}

func (c *Client) writeStatus(key string, id *wire.RequestContext) func(context.Context, budget) (uint64, *Error) {
	return c.commitStatus(&wire.CommitStatusRequest{Key: []byte(key), RequestId: id.RequestId, SeenVersion: id.SeenVersion})
}
