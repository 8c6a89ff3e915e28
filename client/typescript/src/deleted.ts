// The spans that a transaction deletes at its commit.
// Invariant: a buffered write inside a deleted span was made after the deletion. So the commit may apply all deletions
// before the other writes.

import {
  BOUNDS,
  type Bounds,
  checkOptions,
  compare,
  contains,
  type Data,
  overlaps,
  type Span,
  toSpan,
} from "./data.js";
import { InvalidArgumentError } from "./errors.js";

/** The keys with `prefix`, or from `start` to `end` (exclusive). None of them may be empty. */
export type BoundsToDelete = { prefix: Data } | { start: Data; end: Data };

/** Refuses an empty bound, so that a variable without a value does not delete everything. */
export function toSpanToDelete(bounds: Bounds, otherOptions: readonly string[] = []): Span {
  checkOptions(bounds, [...BOUNDS, ...otherOptions]);
  const span = toSpan(bounds);
  if (span.start.length === 0 || (bounds.prefix === undefined && span.end.length === 0)) {
    throw new InvalidArgumentError("give a prefix, or a start and an end; none of them may be empty", "prefix");
  }
  return span;
}

export class DeletedSpans {
  /** Disjoint and in key order. */
  readonly spans: Span[] = [];

  contains(key: Uint8Array): boolean {
    const next = this.spans[this.#firstEndingAfter(key)];
    return next !== undefined && contains(next, key);
  }

  /** Spans that only touch stay apart, because they may need different permissions. */
  add({ start, end }: Span): void {
    const at = this.#firstEndingAfter(start);
    for (let other = this.spans[at]; other && overlaps({ start, end }, other); other = this.spans[at]) {
      if (compare(other.start, start) < 0) start = other.start;
      if (end.length > 0 && contains(other, end)) end = other.end;
      this.spans.splice(at, 1);
    }
    this.spans.splice(at, 0, { start, end });
  }

  /** The parts of a read that the servers have to answer, in key order. */
  remainingParts(span: Span): Span[] {
    if (!contains(span, span.start)) return [span];
    const parts: Span[] = [];
    let { start } = span;
    for (const deleted of this.spans.filter((other) => overlaps(span, other))) {
      if (compare(start, deleted.start) < 0) parts.push({ start, end: deleted.start });
      if (deleted.end.length === 0 || !contains(span, deleted.end)) return parts;
      start = deleted.end;
    }
    return [...parts, { start, end: span.end }];
  }

  #firstEndingAfter(key: Uint8Array): number {
    let [low, high] = [0, this.spans.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      const { end } = this.spans[middle] as Span;
      if (end.length === 0 || compare(key, end) < 0) high = middle;
      else low = middle + 1;
    }
    return low;
  }
}
