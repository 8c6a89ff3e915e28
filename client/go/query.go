package rangedb

// Queries. Invariants: a parameter never becomes a part of the text; no integer is rounded in either direction.

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"reflect"
	"slices"
	"strings"
	"unicode/utf8"

	"rangedb/internal/wire"
)

// Row is a row of a query's result.
type Row struct {
	// Columns has the names of the cells, and is the same slice in all rows.
	Columns []string
	// Cells has the JSON text of each column. A missing field is null.
	Cells []string
}

// QuerySummary is the result of a query without its rows.
type QuerySummary struct {
	Columns []string
	// Version is that of the snapshot which all rows show.
	Version uint64
	// RowsExamined counts the rows that storage nodes have read to evaluate the filter.
	RowsExamined uint64
	// Indexes are those that at least one range has used.
	Indexes []string
	// Notices name likely mistakes, such as a field that no row has.
	Notices []string
	// Cursor asks for the next page, if the query had the option [Cursor]. It is empty after the last page.
	Cursor string
}

// Summary stores the summary of a query after its last row.
func Summary(summary *QuerySummary) Option {
	return Option{withSummary, "Summary", func(o options) options { o.summary = summary; return o }}
}

// Cursor asks for one page of LIMIT rows. It is empty for the first page, and then that of the previous [QuerySummary].
func Cursor(cursor string) Option {
	return Option{withCursor, "Cursor", func(o options) options { o.text = cursor; return o }}
}

// Query runs a statement over the JSON values of a prefix, at one version, and iterates over its rows. Each loop runs it
// again. An error is the last element. Without a deadline, the timeout applies to each part of the result.
//
// The arguments are $1, $2 and so on: strings, bytes, numbers, booleans, nil, and slices for IN ($1). Among them may be
// [Cursor], [Summary], and the options of [Client.Get].
func (c *Client) Query(ctx context.Context, sql string, arguments ...any) iter.Seq2[Row, error] {
	parameters, o, refused := parseArguments(arguments)
	if !utf8.ValidString(sql) || !utf8.ValidString(o.text) {
		refused = invalid("sql", "the query or its cursor is not UTF-8; pass bytes as an argument")
	}
	return func(yield func(Row, error) bool) {
		failed := refused
		if failed == nil {
			request := &wire.ExecuteRequest{Query: &wire.QueryRequest{Sql: sql, Parameters: parameters, Context: c.readContext(o)}}
			if o.has(withCursor) {
				request.Cursor = &o.text
			}
			failed = c.runQuery(ctx, request, cmp.Or(o.summary, new(QuerySummary)), yield)
		}
		if failed != nil {
			yield(Row{}, failed)
		}
	}
}

// runQuery relies on a result having one order at one version: after a failure it runs the query again, and skips the
// rows so far.
func (c *Client) runQuery(ctx context.Context, request *wire.ExecuteRequest, summary *QuerySummary, yield func(Row, error) bool) *Error {
	var stream *responses
	defer func() { stream.close() }()
	// The returned rows, how many of them the stream has yet to repeat, and the last one.
	var returned, repeated int
	var last Row
	hasProgress := true
	for {
		var response wire.ExecuteResponse
		var ok bool
		var failed *Error
		if stream == nil {
			repeated = returned
			failed = c.retry(ctx, c.budget(ctx).long(), func(a attempt) (failed *Error) {
				stream, ok, failed = a.stream(ctx, "/rangedb.v1.Queries/Execute", request, &response)
				return failed
			})
		} else if ok, failed = stream.next(&response, c.timeout); failed != nil && !failed.endsStream() && hasProgress && ctx.Err() == nil {
			c.leave(stream.gateway)
			stream, hasProgress = nil, false
			continue
		}
		if !ok {
			return cmp.Or(c.interruption(ctx, failed), failed, refusal(nil, "the result of the query has no end"))
		}
		part := response.GetPart()
		if len(part.GetColumns()) > 0 {
			// Only the gateway knows its prefix.
			c.reads.record(Span{})
			last.Columns, request.Query.Context = part.Columns, atVersion(request.Query.Context, part.Version)
		}
		rows, statistics := part.GetRows(), part.GetStatistics()
		skipped := min(repeated, len(rows))
		repeated -= skipped
		if (repeated > 0 && statistics != nil) || (repeated == 0 && skipped > 0 && !slices.Equal(rows[skipped-1].Cells, last.Cells)) {
			return refusal(ErrUnavailable, "the query was interrupted, and had other rows when it was repeated")
		}
		for _, row := range rows[skipped:] {
			if returned, last.Cells, hasProgress = returned+1, row.Cells, true; !yield(last, nil) {
				return nil
			}
		}
		if statistics != nil {
			*summary = QuerySummary{last.Columns, part.Version, statistics.RowsExamined, statistics.Indexes, response.Notices, response.GetCursor()}
			// A call that is read to its end need not be cancelled.
			_, _ = stream.next(&response, c.timeout)
			return nil
		}
	}
}

// binary is how queries write a string that is not UTF-8.
type binary struct {
	Base64 []byte `json:"base64"`
}

func parseArguments(arguments []any) ([]string, options, *Error) {
	var parameters []string
	var list []Option
	for _, argument := range arguments {
		if option, ok := argument.(Option); ok {
			list = append(list, option)
			continue
		}
		text, err := json.Marshal(toParameter(argument))
		if err != nil {
			return nil, options{}, invalid("parameters", "$%d cannot be sent: %v", len(parameters)+1, err)
		}
		parameters = append(parameters, string(text))
	}
	o, failed := parseOptions(list, forReads|withCursor|withSummary)
	return parameters, o, failed
}

// toParameter protects bytes from encoding/json, which would replace them or send their base64 as text.
func toParameter(argument any) any {
	value := reflect.Indirect(reflect.ValueOf(argument))
	if _, ok := argument.(json.Marshaler); ok {
		return argument
	}
	switch kind := value.Kind(); {
	case kind == reflect.String && !utf8.ValidString(value.String()):
		return binary{[]byte(value.String())}
	case kind == reflect.Slice && value.Type().Elem().Kind() == reflect.Uint8:
		return binary{append([]byte{}, value.Bytes()...)}
	case kind == reflect.Slice:
		list := make([]any, value.Len())
		for i := range list {
			list[i] = toParameter(value.Index(i).Interface())
		}
		return list
	}
	return argument
}

// Scan decodes the cells as JSON into pointers, one for each column. A null gives the zero value, so use a pointer to a
// pointer to tell it apart. A *string or *[]byte also takes a key or value that is not UTF-8. An *any gets numbers as
// [json.Number].
func (r Row) Scan(destinations ...any) error {
	if len(destinations) != len(r.Cells) {
		return invalid("destinations", "the row has %d columns, and Scan has got %d destinations", len(r.Cells), len(destinations))
	}
	for i, cell := range r.Cells {
		if err := scanCell(cell, destinations[i]); err != nil {
			return fmt.Errorf("rangedb: column %d: %w", i+1, err)
		}
	}
	return nil
}

func scanCell(cell string, destination any) error {
	// encoding/json would keep parts of the previous row.
	if pointer := reflect.ValueOf(destination); pointer.Kind() == reflect.Pointer && !pointer.IsNil() {
		pointer.Elem().SetZero()
	}
	switch target := destination.(type) {
	case *[]byte:
		var text string
		if err := scanCell(cell, &text); err != nil || cell == "null" {
			return err
		}
		*target = []byte(text)
		return nil
	case *string:
		var wrapped binary
		if strings.HasPrefix(cell, `{"base64":`) && json.Unmarshal([]byte(cell), &wrapped) == nil {
			*target = string(wrapped.Base64)
			return nil
		}
		return json.Unmarshal([]byte(cell), target)
	case *int, *int64, *float64, *bool:
		return json.Unmarshal([]byte(cell), target)
	}
	decoder := json.NewDecoder(strings.NewReader(cell))
	decoder.UseNumber()
	return decoder.Decode(destination)
}
