package rangedb

// Watches, which continue on a new stream when theirs breaks. Invariant: every change is returned once, in the order of
// versions, and only after all changes of its transaction have arrived.

import (
	"context"
	"iter"
	"slices"
	"sync/atomic"
	"time"

	"rangedb/internal/wire"
)

// ChangeKind tells what has happened to a key.
type ChangeKind string

const (
	// ChangePut means that the key was written, or its time to live was renewed.
	ChangePut ChangeKind = "put"
	// ChangeDelete means that the key was deleted, even if it did not exist.
	ChangeDelete ChangeKind = "delete"
	// ChangeExpire means that the key has expired or was evicted.
	ChangeExpire ChangeKind = "expire"
	// ChangeDeleteRange means that all keys from Key to End were deleted. They get no changes of their own.
	ChangeDeleteRange ChangeKind = "delete_range"
)

// By their numbers in the proto.
var changeKinds = []ChangeKind{"", ChangePut, ChangeDelete, ChangeExpire, ChangeDeleteRange}

// Change is a change of a key. Changes that were committed together have the same version.
type Change struct {
	Kind ChangeKind
	Key  string
	// End is exclusive, and unbounded if it is empty. Only for ChangeDeleteRange.
	End string
	// Value and TTL are those of a put.
	Value   []byte
	TTL     time.Duration
	Version uint64
	// Previous is the entry before the change, with the option [Previous].
	Previous Entry
}

// AfterVersion lets a watch begin with the changes above a version. 0 is the present.
func AfterVersion(version uint64) Option {
	return Option{withAfterVersion, "AfterVersion", func(o options) options { o.version = version; return o }}
}

// Previous adds to each change the entry that it has replaced.
func Previous() Option { return Option{kind: withPrevious, name: "Previous"} }

// Kinds selects some kinds of changes.
func Kinds(kinds ...ChangeKind) Option {
	return Option{withKinds, "Kinds", func(o options) options { o.kinds = kinds; return o }}
}

// Watch is the changes of a span. One goroutine at a time may read them, and any may call Version and Close.
type Watch struct {
	client *Client
	ctx    context.Context
	cancel context.CancelCauseFunc
	// AfterVersion is the version up to which all changes have arrived.
	request *wire.WatchRequest
	stream  *responses
	// The changes that were not returned yet. The last ones may be those of an incomplete transaction.
	changes   []*wire.Change
	returned  atomic.Uint64
	isReading atomic.Bool
}

// Watch begins to watch a span, and has every change that is committed after it returns. The watch lasts until the
// context ends or it is closed. After a failure it goes on at any gateway, without a lost or repeated change.
//
// It takes [AfterVersion], [Previous], [KeysOnly] and [Kinds]. If the changes after that version are no longer kept, the
// error is [ErrVersionTooOld].
func (c *Client) Watch(ctx context.Context, span Span, options ...Option) (*Watch, error) {
	o, failed := parseOptions(options, withAfterVersion|withPrevious|withKeysOnly|withKinds)
	if failed != nil {
		return nil, failed
	}
	w := &Watch{client: c, request: &wire.WatchRequest{
		Start: []byte(span.Start), End: []byte(span.End),
		AfterVersion: o.version, PreviousValues: o.has(withPrevious), KeysOnly: o.has(withKeysOnly),
	}}
	for _, kind := range o.kinds {
		number := slices.Index(changeKinds, kind)
		if number <= 0 {
			return nil, invalid("kinds", "%q is not a kind of change", kind)
		}
		w.request.Kinds = append(w.request.Kinds, wire.ChangeKind(number))
	}
	w.returned.Store(o.version)
	w.ctx, w.cancel = context.WithCancelCause(ctx)
	if failed := w.open(); failed != nil {
		w.Close()
		return nil, failed
	}
	return w, nil
}

// Changes iterates over the changes, and waits for further ones. Another loop goes on where the last one has stopped.
// An error is the last element, also that of the context. After Close the loop ends without one.
func (w *Watch) Changes() iter.Seq2[Change, error] {
	return func(yield func(Change, error) bool) {
		if !w.isReading.CompareAndSwap(false, true) {
			yield(Change{}, invalid("watch", "another loop is reading from this watch; give each its own"))
			return
		}
		defer w.isReading.Store(false)
		for {
			change, failed := w.next()
			if failed != nil {
				if context.Cause(w.ctx) != ErrClosed {
					yield(Change{}, failed)
				}
				return
			}
			if !yield(change, nil) {
				return
			}
		}
	}
}

// Version is the version up to which all changes were returned. With [AfterVersion], another watch goes on from there.
func (w *Watch) Version() uint64 { return w.returned.Load() }

// Close ends the watch.
func (w *Watch) Close() { w.cancel(ErrClosed) }

func (w *Watch) hasCompleteChange() bool {
	return len(w.changes) > 0 && w.changes[0].Version <= w.request.AfterVersion
}

func (w *Watch) next() (Change, *Error) {
	for {
		if failed := w.client.interruption(w.ctx, nil); failed != nil {
			return Change{}, failed
		}
		if w.hasCompleteChange() {
			break
		}
		if failed := w.receive(); failed != nil {
			return Change{}, failed
		}
	}
	it := w.changes[0]
	if int(it.Kind) >= len(changeKinds) {
		return Change{}, refusal(ErrNotSupported, "this client does not know changes of the kind %d", it.Kind)
	}
	if w.changes = w.changes[1:]; !w.hasCompleteChange() {
		w.returned.Store(w.request.AfterVersion)
	} else if w.changes[0].Version > it.Version {
		w.returned.Store(it.Version)
	}
	key := string(it.Key)
	previous := Entry{Key: key, Found: it.Previous != nil, Value: it.Previous.GetValue(), Version: it.Previous.GetVersion()}
	return Change{changeKinds[it.Kind], key, string(it.End), it.Value, milliseconds(it.TtlMs), it.Version, previous}, nil
}

// receive waits for a response, or makes one try to open another stream. It fails only for good.
func (w *Watch) receive() *Error {
	if w.stream == nil {
		pauses := backoff{200 * time.Millisecond, 200 * time.Millisecond}
		w.client.sleep(w.ctx, pauses.next(0))
		if failed := w.open(); failed != nil && !isTransient(failed) {
			return failed
		}
		return nil
	}
	var response wire.WatchResponse
	ok, failed := w.stream.next(&response, 0)
	if ok {
		w.accept(&response)
		return nil
	}
	if w.ctx.Err() == nil && (failed == nil || !failed.final) {
		w.client.leave(w.stream.gateway)
	}
	if w.stream = nil; failed.endsStream() {
		return failed
	}
	return nil
}

// withoutDeadline hides a deadline from the gateway, whose end of the stream would look like a failure.
type withoutDeadline struct{ context.Context }

func (withoutDeadline) Deadline() (time.Time, bool) { return time.Time{}, false }

// open begins a stream after the last complete version. No change is ready then.
func (w *Watch) open() *Error {
	c := w.client
	w.changes = nil
	return c.retry(w.ctx, c.budget(w.ctx).atMost(c.timeout), func(a attempt) *Error {
		var first wire.WatchResponse
		// With this metadata, a gateway ends the stream when it is cut off from the cluster.
		stream, ok, failed := a.stream(withoutDeadline{w.ctx}, keyValue+"Watch", w.request, &first, "rangedb-require-placement", "true")
		if ok {
			w.stream = stream
			w.accept(&first)
		} else if failed == nil {
			failed = lost("the gateway ended the watch without a response")
		}
		return failed
	})
}

func (w *Watch) accept(response *wire.WatchResponse) {
	w.changes = append(w.changes, response.Changes...)
	reached := response.Version
	if reached == 0 && len(w.changes) > 0 {
		// The next response continues the last transaction. Earlier ones are complete.
		reached = w.changes[len(w.changes)-1].Version - 1
	}
	if w.request.AfterVersion = max(w.request.AfterVersion, reached); !w.hasCompleteChange() {
		w.returned.Store(w.request.AfterVersion)
	}
}
