package rangedb

// The protocol of locks, which all clients share (docs/internals/locks.md).
//
// Invariants: only an acquisition writes the token key, so its version is the fencing token; every guarded transaction
// has that key among its reads; a lock that has ended stays so.

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"sync"
	"time"

	"rangedb/internal/wire"
)

const (
	lockTTLDefault, lockTTLMin = 10 * time.Second, time.Second
	leaseSuffix, tokenSuffix   = "/.lock/lease", "/.lock/token"
	renewalPause               = 100 * time.Millisecond
	// The acquisitions in a row that may each take longer than the lease lives.
	lateAcquisitionsMax = 3
)

// Holder describes the holder of a lock to others. It is the value of the key NAME/.lock/lease.
func Holder(value string) Option {
	return Option{withHolder, "Holder", func(o options) options { o.text = value; return o }}
}

// Lock is one acquisition of a lock, which the client renews until it is released. It is safe for concurrent use.
//
// A holder that is paused for its time to live loses the lock, and may notice that too late. So write through the lock:
// the cluster applies its writes only if no other holder has acquired it since, and they fail with [ErrLockLost] otherwise.
type Lock struct {
	client     *Client
	name       string
	ttl        time.Duration
	holder, id []byte
	token      uint64
	// An attempt to acquire it has failed or was late, and may have left a lease.
	mayExist bool
	// Only the renewals use it after the acquisition.
	leaseVersion uint64
	// Ends when the lock is lost or released.
	life context.Context
	end  context.CancelFunc

	mu sync.Mutex
	// Counted from before a request was sent: the lease key lives at least this long.
	validUntil time.Time
	isGivenUp  bool
	isReleased bool
}

// Lock waits until it holds the lock with this name. The context limits only the wait; if its deadline passes while
// another holder has the lock, the error is [ErrLocked]. Always release the lock. It is not re-entrant.
//
// It takes [Holder], and [TTL]: the time for which a dead holder keeps the lock, 10 seconds by default and at least one.
func (c *Client) Lock(ctx context.Context, name string, options ...Option) (*Lock, error) {
	l, failed := c.newLock(name, options)
	if failed != nil {
		return nil, failed
	}
	line := newLine(c, name+leaseSuffix)
	pauses := backoff{200 * time.Millisecond, 800 * time.Millisecond}
	var last *Error
	for yieldsTo := line.yieldsTo(); ; yieldsTo = nil {
		failedAt, failed := l.acquire(ctx, yieldsTo, line.removals())
		if failed == nil && failedAt == 0 {
			return l, nil
		}
		if failed == nil {
			// A waiter that cannot use the line polls. An error that concerns the lock itself fails the next attempt.
			if last = l.errLocked(); !line.wait(ctx, failedAt) {
				c.sleep(ctx, pauses.next(0))
			}
		} else if isTransient(failed) {
			last = cmp.Or(last, failed)
			c.sleep(ctx, pauses.next(failed.RetryAfter))
			failed = nil
		}
		if failed = cmp.Or(c.interruption(ctx, last), failed); failed != nil {
			l.abandon(ctx)
			line.leave(ctx)
			return nil, failed
		}
	}
}

// TryLock is like [Client.Lock], but fails at once with [ErrLocked] if another holder has the lock.
func (c *Client) TryLock(ctx context.Context, name string, options ...Option) (*Lock, error) {
	l, failed := c.newLock(name, options)
	if failed != nil {
		return nil, failed
	}
	if failedAt, failed := l.acquire(ctx, nil, nil); failed != nil || failedAt != 0 {
		l.abandon(ctx)
		return nil, cmp.Or(failed, l.errLocked())
	}
	return l, nil
}

func (c *Client) newLock(name string, options []Option) (*Lock, *Error) {
	o, failed := parseOptions(options, withTTL|withHolder)
	ttl, longest := cmp.Or(o.duration, lockTTLDefault), keyBytesMax-len(leaseSuffix)
	switch {
	case failed != nil:
		return nil, failed
	case ttl < lockTTLMin:
		return nil, invalid("ttl", "the time to live is %v; that of a lock is at least %v", ttl, lockTTLMin)
	case name == "" || len(name) > longest:
		return nil, invalid("name", "the name has %d bytes; a name has 1 to %d bytes", len(name), longest)
	}
	id := make([]byte, 16)
	rand.Read(id)
	return &Lock{client: c, name: name, ttl: ttl.Truncate(time.Millisecond), holder: []byte(o.text), id: hex.AppendEncode(nil, id)}, nil
}

func (l *Lock) errLocked() *Error {
	return refusal(ErrLocked, "another holder has the lock %q", l.name)
}

func (l *Lock) errLost() *Error { return refusal(ErrLockLost, "the lock %q is no longer held", l.name) }

// Token is the fencing token. It is greater than that of every earlier holder, so other systems can refuse those.
func (l *Lock) Token() uint64 { return l.token }

// Held is false, for good, once the lock is released or may have expired.
func (l *Lock) Held() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !time.Now().Before(l.validUntil) {
		l.end()
	}
	return l.life.Err() == nil
}

// Done is closed when the lock is lost or released.
func (l *Lock) Done() <-chan struct{} { return l.life.Done() }

// Transact is a guarded [Client.Transact]. It is always serializable.
func (l *Lock) Transact(ctx context.Context, run func(ctx context.Context, tx *Tx) error) (uint64, error) {
	return l.client.Transact(ctx, func(ctx context.Context, tx *Tx) error {
		if !l.Held() {
			return l.errLost()
		}
		token, err := tx.Get(ctx, l.name+tokenSuffix)
		if err != nil {
			return err
		}
		if token.Version != l.token {
			l.end()
			return l.errLost()
		}
		return run(ctx, tx)
	})
}

// Batch is a guarded [Client.Batch].
func (l *Lock) Batch(ctx context.Context, writes []Write, conditions ...Condition) (uint64, error) {
	return l.Transact(ctx, batch(writes, conditions))
}

// Put is a guarded [Client.Put]. It takes [TTL].
func (l *Lock) Put(ctx context.Context, key string, value []byte, options ...Option) (uint64, error) {
	return l.Batch(ctx, []Write{Put(key, value, options...)})
}

// Delete is a guarded [Client.Delete].
func (l *Lock) Delete(ctx context.Context, key string) (uint64, error) {
	return l.Batch(ctx, []Write{Delete(key)})
}

// Release lets another caller have the lock. It tries briefly even if the context has ended, so it can be deferred. If it
// fails, the lock expires. A second release does nothing.
//
// The error is [ErrLockLost] if the lock was lost before: the protected work may have overlapped with another holder's.
func (l *Lock) Release(ctx context.Context) error {
	c, wasLost := l.client, !l.Held()
	l.mu.Lock()
	isFirst, isReleased := !l.isGivenUp, l.isReleased
	l.isGivenUp = true
	l.mu.Unlock()
	if l.end(); isReleased {
		return nil
	}
	if ctx.Err() != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), cleanUpTimeout)
		defer cancel()
	}
	request := l.removal(&wire.KeyCondition{Predicate: &wire.KeyCondition_VersionIs{VersionIs: l.token}})
	failed := c.retry(ctx, c.budget(ctx).atMost(c.timeout), func(a attempt) *Error {
		var response wire.ConditionalResponse
		failed := a.invoke(ctx, keyValue+"Conditional", &response, request)
		// The keys may be missing because an attempt whose response was lost has deleted them.
		wasLost = wasLost || (failed == nil && !response.Succeeded && !a.isRepeated)
		return failed
	})
	l.mu.Lock()
	defer l.mu.Unlock()
	l.isReleased = l.isReleased || failed == nil
	switch {
	case isFirst && wasLost && c.life.Err() == nil:
		return l.errLost()
	case failed != nil:
		return failed
	}
	return nil
}

// abandon spares others the wait for a lease that a caller who gives up may have written.
func (l *Lock) abandon(ctx context.Context) {
	if l.mayExist {
		isOwn := &wire.KeyCondition{Predicate: &wire.KeyCondition_ValueIs{ValueIs: l.id}}
		l.client.cleanUp(ctx, keyValue+"Conditional", l.removal(isOwn), &wire.ConditionalResponse{})
	}
}

// removal deletes both keys if the token key meets the condition.
func (l *Lock) removal(isOwn *wire.KeyCondition) *wire.ConditionalRequest {
	isOwn.Key = []byte(l.name + tokenSuffix)
	return &wire.ConditionalRequest{
		Conditions: []*wire.KeyCondition{isOwn},
		Then:       conditionalWrites(deletion(l.name+leaseSuffix), deletion(l.name+tokenSuffix)),
	}
}

func conditionalWrites(writes ...*wire.TransactionWrite) (operations []*wire.ConditionalOperation) {
	for _, write := range writes {
		operations = append(operations, &wire.ConditionalOperation{Operation: &wire.ConditionalOperation_Write{Write: write}})
	}
	return operations
}

func putting(key string, value []byte, ttl time.Duration) *wire.TransactionWrite {
	return &wire.TransactionWrite{Key: []byte(key), WriteOp: &wire.TransactionWrite_Put{Put: value}, TtlMs: uint64(ttl.Milliseconds())}
}

// acquire makes one attempt. It returns 0 if the lock is held now, or else the version at which the lease or a key of
// `yieldsTo` existed.
func (l *Lock) acquire(ctx context.Context, yieldsTo []string, removals []*wire.TransactionWrite) (uint64, *Error) {
	c, lease, token := l.client, l.name+leaseSuffix, l.name+tokenSuffix
	request := &wire.ConditionalRequest{
		Then:      conditionalWrites(append(removals, putting(lease, l.holder, l.ttl), putting(token, l.id, 0))...),
		Otherwise: []*wire.ConditionalOperation{{Operation: &wire.ConditionalOperation_Get{Get: []byte(token)}}},
	}
	for _, key := range append([]string{lease}, yieldsTo...) {
		absent := &wire.KeyCondition_Absent_{Absent: &wire.KeyCondition_Absent{}}
		request.Conditions = append(request.Conditions, &wire.KeyCondition{Key: []byte(key), Predicate: absent})
	}
	for range lateAcquisitionsMax {
		var response wire.ConditionalResponse
		sent, expiresIn := time.Now(), l.ttl
		if failed := c.call(ctx, c.budget(ctx).atMost(c.timeout), keyValue+"Conditional", request, &response); failed != nil {
			l.mayExist = l.mayExist || failed.maybeApplied
			return 0, failed
		}
		if l.token, l.leaseVersion = response.Version, response.Version; !response.Succeeded {
			current, holder := response.Current[0], response.Values[0]
			if !current.Found || string(holder.Value) != string(l.id) {
				return response.Version, nil
			}
			// An earlier attempt was applied, and its response was lost.
			l.token, l.leaseVersion, expiresIn = holder.Version, current.Version, cmp.Or(milliseconds(current.TtlMs), l.ttl)
		}
		if l.validUntil = sent.Add(expiresIn - l.clockMargin()); time.Now().Before(l.validUntil) {
			l.life, l.end = context.WithCancel(c.life)
			go l.keepRenewed(l.validUntil)
			return 0, nil
		}
		// The lease may have been written just before the late response.
		l.mayExist = true
	}
	return 0, refusal(ErrUnavailable, "acquiring the lock takes longer than its time to live")
}

// clockMargin is how much earlier a lock counts as lost, because the cluster's clocks may be off.
func (l *Lock) clockMargin() time.Duration { return l.ttl / 10 }

// keepRenewed renews the lease when a third of its life has passed.
func (l *Lock) keepRenewed(validUntil time.Time) {
	defer l.end()
	for pause := time.Duration(0); ; {
		l.client.sleep(l.life, max(time.Until(validUntil)+l.clockMargin()-l.ttl*2/3, min(pause, time.Until(validUntil))))
		if !l.Held() {
			return
		}
		sent := time.Now()
		if pause = renewalPause; l.renew(validUntil) && l.Held() {
			pause, validUntil = 0, sent.Add(l.ttl-l.clockMargin())
			l.mu.Lock()
			l.validUntil = validUntil
			l.mu.Unlock()
		}
	}
}

// renew makes plain calls, which wait for no other one.
func (l *Lock) renew(validUntil time.Time) bool {
	c, lease := l.client, []byte(l.name+leaseSuffix)
	ctx, cancel := context.WithDeadline(l.life, validUntil)
	defer cancel()
	limit := min(renewalTimeout(l.ttl), c.timeout)
	unchanged := &wire.Condition{Predicate: &wire.Condition_VersionIs{VersionIs: l.leaseVersion}}
	var renewed wire.PutResponse
	request := &wire.PutRequest{Key: lease, KeepValue: true, Condition: unchanged, TtlMs: uint64(l.ttl.Milliseconds())}
	failed := c.call(ctx, c.budget(ctx).atMost(limit), keyValue+"Put", request, &renewed)
	if failed == nil {
		l.leaseVersion = renewed.Version
		return true
	}
	// An earlier renewal whose response was lost may have changed the version.
	var read wire.BatchGetResponse
	both := &wire.BatchGetRequest{Keys: [][]byte{lease, []byte(l.name + tokenSuffix)}}
	if errors.Is(failed, ErrConditionFailed) && c.call(ctx, c.budget(ctx).atMost(limit), keyValue+"BatchGet", both, &read) == nil {
		if l.leaseVersion = read.Values[0].Version; !read.Values[0].Found || read.Values[1].Version != l.token {
			l.end()
		}
	}
	return false
}
