package rangedb

// Reads of one level of a hierarchy of keys.

import (
	"cmp"
	"context"
	"iter"
	"slices"
	"strings"
)

// ListEntry is a key of a directory, or a subdirectory.
type ListEntry struct {
	Entry
	// IsPrefix tells that Key is the common prefix of one or more keys. It ends with the delimiter, and has no value,
	// version or TTL.
	IsPrefix bool
}

// List iterates over the keys with a prefix, like [Client.Range] and with its options. All keys that are equal up to the
// first delimiter after the prefix become one entry, as in S3; servers do not read them. The delimiter has 1 to 16
// bytes.
func (c *Client) List(ctx context.Context, prefix, delimiter string, options ...Option) iter.Seq2[ListEntry, error] {
	d := directory{prefix, delimiter}
	o, refused := d.parseOptions(options, forReads|forRanges|withReadVersion)
	return func(yield func(ListEntry, error) bool) {
		failed := refused
		if failed == nil {
			s := scan{client: c, options: o, read: c.readContext(o), directory: d}
			failed = s.run(ctx, Prefix(prefix), func(entry Entry) bool { return yield(d.entry(entry), nil) })
		}
		if failed != nil {
			yield(ListEntry{}, failed)
		}
	}
}

// List is like [Client.List]. It fails with [ErrInvalidArgument] if the transaction has written or deleted a key that
// it would read. The commit checks all keys with the prefix that follow [AfterKey], also those in subdirectories.
//
// It takes [Limit], [Reverse], [KeysOnly] and [AfterKey].
func (tx *Tx) List(ctx context.Context, prefix, delimiter string, options ...Option) iter.Seq2[ListEntry, error] {
	d := directory{prefix, delimiter}
	o, refused := d.parseOptions(options, forRanges)
	return func(yield func(ListEntry, error) bool) {
		failed, span, isStopped := refused, o.rest(Prefix(prefix)), false
		err := tx.startRead(func() {
			if span.isEmpty() {
				return
			}
			if tx.spansRead = append(tx.spansRead, span); tx.hasWritten(span) {
				failed = cmp.Or(failed, invalid("delimiter", "a list cannot show the transaction's own writes; list before writing under its prefix"))
			}
		})
		if err != nil {
			yield(ListEntry{}, err)
			return
		}
		if failed == nil {
			s := scan{client: tx.client, options: o, tx: tx, directory: d}
			failed = s.run(ctx, Prefix(prefix), func(entry Entry) bool {
				isStopped = !yield(d.entry(entry), nil)
				return !isStopped
			})
		}
		if err := tx.endRead(failed); err != nil && !isStopped {
			yield(ListEntry{}, err)
		}
	}
}

// hasWritten needs the mutex.
func (tx *Tx) hasWritten(span Span) bool {
	for key, use := range tx.keys {
		if use.write != noWrite && span.contains(key) {
			return true
		}
	}
	return slices.ContainsFunc(tx.deleted, span.overlaps)
}

type directory struct{ prefix, delimiter string }

func (d directory) parseOptions(list []Option, allowed optionKind) (options, *Error) {
	if d.delimiter == "" {
		return options{}, invalid("delimiter", "the delimiter is empty; for all keys with a prefix, use Range")
	}
	return parseOptions(list, allowed)
}

func (d directory) entry(it Entry) ListEntry {
	return ListEntry{it, strings.HasSuffix(strings.TrimPrefix(it.Key, d.prefix), d.delimiter)}
}
