package rangedb

// Only this file divides the time of a call: a gateway that hangs must leave time for another one.

import (
	"context"
	"math"
	"math/rand/v2"
	"time"
)

const (
	timeoutDefault = 10 * time.Second
	// Without a deadline, no run of a transaction begins after this time.
	runsDefault     = 30 * time.Second
	attemptShortest = 500 * time.Millisecond
	// Without a deadline, the query for the outcome of a write has at least this time.
	outcomeShortest = 800 * time.Millisecond
	// For a step that releases something after its context has ended. What it fails to release expires.
	cleanUpTimeout = 500 * time.Millisecond
	// The gateway gets less time for a shared operation than its caller, so that its error arrives in time.
	marginMax = 100 * time.Millisecond
	// Without a deadline, a commit gets a second more for each so many bytes.
	bytesPerSecond = 2 << 20
	// A larger write takes long on a narrow link, so its attempts get more of the time.
	smallBytesMax = 64 << 10
	retryAfterMax = 5 * time.Second
)

// budget is the time of a call.
type budget struct {
	began, end time.Time
	// The end is the deadline of the caller's context.
	isFixed bool
	// An interrupted attempt loses much work.
	isLong bool
}

// budget returns the time until the deadline of the context, or else the client's timeout.
func (c *Client) budget(ctx context.Context) budget {
	now := time.Now()
	if deadline, ok := ctx.Deadline(); ok {
		return budget{began: now, end: deadline, isFixed: true}
	}
	return budget{began: now, end: now.Add(c.timeout)}
}

// atMost is for a step of a call that may wait for long.
func (b budget) atMost(limit time.Duration) budget {
	if end := b.began.Add(limit); end.Before(b.end) {
		b.end, b.isFixed = end, false
	}
	return b
}

func (b budget) long() budget {
	b.isLong = true
	return b
}

// forWrite returns the time for the attempts of a write. The rest is for asking for its outcome.
func (b budget) forWrite(bytes int) budget {
	b.isLong = bytes > smallBytesMax
	if b.isFixed {
		b.end = b.lastAttempt()
	} else {
		b.end = b.end.Add(time.Duration(bytes) * time.Second / bytesPerSecond)
	}
	return b
}

// forOutcome returns the time that is left after the attempts of a write.
func (b budget) forOutcome() budget {
	b.began = time.Now()
	if shortest := b.began.Add(outcomeShortest); !b.isFixed && b.end.Before(shortest) {
		b.end = shortest
	}
	return b
}

// lastAttempt is when no further attempt starts: its answer would be late, and make a known outcome unknown.
func (b budget) lastAttempt() time.Time {
	return b.end.Add(-min(b.end.Sub(b.began)/5, attemptShortest))
}

// attemptEnd is the deadline of an attempt. With several gateways, a short one takes at most the client's timeout.
func (b budget) attemptEnd(now time.Time, gateways int, timeout time.Duration) time.Time {
	left := b.end.Sub(now)
	share := min(left/2, timeout)
	if b.isLong {
		share = left / 4 * 3
	}
	if gateways == 1 || left <= attemptShortest {
		return b.end
	}
	return now.Add(max(share, attemptShortest))
}

// preparationEnd limits the comparison of the gateways, after which the call must still be made.
func (b budget) preparationEnd(now time.Time, wanted time.Duration) time.Time {
	return now.Add(min(b.end.Sub(now)/2, wanted))
}

// operationMs is the timeout that the gateway gets for a shared operation.
func operationMs(left time.Duration) uint32 {
	return uint32(min(max((left-min(left/10, marginMax)).Milliseconds(), 1), math.MaxUint32))
}

// runsEnd is when a transaction no longer runs again.
func runsEnd(ctx context.Context) time.Time {
	if deadline, ok := ctx.Deadline(); ok {
		return deadline
	}
	return time.Now().Add(runsDefault)
}

// renewalTimeout leaves time for further renewals, but does not cut off every one at a slow gateway.
func renewalTimeout(ttl time.Duration) time.Duration { return max(ttl/3, 3*time.Second) }

// backoff has pauses that double.
type backoff struct{ pause, longest time.Duration }

// next returns a random pause, which is at least the one that a server has asked for.
func (b *backoff) next(asked time.Duration) time.Duration {
	pause := b.pause/2 + rand.N(b.pause/2)
	b.pause = min(b.pause*2, b.longest)
	if asked = min(asked, retryAfterMax); asked > 0 {
		return max(pause, asked+rand.N(asked/2+1))
	}
	return pause
}

// sleep ends early with the context or the client.
func (c *Client) sleep(ctx context.Context, pause time.Duration) {
	select {
	case <-time.After(pause):
	case <-ctx.Done():
	case <-c.life.Done():
	}
}
