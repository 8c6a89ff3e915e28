package rangedb

// The spans that a transaction deletes at its commit. Invariant: a buffered write inside a deleted span was made after
// the deletion, so the commit may apply all deletions before the other writes.

import (
	"cmp"
	"slices"
	"sort"
)

// DeleteRange deletes all keys of a span when the transaction commits, without reading them. That includes the
// transaction's earlier writes, but not its later ones. For conflicts, it is a write of every key in the span. No bound
// and no prefix may be empty.
func (tx *Tx) DeleteRange(span Span) error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.isDone {
		return errTxDone()
	}
	if !span.isBounded() || span.isEmpty() {
		failed := invalid("span", "give a prefix, or a start before an end; none of them may be empty")
		tx.failed = cmp.Or(tx.failed, failed)
		return failed
	}
	for key, use := range tx.keys {
		if span.contains(key) {
			tx.keys[key] = keyUse{isRead: use.isRead, isChecked: use.isChecked}
		}
	}
	tx.deleted = tx.deleted.with(span)
	return nil
}

// useOf counts the deletion of a span as a delete of its keys. It needs the mutex.
func (tx *Tx) useOf(key string) keyUse {
	use := tx.keys[key]
	if use.write == noWrite && tx.deleted.contains(key) {
		use.write = deleteWrite
	}
	return use
}

// deletedSpans are disjoint and in key order.
type deletedSpans []Span

func (d deletedSpans) firstEndingAfter(key string) int {
	return sort.Search(len(d), func(i int) bool { return d[i].End == "" || key < d[i].End })
}

func (d deletedSpans) contains(key string) bool {
	at := d.firstEndingAfter(key)
	return at < len(d) && d[at].contains(key)
}

// with keeps spans apart that only touch, because they may need different permissions.
func (d deletedSpans) with(span Span) deletedSpans {
	first := d.firstEndingAfter(span.Start)
	end := first
	for ; end < len(d) && span.overlaps(d[end]); end++ {
		span.Start = min(span.Start, d[end].Start)
		if span.End != "" && d[end].contains(span.End) {
			span.End = d[end].End
		}
	}
	return slices.Replace(d, first, end, span)
}

// remainingParts returns the parts of a span that the servers have to answer, in key order.
func (d deletedSpans) remainingParts(span Span) (parts []Span) {
	for _, deleted := range d[d.firstEndingAfter(span.Start):] {
		if !span.overlaps(deleted) {
			break
		}
		if span.Start < deleted.Start {
			parts = append(parts, Span{span.Start, deleted.Start})
		}
		if deleted.End == "" || !span.contains(deleted.End) {
			return parts
		}
		span.Start = deleted.End
	}
	return append(parts, span)
}
