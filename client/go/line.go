package rangedb

// The line of the callers that wait for a lock (docs/internals/locks.md#the-queue-of-waiters).
//
// Each waiter writes a key, its place, and tries only when the lock is free and no place is ahead, or those ahead have
// missed their turn. Invariant: the line decides only when a caller tries, so exclusion does not depend on it.

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"rangedb/internal/wire"
)

const (
	// For each waiter ahead to take a free lock, for all of them, and for the distance of the first.
	grace, graceMax, allowanceMax = 250 * time.Millisecond, 2 * time.Second, 3200 * time.Millisecond
	placesReadMax                 = 1000
	// Only removes leftovers: no waiter waits for the expiry of a place.
	placeTTL = 2 * time.Minute
	// A waiter begins another wait after this time, which renews its place.
	waitMax = time.Minute
	// A watch reports an expiry up to a second late, so a lease counts as gone this long after its time.
	expiryMargin = 30 * time.Millisecond
)

// line is one caller's part in the line.
type line struct {
	client *Client
	// While the key `next` exists, newcomers join the line although the lock is free.
	lease, places, next string
	// Empty before the first wait.
	place string
	// The places that have missed their turn.
	overtaken []string
}

func newLine(c *Client, lease string) *line {
	return &line{client: c, lease: lease, places: lease + "/line/", next: lease + "/next"}
}

func (l *line) placeAt(version uint64) string { return fmt.Sprintf("%s%020d", l.places, version) }

func (l *line) isUsable() bool { return len(l.placeAt(0)) <= keyBytesMax }

// yieldsTo returns the keys that fail the first attempt.
func (l *line) yieldsTo() []string {
	if !l.isUsable() {
		return nil
	}
	return []string{l.next}
}

// removals returns what the caller's acquisition deletes.
func (l *line) removals() []*wire.TransactionWrite {
	if l.place == "" {
		return nil
	}
	return deletions(append([]string{l.place, l.next}, l.overtaken...))
}

func deletions(keys []string) (writes []*wire.TransactionWrite) {
	for _, key := range keys {
		writes = append(writes, deletion(key))
	}
	return writes
}

// leave deletes the place. After a failure it is overtaken.
func (l *line) leave(ctx context.Context) {
	if l.place != "" {
		l.client.cleanUp(ctx, keyValue+"Batch", &wire.BatchRequest{Writes: deletions([]string{l.place, l.next})}, &wire.BatchResponse{})
	}
}

// wait returns when another attempt is due, or false if the line cannot be used. `failedAt` is the version of the last one.
func (l *line) wait(ctx context.Context, failedAt uint64) bool {
	if !l.isUsable() {
		return false
	}
	c := l.client
	ctx, cancel := context.WithTimeout(ctx, waitMax)
	defer cancel()
	// A caller that has waited in vain keeps its place, deletes the overtaken ones, and makes newcomers yield.
	writes := deletions(l.overtaken)
	if l.overtaken = nil; l.place == "" {
		l.place = l.placeAt(failedAt)
	} else {
		writes = append(writes, putting(l.next, nil, placeTTL))
	}
	request := &wire.BatchRequest{Writes: append(writes, putting(l.place, nil, placeTTL))}
	if c.call(ctx, c.budget(ctx).atMost(c.timeout), keyValue+"Batch", request, &wire.BatchResponse{}) != nil {
		return false
	}
	v, span := view{line: l, ahead: map[string]bool{}, freeAt: time.Now()}, Span{l.lease, l.place}
	var version uint64
	for entry, err := range c.Range(ctx, span, Limit(placesReadMax), KeysOnly(), ReadVersion(&version)) {
		if err != nil {
			return false
		}
		v.apply(Change{Kind: ChangePut, Key: entry.Key, TTL: entry.TTL})
	}
	if v.turnAt = v.freeAt; v.left() > 0 && !v.follow(ctx, span, version) {
		return false
	}
	if v.left() <= 0 {
		l.overtaken = slices.Collect(maps.Keys(v.ahead))
	}
	return true
}

// view is a waiter's copy of the lease and of the places ahead of it.
type view struct {
	line  *line
	ahead map[string]bool
	// When the lease has ended, or will expire.
	freeAt time.Time
	// When the turn of the first waiter begins. Only a change of a place ends a turn, so that newcomers that keep the
	// lock busy cannot hide a dead waiter.
	turnAt time.Time
}

// follow applies changes until the attempt is due, or the context ends. It returns false if the watch fails.
func (v *view) follow(ctx context.Context, span Span, version uint64) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	due := time.AfterFunc(v.left(), cancel)
	defer due.Stop()
	watch, err := v.line.client.Watch(ctx, span, AfterVersion(version), KeysOnly())
	if err != nil {
		return ctx.Err() != nil
	}
	for change, err := range watch.Changes() {
		if err != nil || change.Kind == ChangeDeleteRange {
			return err == nil || ctx.Err() != nil
		}
		// The changes of an acquisition count together: it deletes a place and writes the lease.
		if v.apply(change); watch.Version() >= change.Version {
			due.Reset(v.left())
		}
	}
	return true
}

func (v *view) apply(change Change) {
	now := time.Now()
	switch {
	case change.Key == v.line.lease:
		if v.freeAt = now; change.Kind == ChangePut {
			v.freeAt = now.Add(cmp.Or(change.TTL, waitMax) + expiryMargin)
		}
		if v.turnAt.After(now) {
			v.turnAt = v.freeAt
		}
	case strings.HasPrefix(change.Key, v.line.places):
		if delete(v.ahead, change.Key); change.Kind == ChangePut {
			v.ahead[change.Key] = true
		}
		v.turnAt = now.Add(max(v.freeAt.Sub(now), 0))
	}
}

// left is the time until the caller may try.
func (v *view) left() time.Duration {
	if len(v.ahead) == 0 {
		return time.Until(v.turnAt)
	}
	// A distant waiter appends the milliseconds that it needs.
	_, named, _ := strings.Cut(slices.Min(slices.Collect(maps.Keys(v.ahead)))[len(v.line.places):], "+")
	allowanceMs, _ := strconv.ParseUint(named, 10, 32)
	return time.Until(v.turnAt) + min(grace*time.Duration(len(v.ahead)), graceMax) + min(milliseconds(allowanceMs), allowanceMax)
}
