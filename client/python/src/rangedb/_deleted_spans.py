"""The spans that a transaction deletes at its commit.

Invariant: a buffered write inside a deleted span was made after the deletion. So the commit may apply all deletions
before the other writes.
"""

from bisect import bisect_left

from rangedb._data import Data, Span, to_span
from rangedb.errors import InvalidArgument


def span_to_delete(start: Data = b"", end: Data = b"", prefix: Data | None = None) -> Span:
    """Refuses an empty bound, so that a variable without a value does not delete everything."""
    span = to_span(start, end, prefix)
    if not (prefix or (start and end)):
        raise InvalidArgument("give a prefix, or a start and an end; none of them may be empty", "prefix")
    return span


class DeletedSpans:
    """`spans` are disjoint and in key order."""

    def __init__(self) -> None:
        self.spans: list[Span] = []

    def __contains__(self, key: bytes) -> bool:
        if not self.spans:
            return False
        at = self._first_ending_after(key)
        return at < len(self.spans) and key in self.spans[at]

    def add(self, span: Span) -> None:
        """Spans that only touch stay apart, because they may need different permissions."""
        at = self._first_ending_after(span.start)
        while at < len(self.spans) and span.overlaps(self.spans[at]):
            other = self.spans.pop(at)
            span = Span(min(span.start, other.start), span.end and other.end and max(span.end, other.end))
        self.spans.insert(at, span)

    def remaining_parts(self, span: Span, reverse: bool) -> list[Span]:
        """The parts of a read that the servers have to answer, in its order."""
        if span.start not in span:
            return [span]
        parts, start = [], span.start
        for deleted in filter(span.overlaps, self.spans):
            if start < deleted.start:
                parts.append(Span(start, deleted.start))
            if deleted.end not in span or not deleted.end:
                break
            start = deleted.end
        else:
            parts.append(Span(start, span.end))
        return parts[::-1] if reverse else parts

    def _first_ending_after(self, key: bytes) -> int:
        return bisect_left(self.spans, True, key=lambda span: not span.end or key < span.end)
