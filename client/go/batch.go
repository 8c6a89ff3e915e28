package rangedb

// A batch is a transaction, because the calls Batch and Conditional cannot be repeated safely after a lost response.

import (
	"bytes"
	"context"
)

// Write is a part of a batch. [Put], [Delete], [DeleteRange] and [Increment] make one.
type Write struct{ apply func(*Tx) error }

// Put is [Tx.Put] in a batch.
func Put(key string, value []byte, options ...Option) Write {
	value = bytes.Clone(value)
	return Write{func(tx *Tx) error { return tx.Put(key, value, options...) }}
}

// Delete is [Tx.Delete] in a batch.
func Delete(key string) Write { return Write{func(tx *Tx) error { return tx.Delete(key) }} }

// DeleteRange is [Tx.DeleteRange] in a batch.
func DeleteRange(span Span) Write { return Write{func(tx *Tx) error { return tx.DeleteRange(span) }} }

// Increment is [Tx.Increment] in a batch.
func Increment(key string, delta int64, options ...Option) Write {
	return Write{func(tx *Tx) error { return tx.Increment(key, delta, options...) }}
}

// Condition is what a batch requires of a key. [VersionIs], [ValueIs], [Exists] and [Absent] make one.
type Condition struct {
	key string
	// Nil for an invalid condition.
	holds func(Entry) bool
}

// VersionIs requires that the key has this version, which is not 0.
func VersionIs(key string, version uint64) Condition {
	if version == 0 {
		return Condition{}
	}
	return Condition{key, func(it Entry) bool { return it.Version == version }}
}

// ValueIs requires that the key exists with this value.
func ValueIs(key string, value []byte) Condition {
	value = bytes.Clone(value)
	return Condition{key, func(it Entry) bool { return it.Found && bytes.Equal(it.Value, value) }}
}

// Exists requires that the key exists.
func Exists(key string) Condition { return Condition{key, func(it Entry) bool { return it.Found }} }

// Absent requires that the key does not exist.
func Absent(key string) Condition { return Condition{key, func(it Entry) bool { return !it.Found }} }

// Batch applies writes atomically, in their order and at one version, and returns that. Unless all conditions hold, it
// writes nothing and fails with a [ConditionFailedError]. Its time is that of [Client.Transact].
func (c *Client) Batch(ctx context.Context, writes []Write, conditions ...Condition) (uint64, error) {
	level := Serializable
	if len(conditions) == 0 {
		level = ReadCommitted
	}
	return c.Transact(ctx, batch(writes, conditions), Isolation(level))
}

func batch(writes []Write, conditions []Condition) func(context.Context, *Tx) error {
	return func(ctx context.Context, tx *Tx) error {
		if len(writes) == 0 {
			return invalid("writes", "the batch is empty")
		}
		keys := make([]string, len(conditions))
		for i, condition := range conditions {
			if keys[i] = condition.key; condition.holds == nil {
				return invalid("conditions", "condition %d is empty or has the version 0; for a key that must not exist, use Absent", i)
			}
		}
		entries, err := tx.GetMany(ctx, keys...)
		if err != nil {
			return err
		}
		for i, entry := range entries {
			if !conditions[i].holds(entry) {
				return &ConditionFailedError{entry, i}
			}
		}
		for i, write := range writes {
			if write.apply == nil {
				return invalid("writes", "write %d is empty", i)
			}
			if err := write.apply(tx); err != nil {
				return err
			}
		}
		return nil
	}
}
