package rangedb

// Sends the operations of concurrent callers in one Share request.
//
// A caller that finds no open list opens one, and yields its processor while other callers join. If none does, it
// makes its plain call itself. Otherwise a goroutine sends the list, and delivers each result when it arrives.
// Invariants: no list waits for a timer or for another request; an operation is encoded by its caller, so nothing reads
// the caller's memory after it has returned; an operation that leaves before its list is closed is never sent.

import (
	"context"
	"io"
	"runtime"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"rangedb/internal/wire"
)

const (
	operationBytesMax = 16 << 10
	listOperationsMax = 256
	// nginx takes 1 MiB by default.
	listBytesMax = 256 << 10
	yieldsMax    = 64
	// How long a gateway without Share gets only plain calls.
	shareRetry = time.Minute
	// The fields PipelineRequest.operations and PipelineOperation.tag.
	operationsField, tagField protowire.Number = 1, 1
	// The most that these two add to an operation.
	framingBytesMax = 8
)

// list is the operations of one request. The mutex `joining` of its gateway guards it.
type list struct {
	// Has the gateway, the connection and the session of all operations.
	route attempt
	// By their tags. An operation is nil once its caller has an outcome or has left.
	operations []*shared
	waiting    int
	// A caller has left after the list was sent, so the request may outlast those that wait.
	hasLeaver bool
	bytes     int
	// Nil until the list is closed.
	cancel context.CancelFunc
	// Ends the operations whose time is over, also if the gateway hangs.
	timer *time.Timer
}

// shared is an operation in a list. Without a result and a failure, it must be sent as a plain call.
type shared struct {
	encoded []byte
	end     time.Time
	done    chan struct{}
	result  *wire.PipelineResult
	failed  *Error
}

// share makes the first attempt of an operation. It returns neither a result nor an error if that was not executed,
// and the caller must make the plain call.
func (c *Client) share(ctx context.Context, a attempt, operation *wire.PipelineOperation) (*wire.PipelineResult, *Error) {
	g, savesCall := a.gateway, operation.Begin != nil && operation.Operation != nil
	isAlone := c.sharing.Load() == 1
	if isAlone && !savesCall {
		return nil, nil
	}
	operation.TimeoutMs, operation.Traceparent = operationMs(a.end.Sub(a.began)), traceparent(ctx)
	encoded, err := proto.Marshal(operation)
	if err != nil || len(encoded) > operationBytesMax {
		return nil, nil
	}
	own := &shared{encoded: encoded, end: a.end, done: make(chan struct{})}
	l, tag := g.join(a, own)
	if l == nil {
		return nil, nil
	}
	if tag == 0 {
		if !isAlone {
			c.gather(l)
		}
		g.joining.Lock()
		if g.open == l {
			g.open = nil
		}
		isAlone = l.waiting == 1
		g.joining.Unlock()
		switch {
		case !isAlone:
			go c.send(context.Background(), l)
		case savesCall:
			c.send(ctx, l)
		default:
			return nil, nil
		}
	}
	select {
	case <-own.done:
	case <-ctx.Done():
		if isOpen, wasSent := l.leave(tag); isOpen {
			return nil, &Error{Kind: ErrUnavailable, Message: g.address + " did not answer in time", maybeApplied: wasSent}
		}
	}
	c.woken.Add(-1)
	return own.result, own.failed
}

// join adds an operation to the open list, or opens another one. It returns nil if the gateway has no Share.
func (g *gateway) join(a attempt, own *shared) (l *list, tag int) {
	g.joining.Lock()
	defer g.joining.Unlock()
	if a.began.Before(g.shareFrom) {
		return nil, 0
	}
	bytes := len(own.encoded) + framingBytesMax
	l = g.open
	if l == nil || l.route.session != a.session || l.route.connection != a.connection ||
		len(l.operations) == listOperationsMax || l.bytes+bytes > listBytesMax {
		l = &list{route: a, operations: make([]*shared, 0, 16)}
		g.open = l
	}
	l.operations, l.waiting, l.bytes = append(l.operations, own), l.waiting+1, l.bytes+bytes
	return l, len(l.operations) - 1
}

// gather lets the runnable goroutines join. One yield is not enough: the scheduler may return at once, while the
// callers that the last response has woken are queued at another processor.
func (c *Client) gather(l *list) {
	g, before := l.route.gateway, 1
	for range yieldsMax {
		runtime.Gosched()
		g.joining.Lock()
		length, isOpen := len(l.operations), g.open == l
		g.joining.Unlock()
		if !isOpen || (length == before && c.woken.Load() == 0) {
			return
		}
		before = length
	}
}

// leave takes an operation out, unless it has an outcome already.
func (l *list) leave(tag int) (isOpen, wasSent bool) {
	l.route.gateway.joining.Lock()
	defer l.route.gateway.joining.Unlock()
	if l.operations[tag] == nil {
		return false, false
	}
	l.operations[tag] = nil
	if l.waiting, l.hasLeaver = l.waiting-1, l.cancel != nil; l.waiting == 0 && l.hasLeaver {
		l.cancel()
	}
	return true, l.cancel != nil
}

// deliver needs the mutex of the list.
func (c *Client) deliver(l *list, tag uint64, result *wire.PipelineResult, failed *Error) {
	if tag >= uint64(len(l.operations)) || l.operations[tag] == nil {
		return
	}
	own := l.operations[tag]
	l.operations[tag], own.result, own.failed = nil, result, failed
	l.waiting--
	c.woken.Add(1)
	close(own.done)
}

// send makes the request of a list, and returns when every operation has an outcome.
func (c *Client) send(ctx context.Context, l *list) {
	g := l.route.gateway
	ctx, request := c.seal(ctx, l)
	defer l.cancel()
	defer l.timer.Stop()
	failed := c.exchange(ctx, l, request)
	g.joining.Lock()
	defer g.joining.Unlock()
	if failed != nil && failed.Kind == ErrNotSupported {
		g.shareFrom, failed = time.Now().Add(shareRetry), nil
	} else if failed != nil && failed.Field == "proxy" {
		// Each operation may be small enough.
		failed = nil
	}
	for tag := range l.operations {
		c.deliver(l, uint64(tag), nil, failed)
	}
}

// seal returns the context and the message of the request. From here on its operations may be applied.
func (c *Client) seal(ctx context.Context, l *list) (context.Context, *wire.PipelineRequest) {
	l.route.gateway.joining.Lock()
	defer l.route.gateway.joining.Unlock()
	fields := make([]byte, 0, l.bytes)
	first, last := l.route.end, l.route.end
	for tag, own := range l.operations {
		if own == nil {
			continue
		}
		if own.end.Before(first) {
			first = own.end
		} else if own.end.After(last) {
			last = own.end
		}
		length := len(own.encoded) + protowire.SizeTag(tagField) + protowire.SizeVarint(uint64(tag))
		fields = protowire.AppendVarint(protowire.AppendTag(fields, operationsField, protowire.BytesType), uint64(length))
		fields = protowire.AppendVarint(protowire.AppendTag(fields, tagField, protowire.VarintType), uint64(tag))
		fields = append(fields, own.encoded...)
	}
	// Unknown fields are sent as they are.
	request := new(wire.PipelineRequest)
	request.ProtoReflect().SetUnknown(fields)
	ctx, l.cancel = context.WithDeadline(ctx, last)
	l.timer = time.AfterFunc(time.Until(first), func() { c.expire(l) })
	if l.waiting == 0 {
		l.cancel()
	}
	return ctx, request
}

func (c *Client) expire(l *list) {
	g := l.route.gateway
	g.joining.Lock()
	defer g.joining.Unlock()
	var next time.Duration
	for tag, own := range l.operations {
		if own == nil {
			continue
		}
		if left := time.Until(own.end); left <= 0 {
			c.deliver(l, uint64(tag), nil, lost(g.address+" did not answer in time"))
			l.hasLeaver = true
		} else if next == 0 || left < next {
			next = left
		}
	}
	if next == 0 {
		l.cancel()
	} else {
		l.timer.Reset(next)
	}
}

// exchange delivers the results of the request, and returns the failure of the operations that have got none.
func (c *Client) exchange(ctx context.Context, l *list, request *wire.PipelineRequest) *Error {
	g := l.route.gateway
	stream, failed := l.route.open(ctx, manyResponses, keyValue+"Share")
	if failed != nil {
		return failed
	}
	// After an error, the response has the reason.
	_ = stream.SendMsg(request)
	for hasResults := false; ; hasResults = true {
		var response wire.PipelineResponse
		if err := stream.RecvMsg(&response); err == io.EOF {
			return errNoResult
		} else if err != nil {
			if failed = classify(err, stream.Trailer()); hasResults {
				return lost(failed.Message)
			}
			return failed
		}
		g.joining.Lock()
		for _, result := range response.Results {
			switch outcome := result.Result.(type) {
			case *wire.PipelineResult_Alone_:
				c.deliver(l, result.Tag, nil, nil)
			case *wire.PipelineResult_Error:
				failed := classifyStatus(codes.Code(outcome.Error.GetCode()), outcome.Error.GetMessage(), outcome.Error.GetDetail())
				failed.queued = outcome.Error.GetQueued()
				c.deliver(l, result.Tag, result, failed)
			default:
				c.deliver(l, result.Tag, result, nil)
			}
		}
		if l.waiting == 0 && l.hasLeaver {
			l.cancel()
		}
		g.joining.Unlock()
	}
}

var errNoResult = lost("the gateway ended a request without the result of this call")
