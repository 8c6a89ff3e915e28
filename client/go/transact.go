package rangedb

// Runs a transaction until it commits, by the rules of docs/develop/grpc.md.

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"rangedb/internal/wire"
)

const (
	transactionBytesMax = 64 << 20
	// Of the keys and values in one message of a Commit.
	messageBytesMax = 1 << 20
	// What the encoding adds to a write or a read, roughly.
	partBytes                         = 16
	lifetimeShortest, lifetimeLongest = time.Minute, 10 * time.Minute
	// A run with more writes through the client is not repeated, because one of them may have caused its conflict.
	outsideWritesMax = 10_000
)

// IsolationLevel is a level of docs/develop/consistency.md.
type IsolationLevel int

const (
	// Serializable is the default: the commit succeeds only if everything that was read is unchanged.
	Serializable IsolationLevel = iota
	// Snapshot reads one state, and detects only conflicts on keys that are written or checked.
	Snapshot
	// ReadCommitted reads the latest state each time, and detects no conflicts.
	ReadCommitted
)

var levels = map[IsolationLevel]wire.Isolation{
	Serializable:  wire.Isolation_ISOLATION_SERIALIZABLE,
	Snapshot:      wire.Isolation_ISOLATION_SNAPSHOT,
	ReadCommitted: wire.Isolation_ISOLATION_READ_COMMITTED,
}

// Isolation sets the level of a transaction.
func Isolation(level IsolationLevel) Option {
	return Option{withIsolation, "Isolation", func(o options) options { o.isolation = level; return o }}
}

// Transact runs a function in a transaction, commits, and returns the version. It takes [Isolation].
//
// After a conflict the function runs again, so it must have no other effects, and set its results anew in each run.
// Runs end at the deadline of the context, or without one after 30 seconds, with [ErrConflict]. Any other error of the
// function is returned as it is, and nothing is written.
//
// The function must use the context that it gets. The client then refuses a write of the transaction's keys that
// bypasses tx, with which the transaction would conflict in every run. The snapshot is taken at the first read, or before
// another call with that context. If the client has read one of the transaction's keys between the start of the function
// and then, the function runs again, after the snapshot is taken.
func (c *Client) Transact(ctx context.Context, run func(ctx context.Context, tx *Tx) error, options ...Option) (uint64, error) {
	o, failed := parseOptions(options, withIsolation)
	if failed != nil {
		return 0, failed
	}
	level, ok := levels[o.isolation]
	if !ok {
		return 0, invalid("isolation", "%d is not an isolation level", o.isolation)
	}
	end, pauses := runsEnd(ctx), backoff{2 * time.Millisecond, 200 * time.Millisecond}
	lifetimeMs := uint64(min(max(time.Until(end), lifetimeShortest), lifetimeLongest).Milliseconds())
	var retryToken []byte
	var conflict *Error
	isEager := false
	for {
		if failed := c.interruption(ctx, conflict); failed != nil {
			return 0, failed
		}
		bearer := c.session.Load().bearer
		request := &wire.BeginRequest{Isolation: level, TimeoutMs: lifetimeMs, RetryToken: retryToken}
		tx := &Tx{client: c, isolation: o.isolation, request: request, outer: c.enclosing(ctx), isEager: isEager, keys: map[string]keyUse{}}
		version, err := tx.runOnce(ctx, run)
		isEager = tx.isEager
		failed, _ := errors.AsType[*Error](err)
		// A transaction belongs to the credentials with which it began.
		isOfOldLogin := failed != nil && failed.Field == "token" && bearer != c.session.Load().bearer
		if failed == nil || (failed.Kind != ErrConflict && !isOfOldLogin) || errors.Is(err, ErrOutcomeUnknown) {
			return version, err
		}
		if tx.hasTooManyOutsideWrites() {
			return 0, selfConflict("has written more than %d keys through the client, which are not undone", outsideWritesMax)
		}
		if conflict = failed; len(failed.retryToken) > 0 {
			retryToken = failed.retryToken
		}
		pause := pauses.next(0)
		if time.Until(end) <= pause {
			return 0, ended(context.DeadlineExceeded, conflict)
		}
		if !failed.queued {
			c.sleep(ctx, pause)
		}
	}
}

func (tx *Tx) runOnce(ctx context.Context, run func(context.Context, *Tx) error) (version uint64, err error) {
	hasCommitted := false
	// Also after a panic.
	defer func() {
		if begun, _ := tx.finish(); begun.GetReserved() && !hasCommitted {
			// Other writers wait for this run. If the call fails, the reservation expires.
			tx.client.cleanUp(ctx, transactions+"Rollback", &wire.RollbackRequest{Token: begun.Token}, &wire.RollbackResponse{})
		}
	}()
	if tx.isEager {
		if _, failed := tx.begin(ctx); failed != nil {
			return 0, failed
		}
	}
	tx.openLog()
	err = run(context.WithValue(ctx, enclosingKey{tx.client}, tx), tx)
	_, failed := tx.finish()
	// The function may have dropped the error of a method, or replaced it by its text.
	if failed != nil && (err == nil || failed.Kind == ErrConflict || failed.Field == "transaction") && !errors.Is(err, ErrOutcomeUnknown) {
		return 0, failed
	}
	if err != nil {
		return 0, err
	}
	begun, failed := tx.begin(ctx)
	if failed != nil {
		return 0, failed
	}
	writes, failed := tx.writes(ctx)
	if failed != nil {
		return 0, failed
	}
	if len(writes) == 0 {
		// All reads used one version, so there is nothing to check.
		return begun.Id, nil
	}
	if failed := tx.checkEarlyReads(); failed != nil {
		return 0, failed
	}
	version, err = tx.commit(ctx, begun, writes)
	hasCommitted = err == nil
	return version, err
}

// finish ends the use of the transaction, and returns why it must not commit.
func (tx *Tx) finish() (*wire.BeginResponse, *Error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.isDone {
		return tx.begun, tx.failed
	}
	tx.isDone = true
	tx.closeLog()
	if tx.openReads > 0 {
		tx.failed = cmp.Or(tx.failed, invalid("run", "the function of the transaction returned during one of its reads; wait for its goroutines"))
	}
	for _, span := range tx.outsideWrites {
		if tx.conflictsWith(span) {
			tx.failed = selfConflict("uses %.100q after it has written that key through the client; that write is not undone", span.Start)
			break
		}
	}
	return tx.begun, tx.failed
}

// cleanUp makes a call that releases something, also after the context has ended.
func (c *Client) cleanUp(ctx context.Context, method string, request, response proto.Message) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanUpTimeout)
	defer cancel()
	_ = c.call(ctx, c.budget(ctx), method, request, response)
}

// writes returns the writes and checks of a finished transaction, in the order of their keys. A span counts by its start.
func (tx *Tx) writes(ctx context.Context) ([]*wire.TransactionWrite, *Error) {
	writes := make([]*wire.TransactionWrite, 0, len(tx.keys))
	for _, span := range tx.deleted {
		if failed := tx.client.checkOutsideWrite(ctx, span); failed != nil {
			return nil, failed
		}
		deleted := &wire.TransactionWrite_DeleteRange{End: []byte(span.End), ToLastKey: span.End == ""}
		writes = append(writes, &wire.TransactionWrite{Key: []byte(span.Start), WriteOp: &wire.TransactionWrite_DeleteRange_{DeleteRange: deleted}})
	}
	for key, use := range tx.keys {
		if use.write == noWrite && !use.isChecked {
			continue
		}
		if tx.outer != nil && use.write != noWrite {
			if failed := tx.client.checkOutsideWrite(ctx, Key(key)); failed != nil {
				return nil, failed
			}
		}
		write := &wire.TransactionWrite{Key: []byte(key), TtlMs: use.ttlMs}
		switch use.write {
		case noWrite:
			write.WriteOp = &wire.TransactionWrite_Check_{Check: &wire.TransactionWrite_Check{}}
		case putWrite:
			write.WriteOp = &wire.TransactionWrite_Put{Put: use.value}
		case deleteWrite:
			write = deletion(key)
		case incrementWrite:
			// Only a serializable Commit lists its reads.
			isChecked := use.isChecked || (tx.isolation != Serializable && (use.isRead || tx.hasReadSpan(Key(key))))
			write.WriteOp = &wire.TransactionWrite_Increment_{Increment: &wire.TransactionWrite_Increment{Delta: use.delta, Check: isChecked}}
		}
		writes = append(writes, write)
	}
	slices.SortFunc(writes, func(a, b *wire.TransactionWrite) int { return bytes.Compare(a.Key, b.Key) })
	return writes, nil
}

func deletion(key string) *wire.TransactionWrite {
	return &wire.TransactionWrite{Key: []byte(key), WriteOp: &wire.TransactionWrite_Delete_{Delete: &wire.TransactionWrite_Delete{}}}
}

// commitMessages divides a Commit into messages of bounded size.
type commitMessages struct {
	list             []proto.Message
	last             *wire.CommitRequest
	lastBytes, bytes int
	listsReads       bool
}

// withRoom returns the message for a part of this size.
func (m *commitMessages) withRoom(bytes int) *wire.CommitRequest {
	if bytes += partBytes; m.last == nil || m.lastBytes+bytes > messageBytesMax {
		m.last, m.lastBytes = new(wire.CommitRequest), 0
		if m.list = append(m.list, m.last); m.listsReads {
			m.last.Reads = new(wire.TransactionReads)
		}
	}
	m.lastBytes, m.bytes = m.lastBytes+bytes, m.bytes+bytes
	return m.last
}

func (tx *Tx) messages(writes []*wire.TransactionWrite) (commitMessages, *Error) {
	m, written := commitMessages{listsReads: tx.isolation == Serializable}, 0
	for _, write := range writes {
		size := len(write.Key) + len(write.GetPut()) + len(write.GetDeleteRange().GetEnd())
		message := m.withRoom(size)
		message.Writes, written = append(message.Writes, write), written+size
	}
	if written > transactionBytesMax {
		return m, invalid("writes", "the transaction writes %d bytes; the limit is %d MiB", written, transactionBytesMax>>20)
	}
	if !m.listsReads {
		return m, nil
	}
	for _, span := range tx.spansRead {
		reads := m.withRoom(len(span.Start) + len(span.End)).Reads
		reads.Spans = append(reads.Spans, &wire.ReadSpan{Start: []byte(span.Start), End: []byte(span.End)})
	}
	for key, use := range tx.keys {
		if use.isRead {
			reads := m.withRoom(len(key)).Reads
			reads.Keys = append(reads.Keys, []byte(key))
		}
	}
	return m, nil
}

// commit may repeat its call: with the same token and writes, that returns the result of the first one.
func (tx *Tx) commit(ctx context.Context, begun *wire.BeginResponse, writes []*wire.TransactionWrite) (uint64, error) {
	c := tx.client
	m, failed := tx.messages(writes)
	if failed != nil {
		return 0, failed
	}
	first, b := m.list[0].(*wire.CommitRequest), c.budget(ctx)
	first.Token = begun.Token
	var response *wire.CommitResponse
	if len(m.list) == 1 {
		var result *wire.PipelineResult
		result, failed = c.execute(ctx, b.forWrite(m.bytes), &wire.PipelineOperation{Operation: &wire.PipelineOperation_Commit{Commit: first}})
		response = result.GetCommit()
	} else {
		response = new(wire.CommitResponse)
		failed = c.retry(ctx, b.forWrite(m.bytes), func(a attempt) *Error { return a.invoke(ctx, transactions+"Commit", response, m.list...) })
	}
	if failed == nil {
		c.seen.record(response.GetVersion())
		return response.GetVersion(), nil
	}
	if failed.maybeApplied && isTransient(failed) {
		// If it was not committed, the query for its outcome ends the transaction, and it must run again.
		failed.Kind = ErrConflict
	}
	return c.conclude(ctx, b, failed, c.commitStatus(&wire.CommitStatusRequest{Key: writes[0].Key, TransactionId: begun.Id}))
}

// enclosingKey finds in a context the transaction whose function is running. Another client is a concurrent writer.
type enclosingKey struct{ client *Client }

func (c *Client) enclosing(ctx context.Context) *Tx {
	tx, _ := ctx.Value(enclosingKey{c}).(*Tx)
	return tx
}

// beginWithOuter precedes each call of the function. That may write what it learns from a call that bypasses tx, so the
// commit must notice every later change.
func (tx *Tx) beginWithOuter(ctx context.Context) *Error {
	for ; tx != nil; tx = tx.outer {
		tx.mu.Lock()
		isDue := tx.begun == nil && !tx.isDone && tx.isolation != ReadCommitted
		tx.mu.Unlock()
		if isDue {
			if _, failed := tx.begin(ctx); failed != nil {
				return failed
			}
		}
	}
	return nil
}

// checkOutsideWrite refuses a write with which a transaction that has made the call would conflict in every run.
func (c *Client) checkOutsideWrite(ctx context.Context, span Span) *Error {
	for tx := c.enclosing(ctx); tx != nil; tx = tx.outer {
		if failed := tx.admitOutsideWrite(span); failed != nil {
			return failed
		}
	}
	return nil
}

func (tx *Tx) admitOutsideWrite(span Span) *Error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.isDone {
		return nil
	}
	if tx.conflictsWith(span) {
		tx.failed = selfConflict("writes its key %.100q through the client; that write was not sent", span.Start)
		return tx.failed
	}
	if len(tx.outsideWrites) <= outsideWritesMax {
		tx.outsideWrites = append(tx.outsideWrites, span)
	}
	return nil
}

// hasTooManyOutsideWrites is for a finished transaction.
func (tx *Tx) hasTooManyOutsideWrites() bool { return len(tx.outsideWrites) > outsideWritesMax }

// conflictsWith needs the mutex.
func (tx *Tx) conflictsWith(written Span) bool {
	conflicts := func(use keyUse) bool {
		return (tx.isolation != ReadCommitted && (use.hidesStored() || use.isChecked)) || (tx.isolation == Serializable && use.isRead)
	}
	if tx.isolation == Serializable && tx.hasReadSpan(written) {
		return true
	}
	if tx.isolation != ReadCommitted && slices.ContainsFunc(tx.deleted, written.overlaps) {
		return true
	}
	if written == Key(written.Start) {
		return conflicts(tx.keys[written.Start])
	}
	for key, use := range tx.keys {
		if written.contains(key) && conflicts(use) {
			return true
		}
	}
	return false
}

func (tx *Tx) hasReadSpan(span Span) bool { return slices.ContainsFunc(tx.spansRead, span.overlaps) }

func selfConflict(what string, argument any) *Error {
	return invalid("transaction", "the transaction conflicts with itself, and is not committed: its function "+what+
		"; write through tx, and pass tx to helpers", argument)
}
