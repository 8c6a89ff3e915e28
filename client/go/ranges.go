package rangedb

// Reads of spans. Invariant: all entries of a read have one version and are in order, without gaps or duplicates, even
// if several gateways served them.

import (
	"context"
	"iter"

	"rangedb/internal/wire"
)

// A range with a greater limit is a stream of its own.
const sharedEntriesMax = 1000

// Range iterates over the entries of a span in key order, all at one version. Each loop reads again, and fetches pages
// as they are consumed. An error is the last element. Without a deadline, the timeout applies to each page.
//
// It takes [Limit], [Reverse], [KeysOnly], [AfterKey], [ReadVersion], and the options of [Client.Get].
func (c *Client) Range(ctx context.Context, span Span, options ...Option) iter.Seq2[Entry, error] {
	o, refused := parseOptions(options, forReads|forRanges|withReadVersion)
	return func(yield func(Entry, error) bool) {
		failed := refused
		if failed == nil {
			s := scan{client: c, options: o, read: c.readContext(o)}
			failed = s.run(ctx, span, func(entry Entry) bool { return yield(entry, nil) })
		}
		if failed != nil {
			yield(Entry{}, failed)
		}
	}
}

// Count returns the number of keys in a span. It takes the options of [Client.Get].
func (c *Client) Count(ctx context.Context, span Span, options ...Option) (uint64, error) {
	o, failed := parseOptions(options, forReads)
	if failed != nil {
		return 0, failed
	}
	request := &wire.RangeRequest{Start: []byte(span.Start), End: []byte(span.End), CountOnly: true, Context: c.readContext(o)}
	var response wire.RangeResponse
	if failed := c.call(ctx, c.budget(ctx).long(), keyValue+"Range", request, &response); failed != nil {
		return 0, failed
	}
	c.reads.record(span)
	return response.Count, nil
}

// rest returns the part of a span that follows AfterKey.
func (o options) rest(span Span) Span {
	if o.text == "" {
		return span
	}
	return span.after(o.text, o.has(withReverse))
}

// scan is one pass over a span. A further `run` reads another span at the same version.
type scan struct {
	client  *Client
	options options
	// Nil outside a transaction, and once the scan has left it.
	tx   *Tx
	read *wire.RequestContext
	// Zero unless the scan is a list.
	directory directory
	// Nil unless a stream has further pages.
	pages *responses
}

func (s *scan) run(ctx context.Context, whole Span, yield func(Entry) bool) *Error {
	defer func() {
		s.pages.close()
		s.pages = nil
	}()
	o := s.options
	span, left, isLimited := o.rest(whole), o.limit, o.has(withLimit)
	// A read without entries still has a version.
	wantsNone := (isLimited && left == 0) || (span.isEmpty() && !whole.isEmpty())
	if wantsNone {
		span, left = whole, 1
	}
	var version uint64
	for {
		page, more, failed := s.nextPage(ctx, &wire.RangeRequest{
			Start: []byte(span.Start), End: []byte(span.End), Limit: int64(left), Context: s.read,
			Reverse: o.has(withReverse), KeysOnly: o.has(withKeysOnly) || wantsNone,
			Prefix: []byte(s.directory.prefix), Delimiter: []byte(s.directory.delimiter),
		})
		// The end of a stream leaves the page empty.
		isPage := failed == nil && (version == 0 || len(page.Entries) > 0)
		if isPage && s.directory.delimiter != "" && !page.Delimited {
			failed = refusal(ErrNotSupported, "the gateway ignores the delimiter; it runs an older release")
		}
		if failed != nil {
			return failed
		}
		if version == 0 {
			s.client.reads.record(span)
			version, s.read = page.Version, atVersion(s.read, page.Version)
			if o.readVersion != nil {
				*o.readVersion = version
			}
			if s.tx != nil && s.tx.isolation == ReadCommitted {
				// It has no snapshot, so a further request would read at another version.
				s.tx = nil
			}
		}
		if wantsNone {
			return nil
		}
		for _, it := range page.Entries {
			if !yield(Entry{string(it.Key), true, it.Value, it.Version, milliseconds(it.TtlMs)}) {
				return nil
			}
		}
		if count := len(page.Entries); count > 0 {
			span, left = span.after(string(page.Entries[count-1].Key), o.has(withReverse)), max(left-count, 0)
		}
		if !more || span.isEmpty() || (isLimited && left == 0) {
			return nil
		}
	}
}

// nextPage continues the open stream. If there is none or it breaks, the request asks for what has not arrived yet.
func (s *scan) nextPage(ctx context.Context, request *wire.RangeRequest) (page *wire.RangeResponse, more bool, failed *Error) {
	c, page := s.client, new(wire.RangeResponse)
	if s.pages != nil {
		if more, failed = s.pages.next(page, c.timeout); failed == nil || failed.endsStream() {
			return page, more, failed
		}
		s.pages = nil
	}
	operation := &wire.PipelineOperation{Operation: &wire.PipelineOperation_Range{Range: request}}
	if request.Limit > 0 && request.Limit <= sharedEntriesMax {
		var result *wire.PipelineResult
		if s.tx != nil {
			result, failed = s.tx.execute(ctx, operation)
		} else {
			result, failed = c.execute(ctx, c.budget(ctx), operation)
		}
		if result.GetRange() != nil {
			page = result.GetRange()
		}
		return page, result.GetMore(), failed
	}
	if s.tx != nil {
		begun, failed := s.tx.begin(ctx)
		if failed != nil {
			return nil, false, failed
		}
		enter(operation, begun)
	}
	failed = c.retry(ctx, c.budget(ctx), func(a attempt) (failed *Error) {
		s.pages, more, failed = a.stream(ctx, keyValue+"Range", request, page)
		return failed
	})
	return page, more, failed
}

// readPage is the plain form of a shared range. It reads on to the end of the stream if that follows the first page.
func (a attempt) readPage(ctx context.Context, request *wire.RangeRequest, result *wire.PipelineResult) *Error {
	ctx, cancel := context.WithDeadline(ctx, a.end)
	defer cancel()
	stream, failed := a.open(ctx, manyResponses, keyValue+"Range")
	if failed != nil {
		return failed
	}
	// After an error, the response has the reason.
	_ = stream.SendMsg(request)
	pages, first, second := responses{stream, cancel, a.gateway}, new(wire.RangeResponse), new(wire.RangeResponse)
	more, failed := pages.next(first, 0)
	if more {
		more, failed = pages.next(second, 0)
		first.Entries = append(first.Entries, second.Entries...)
	}
	result.Result, result.More = &wire.PipelineResult_Range{Range: first}, more
	return failed
}
