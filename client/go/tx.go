package rangedb

// The reads and writes of one run of a transaction. Invariant: a key or span is among the reads before the function can
// observe its content.

import (
	"bytes"
	"cmp"
	"context"
	"iter"
	"slices"
	"strconv"
	"sync"

	"rangedb/internal/wire"
)

// Tx is one run of a transaction. Its reads include its own writes, which the commit sends.
//
// After an error of any of its methods the run does not commit, even if the function ignores the error. Several
// goroutines may use it until the function returns; afterwards all methods fail with [ErrTxDone].
type Tx struct {
	client    *Client
	isolation IsolationLevel
	request   *wire.BeginRequest
	// The transaction of the same client whose function has started this one.
	outer *Tx
	// This run and all later ones begin before their function is called.
	isEager bool

	mu sync.Mutex
	// Nil until the first read has its answer. Further reads wait until `beginning` is closed.
	begun     *wire.BeginResponse
	beginning chan struct{}
	keys      map[string]keyUse
	deleted   deletedSpans
	spansRead []Span
	// What the function has written through the client.
	outsideWrites []Span
	openReads     int
	failed        *Error
	isDone        bool
	// What the client has read while this run had not asked for its snapshot.
	earlyReads  []Span
	logPosition int
	isLogOpen   bool
}

type writeKind uint8

const (
	noWrite writeKind = iota
	putWrite
	deleteWrite
	incrementWrite
)

// keyUse is what a transaction has done with a key. It combines all writes, because a Commit has one for each key.
type keyUse struct {
	write             writeKind
	isRead, isChecked bool
	value             []byte
	delta             int64
	ttlMs             uint64
}

// hidesStored tells that a read of the key needs no server.
func (u keyUse) hidesStored() bool { return u.write == putWrite || u.write == deleteWrite }

// applyTo returns what the transaction sees of a stored entry.
func (u keyUse) applyTo(stored Entry, keysOnly bool) (Entry, *Error) {
	own := Entry{Key: stored.Key, Found: true, TTL: milliseconds(u.ttlMs)}
	var failed *Error
	switch {
	case u.write == noWrite:
		return stored, nil
	case u.write == deleteWrite:
		return Entry{Key: stored.Key}, nil
	case u.write == incrementWrite && stored.Found:
		own.TTL = stored.TTL
	}
	if !keysOnly && u.write == putWrite {
		own.Value = bytes.Clone(u.value)
	} else if !keysOnly {
		own.Value, failed = addToValue(stored, u.delta)
	}
	return own, failed
}

// addToValue follows the rules of the servers.
func addToValue(stored Entry, delta int64) ([]byte, *Error) {
	number, err := strconv.ParseInt(string(stored.Value), 10, 64)
	if stored.Found && (err != nil || strconv.FormatInt(number, 10) != string(stored.Value)) {
		return nil, refusal(ErrNotANumber, "the value of %q is not a 64-bit integer in decimal", stored.Key)
	}
	sum, failed := add(stored.Key, number, delta)
	return strconv.AppendInt(nil, sum, 10), failed
}

func add(key string, number, delta int64) (int64, *Error) {
	if sum := number + delta; (sum > number) == (delta > 0) {
		return sum, nil
	}
	return 0, refusal(ErrOverflow, "the sum for %q does not fit into 64 bits", key)
}

// Get reads a key.
func (tx *Tx) Get(ctx context.Context, key string) (Entry, error) {
	var use keyUse
	if err := tx.startRead(func() { use = tx.markRead(key) }); err != nil {
		return Entry{}, err
	}
	entry, failed := Entry{Key: key}, checkEntry(key, nil)
	if failed == nil && !use.hidesStored() {
		var result *wire.PipelineResult
		result, failed = tx.execute(ctx, getOperation(key, nil))
		entry = toEntry(key, result.GetGet())
	}
	if failed == nil {
		entry, failed = use.applyTo(entry, false)
	}
	if err := tx.endRead(failed); err != nil {
		return Entry{}, err
	}
	return entry, nil
}

// GetMany reads up to 10,000 keys with one call, and returns their entries in the same order.
func (tx *Tx) GetMany(ctx context.Context, keys ...string) ([]Entry, error) {
	uses, wanted := make([]keyUse, len(keys)), make([]string, 0, len(keys))
	err := tx.startRead(func() {
		for i, key := range keys {
			if uses[i] = tx.markRead(key); !uses[i].hidesStored() {
				wanted = append(wanted, key)
			}
		}
	})
	if err != nil {
		return nil, err
	}
	stored, failed := readKeys(wanted, nil, func(read *wire.PipelineOperation) (*wire.PipelineResult, *Error) {
		return tx.execute(ctx, read)
	})
	entries := make([]Entry, len(keys))
	for i := 0; i < len(keys) && failed == nil; i++ {
		entry := Entry{Key: keys[i]}
		if !uses[i].hidesStored() {
			entry, stored = stored[0], stored[1:]
		}
		entries[i], failed = uses[i].applyTo(entry, false)
	}
	if err := tx.endRead(failed); err != nil {
		return nil, err
	}
	return entries, nil
}

// Range is like [Client.Range], and includes the writes that the transaction has made before the loop. The commit
// checks the part of the span that the loop has seen, including the absence of other keys there.
//
// It takes [Limit], [Reverse], [KeysOnly] and [AfterKey].
func (tx *Tx) Range(ctx context.Context, span Span, options ...Option) iter.Seq2[Entry, error] {
	o, refused := parseOptions(options, forRanges)
	return func(yield func(Entry, error) bool) {
		m := merge{tx: tx, options: o, span: o.rest(span), read: -1, yield: yield}
		if err := tx.startRead(m.collect); err != nil {
			yield(Entry{}, err)
			return
		}
		failed := refused
		if failed == nil {
			failed = m.run(ctx, span)
		}
		if err := tx.endRead(failed); err != nil && !m.isStopped {
			yield(Entry{}, err)
		}
	}
}

// merge joins the stored entries of a span with the transaction's own writes.
type merge struct {
	tx      *Tx
	options options
	span    Span
	yield   func(Entry, error) bool
	// In the order of the read.
	own []ownWrite
	// The parts of the span that the transaction has not deleted, in the same order.
	parts []Span
	// The position of this read in `spansRead`, or -1.
	read, count int
	isStopped   bool
	failed      *Error
}

type ownWrite struct {
	key string
	use keyUse
}

func (m *merge) order(a, b string) int {
	if m.options.has(withReverse) {
		return cmp.Compare(b, a)
	}
	return cmp.Compare(a, b)
}

func (m *merge) collect() {
	for key, use := range m.tx.keys {
		if use.write != noWrite && m.span.contains(key) {
			m.own = append(m.own, ownWrite{key, use})
		}
	}
	slices.SortFunc(m.own, func(a, b ownWrite) int { return m.order(a.key, b.key) })
	if m.parts = m.tx.deleted.remainingParts(m.span); m.options.has(withReverse) {
		slices.Reverse(m.parts)
	}
}

func (m *merge) run(ctx context.Context, whole Span) *Error {
	s := scan{client: m.tx.client, options: m.options, tx: m.tx}
	if s.options.has(withLimit) {
		if s.options.limit == 0 {
			return nil
		}
		// Each own write can hide one stored entry.
		s.options.limit = max(s.options.limit, s.options.limit+len(m.own))
	}
	if m.span.isEmpty() {
		// The scan tells wrong bounds from a read that is past its end.
		m.parts = []Span{whole}
	}
	goesOn := true
	take := func(stored Entry) bool {
		for goesOn && len(m.own) > 0 && m.order(m.own[0].key, stored.Key) < 0 {
			goesOn = m.emit(Entry{Key: m.own[0].key})
		}
		goesOn = goesOn && m.emit(stored)
		return goesOn
	}
	var failed *Error
	for i := 0; i < len(m.parts) && failed == nil && goesOn; i++ {
		failed = s.run(ctx, m.parts[i], take)
	}
	for failed == nil && goesOn && len(m.own) > 0 {
		goesOn = m.emit(Entry{Key: m.own[0].key})
	}
	if failed == nil && goesOn && !m.span.isEmpty() {
		m.markRead(m.span)
	}
	return cmp.Or(failed, m.failed)
}

// emit takes the next key of the read, and returns false if it was the last one.
func (m *merge) emit(entry Entry) bool {
	if len(m.own) > 0 && m.own[0].key == entry.Key {
		entry, m.failed = m.own[0].use.applyTo(entry, m.options.has(withKeysOnly))
		if m.own = m.own[1:]; m.failed != nil || !entry.Found {
			return m.failed == nil
		}
	}
	if m.options.has(withReverse) {
		m.markRead(Span{entry.Key, m.span.End})
	} else {
		m.markRead(Span{m.span.Start, entry.Key + "\x00"})
	}
	m.count++
	m.isStopped = !m.yield(entry, nil)
	return !m.isStopped && m.count != m.options.limit
}

func (m *merge) markRead(span Span) {
	m.tx.mu.Lock()
	defer m.tx.mu.Unlock()
	if m.read < 0 {
		m.read, m.tx.spansRead = len(m.tx.spansRead), append(m.tx.spansRead, span)
	}
	m.tx.spansRead[m.read] = span
}

// Put writes a key when the transaction commits. It takes [TTL], and copies the value.
func (tx *Tx) Put(key string, value []byte, options ...Option) error {
	o, failed := parseOptions(options, withTTL)
	return tx.change(key, cmp.Or(failed, checkEntry(key, value)), func(use keyUse) (keyUse, *Error) {
		use.write, use.value, use.ttlMs = putWrite, bytes.Clone(value), o.durationMs()
		return use, nil
	})
}

// Delete deletes a key when the transaction commits.
func (tx *Tx) Delete(key string) error {
	return tx.change(key, checkEntry(key, nil), func(use keyUse) (keyUse, *Error) {
		use.write, use.value, use.ttlMs = deleteWrite, nil, 0
		return use, nil
	})
}

// Increment adds to the number that a key has at the commit, by the rules of [Client.Increment]. Concurrent writes of
// the key are no conflict, unless the transaction also reads or checks it.
func (tx *Tx) Increment(key string, delta int64, options ...Option) error {
	o, failed := parseOptions(options, withTTL)
	return tx.change(key, cmp.Or(failed, checkEntry(key, nil)), func(use keyUse) (_ keyUse, failed *Error) {
		if use.write == noWrite || use.write == deleteWrite {
			use.ttlMs = o.durationMs()
		}
		if use.hidesStored() {
			use.value, failed = addToValue(Entry{Key: key, Found: use.write == putWrite, Value: use.value}, delta)
			use.write = putWrite
		} else {
			use.write = incrementWrite
			use.delta, failed = add(key, use.delta, delta)
		}
		return use, failed
	})
}

// Check makes a concurrent write of the key a conflict. Serializable transactions do this for all their reads.
func (tx *Tx) Check(key string) error {
	return tx.change(key, checkEntry(key, nil), func(use keyUse) (keyUse, *Error) {
		use.isChecked = true
		return use, nil
	})
}

func errTxDone() *Error {
	return refusal(ErrTxDone, "the transaction has ended; use it only until its function returns")
}

func (tx *Tx) change(key string, failed *Error, change func(keyUse) (keyUse, *Error)) error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.isDone {
		return errTxDone()
	}
	if failed == nil {
		var use keyUse
		if use, failed = change(tx.useOf(key)); failed == nil {
			tx.keys[key] = use
			return nil
		}
	}
	tx.failed = cmp.Or(tx.failed, failed)
	return failed
}

// startRead calls `prepare` under the mutex. Unless it fails, endRead must follow.
func (tx *Tx) startRead(prepare func()) error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.isDone {
		return errTxDone()
	}
	tx.openReads++
	prepare()
	return nil
}

func (tx *Tx) endRead(failed *Error) error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.openReads--; failed == nil {
		return nil
	}
	tx.failed = cmp.Or(tx.failed, failed)
	return failed
}

// markRead needs the mutex.
func (tx *Tx) markRead(key string) keyUse {
	use := tx.useOf(key)
	if !use.hidesStored() {
		use.isRead = true
		tx.keys[key] = use
	}
	return use
}

// execute runs a read. The first one also begins the transaction, and concurrent ones wait for its token.
func (tx *Tx) execute(ctx context.Context, read *wire.PipelineOperation) (*wire.PipelineResult, *Error) {
	c := tx.client
	tx.mu.Lock()
	for tx.beginning != nil {
		beginning := tx.beginning
		tx.mu.Unlock()
		select {
		case <-beginning:
		case <-ctx.Done():
			return nil, ended(ctx.Err(), nil)
		}
		tx.mu.Lock()
	}
	if begun := tx.begun; begun != nil {
		tx.mu.Unlock()
		if read.Operation == nil {
			return &wire.PipelineResult{Begun: begun}, nil
		}
		enter(read, begun)
		return c.execute(ctx, c.budget(ctx), read)
	}
	tx.beginning, read.Begin = make(chan struct{}), tx.request
	tx.closeLog()
	tx.mu.Unlock()
	// As a call of the function, it would wait for its own result.
	result, failed := c.execute(context.WithValue(ctx, enclosingKey{c}, tx.outer), c.budget(ctx), read)
	tx.mu.Lock()
	defer tx.mu.Unlock()
	close(tx.beginning)
	if tx.begun, tx.beginning = result.GetBegun(), nil; tx.begun == nil && failed == nil {
		failed = refusal(nil, "the gateway did not begin the transaction")
	}
	// After a failure, a later call takes the snapshot.
	tx.openLog()
	return result, failed
}

// begin returns the transaction, and begins it if no read has.
func (tx *Tx) begin(ctx context.Context) (*wire.BeginResponse, *Error) {
	result, failed := tx.execute(ctx, new(wire.PipelineOperation))
	return result.GetBegun(), failed
}
