package rangedb

// Finds the reads that a transaction's function may have made through the client before its snapshot. The commit would
// not notice a change between such a read and the snapshot, so writing back the result could lose an update.
//
// Only the context tells which function makes a call, and a function may use another one. So every read counts that ends
// between the start of a run and its first call. That is usually microseconds, in which no read ends.

import (
	"slices"
	"sync"
	"sync/atomic"

	"rangedb/internal/wire"
)

// The log keeps at least half as many. A run that needs older ones counts as having read all keys.
const earlyReadsMax = 20_000

// readLog has the spans of the reads that have ended while a run had not asked for its snapshot.
type readLog struct {
	// The number of such runs. It changes under the mutex.
	waiting atomic.Int32
	mu      sync.Mutex
	// They never change, so runs may keep parts of the slice.
	spans []Span
	// The number of spans before the first one that is kept.
	dropped int
}

// open returns the position of the next read. Call `close` with it, once.
func (l *readLog) open() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.waiting.Add(1)
	return l.dropped + len(l.spans)
}

// close returns the reads since `open`.
func (l *readLog) close(position int) []Span {
	l.mu.Lock()
	defer l.mu.Unlock()
	spans, skipped := l.spans, position-l.dropped
	if l.waiting.Add(-1) == 0 {
		l.spans, l.dropped = nil, 0
	}
	if skipped < 0 {
		return []Span{{}}
	}
	return slices.Clip(spans[skipped:])
}

// record must precede the use of the read's result.
func (l *readLog) record(span Span) {
	if l.waiting.Load() == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.spans) == earlyReadsMax {
		l.spans, l.dropped = slices.Clone(l.spans[earlyReadsMax/2:]), l.dropped+earlyReadsMax/2
	}
	if l.waiting.Load() > 0 {
		l.spans = append(l.spans, span)
	}
}

// recordKeys ignores an operation that is no read of keys.
func (l *readLog) recordKeys(operation *wire.PipelineOperation) {
	if l.waiting.Load() == 0 {
		return
	}
	if get := operation.GetGet(); get != nil {
		l.record(Key(string(get.Key)))
	}
	for _, key := range operation.GetBatchGet().GetKeys() {
		l.record(Key(string(key)))
	}
}

// openLog needs the mutex, once the function has the transaction.
func (tx *Tx) openLog() {
	if tx.isLogOpen = tx.begun == nil && !tx.isDone && tx.isolation != ReadCommitted; tx.isLogOpen {
		tx.logPosition = tx.client.reads.open()
	}
}

// closeLog needs the mutex.
func (tx *Tx) closeLog() {
	if tx.isLogOpen {
		tx.isLogOpen = false
		if spans := tx.client.reads.close(tx.logPosition); tx.earlyReads == nil {
			tx.earlyReads = spans
		} else {
			tx.earlyReads = append(tx.earlyReads, spans...)
		}
	}
}

// checkEarlyReads is for a finished run. It returns a conflict if the commit depends on a key that was read early.
func (tx *Tx) checkEarlyReads() *Error {
	if !slices.ContainsFunc(tx.earlyReads, tx.conflictsWith) {
		return nil
	}
	failed := refusal(ErrConflict, "a key of the transaction was read through the client before its snapshot; read through tx")
	failed.queued, tx.isEager = true, true
	return failed
}
