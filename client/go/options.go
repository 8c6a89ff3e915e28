package rangedb

// The types that calls take and return, and their limits.

import (
	"strings"
	"time"

	"rangedb/internal/wire"
)

const (
	keyBytesMax   = 8 << 10
	valueBytesMax = 8 << 20
	durationMax   = 10 * 365 * 24 * time.Hour
)

// Entry is a key with its value.
type Entry struct {
	Key string
	// Found is false if the key does not exist. The following fields are zero then.
	Found bool
	Value []byte
	// Version is the commit timestamp of the value. It is 0 for a transaction's own write.
	Version uint64
	// TTL is the time until the key expires, or 0 if it does not.
	TTL time.Duration
}

// Span is the keys from Start (inclusive) to End (exclusive). An empty End is unbounded, so the zero value is all keys.
type Span struct{ Start, End string }

// Prefix returns the span of the keys that begin with the prefix.
func Prefix(prefix string) Span {
	end := []byte(prefix)
	for len(end) > 0 && end[len(end)-1] == 0xff {
		end = end[:len(end)-1]
	}
	if len(end) > 0 {
		end[len(end)-1]++
	}
	return Span{prefix, string(end)}
}

// Key returns the span of one key.
func Key(key string) Span { return Span{key, key + "\x00"} }

func (s Span) contains(key string) bool { return s.Start <= key && (s.End == "" || key < s.End) }

func (s Span) overlaps(other Span) bool { return s.contains(other.Start) || other.contains(s.Start) }

// after returns what a read has left after a key, which may lie outside the span.
func (s Span) after(key string, reverse bool) Span {
	if !reverse {
		s.Start = max(s.Start, key+"\x00")
	} else if s.End == "" || key < s.End {
		s.End = key
	}
	return s
}

func (s Span) isEmpty() bool { return !s.contains(s.Start) }

// isBounded tells that no bound is missing. Only a prefix of the bytes 0xff has no end.
func (s Span) isBounded() bool {
	return s.Start != "" && (s.End != "" || strings.Count(s.Start, "\xff") == len(s.Start))
}

// Option changes a call. Each call names the options that it takes, and refuses others with [ErrInvalidArgument].
type Option struct {
	kind  optionKind
	name  string
	apply func(options) options
}

type optionKind uint32

const (
	withAt optionKind = 1 << iota
	withMaxAge
	withFollower
	withTTL
	withIfAbsent
	withIfVersion
	withLimit
	withReverse
	withKeysOnly
	withAfterKey
	withReadVersion
	withAfterVersion
	withPrevious
	withKinds
	withIsolation
	withHolder
	withCursor
	withSummary

	forReads  = withAt | withMaxAge | withFollower
	forRanges = withLimit | withReverse | withKeysOnly | withAfterKey
)

type options struct {
	given optionKind
	// Of At, IfVersion or AfterVersion.
	version uint64
	// Of TTL or MaxAge.
	duration time.Duration
	// Of AfterKey, Holder or Cursor.
	text        string
	limit       int
	isolation   IsolationLevel
	kinds       []ChangeKind
	readVersion *uint64
	summary     *QuerySummary
}

func (o options) has(kind optionKind) bool { return o.given&kind != 0 }

// At reads the state at a version, as long as that is kept.
func At(version uint64) Option {
	return Option{withAt, "At", func(o options) options { o.version = version; return o }}
}

// MaxAge lets any replica answer, with a state that is at most so old and includes the writes of this client.
func MaxAge(age time.Duration) Option {
	return Option{withMaxAge, "MaxAge", func(o options) options { o.duration = age; return o }}
}

// Follower lets a follower serve a linearizable read.
func Follower() Option { return Option{kind: withFollower, name: "Follower"} }

// TTL lets a key expire so long after its write, or a lock after its last renewal.
func TTL(ttl time.Duration) Option {
	return Option{withTTL, "TTL", func(o options) options { o.duration = ttl; return o }}
}

// IfAbsent writes only if the key does not exist.
func IfAbsent() Option { return Option{kind: withIfAbsent, name: "IfAbsent"} }

// IfVersion writes only if the key has this version.
func IfVersion(version uint64) Option {
	return Option{withIfVersion, "IfVersion", func(o options) options { o.version = version; return o }}
}

// Limit reads at most so many entries.
func Limit(entries int) Option {
	return Option{withLimit, "Limit", func(o options) options { o.limit = entries; return o }}
}

// Reverse reads from the end of a span to its start.
func Reverse() Option { return Option{kind: withReverse, name: "Reverse"} }

// KeysOnly leaves out the values.
func KeysOnly() Option { return Option{kind: withKeysOnly, name: "KeysOnly"} }

// AfterKey reads only the keys that follow this one in the order of the read, such as the last key of a page. An empty
// key asks for the first page.
func AfterKey(key string) Option {
	return Option{withAfterKey, "AfterKey", func(o options) options { o.text = key; return o }}
}

// ReadVersion stores the version of a range before its first entry, also if it has none. A watch after that version
// has all later changes.
func ReadVersion(version *uint64) Option {
	return Option{withReadVersion, "ReadVersion", func(o options) options { o.readVersion = version; return o }}
}

func parseOptions(list []Option, allowed optionKind) (options, *Error) {
	var o options
	for _, option := range list {
		if option.kind&allowed == 0 {
			return o, invalid("options", "this call does not take the option %q", option.name)
		}
		if o.given |= option.kind; option.apply != nil {
			o = option.apply(o)
		}
	}
	switch reads := o.given & forReads; {
	case reads&(reads-1) != 0:
		return o, invalid("options", "use only one of At, MaxAge and Follower")
	case o.has(withIfAbsent) && o.has(withIfVersion):
		return o, invalid("options", "use either IfAbsent or IfVersion")
	case o.has(withAt|withIfVersion) && o.version == 0:
		return o, invalid("version", "0 is not a version; for a key that must not exist, use IfAbsent")
	case o.has(withTTL|withMaxAge) && (o.duration < time.Millisecond || o.duration > durationMax):
		return o, invalid("options", "the duration is %v; it must be between a millisecond and ten years", o.duration)
	case o.limit < 0:
		return o, invalid("limit", "the limit %d is negative", o.limit)
	}
	return o, nil
}

// durationMs rounds up.
func (o options) durationMs() uint64 {
	return uint64((o.duration + time.Millisecond - 1).Milliseconds())
}

func (o options) condition() *wire.Condition {
	switch {
	case o.has(withIfAbsent):
		return &wire.Condition{Predicate: &wire.Condition_Absent_{Absent: &wire.Condition_Absent{}}}
	case o.has(withIfVersion):
		return &wire.Condition{Predicate: &wire.Condition_VersionIs{VersionIs: o.version}}
	}
	return nil
}

func (c *Client) readContext(o options) *wire.RequestContext {
	switch {
	case o.has(withAt):
		return &wire.RequestContext{AtVersion: o.version}
	case o.has(withFollower):
		follower := &wire.Consistency_Follower_{Follower: &wire.Consistency_Follower{}}
		return &wire.RequestContext{Consistency: &wire.Consistency{Level: follower}}
	case o.has(withMaxAge):
		stale := &wire.Consistency_Stale_{Stale: &wire.Consistency_Stale{MaxAgeMs: o.durationMs()}}
		return &wire.RequestContext{Consistency: &wire.Consistency{Level: stale}, SessionVersion: c.seen.version.Load()}
	}
	return nil
}

// atVersion returns the context with which a read continues at the version that it has got.
func atVersion(former *wire.RequestContext, version uint64) *wire.RequestContext {
	if former.GetConsistency().GetFollower() != nil {
		return &wire.RequestContext{Consistency: former.Consistency, AtVersion: version}
	}
	return &wire.RequestContext{AtVersion: version}
}

func checkEntry(key string, value []byte) *Error {
	if len(key) == 0 || len(key) > keyBytesMax {
		return invalid("key", "the key has %d bytes; a key has 1 to %d bytes", len(key), keyBytesMax)
	}
	if len(value) > valueBytesMax {
		return invalid("value", "the value has %d bytes; a value has at most %d bytes", len(value), valueBytesMax)
	}
	return nil
}

func milliseconds(count uint64) time.Duration { return time.Duration(count) * time.Millisecond }

func toEntry(key string, it *wire.GetResponse) Entry {
	return Entry{key, it.GetFound(), it.GetValue(), it.GetVersion(), milliseconds(it.GetTtlMs())}
}
