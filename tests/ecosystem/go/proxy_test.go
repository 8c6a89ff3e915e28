package tests

import (
	"context"
	"io"
	"net"
	"path"
	"slices"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"rangedb/internal/wire"
)

// message is a request or a response that passes the proxy.
type message struct {
	// That of the client's call.
	ctx        context.Context
	method     string
	isResponse bool
	// Keeps all fields as unknown ones.
	content *emptypb.Empty
	// Takes a function that runs before the proxy ends the call.
	beforeEnd func(func())
}

func (m message) bytes() []byte { return m.content.ProtoReflect().GetUnknown() }

// operations returns those of a Share request.
func (m message) operations() []*wire.PipelineOperation {
	var request wire.PipelineRequest
	if m.method == "Share" && !m.isResponse {
		check(proto.Unmarshal(m.bytes(), &request))
	}
	return request.Operations
}

// results returns those of a response to Share.
func (m message) results() []*wire.PipelineResult {
	var response wire.PipelineResponse
	if m.method == "Share" && m.isResponse {
		check(proto.Unmarshal(m.bytes(), &response))
	}
	return response.Results
}

// proxy stands before a gateway. Its hook may hold a message back, or end the call with an error.
type proxy struct {
	address  string
	server   *grpc.Server
	upstream *grpc.ClientConn

	mu       sync.Mutex
	hook     func(message) error
	requests []message
}

func dial(t *testing.T, address string) *grpc.ClientConn {
	connection := must(grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(48<<20))))
	t.Cleanup(func() { connection.Close() })
	return connection
}

func newProxy(t *testing.T, gateway string) *proxy {
	p := &proxy{address: freeAddress(), upstream: dial(t, gateway)}
	p.server = grpc.NewServer(grpc.UnknownServiceHandler(p.forward), grpc.MaxRecvMsgSize(48<<20))
	go p.server.Serve(must(net.Listen("tcp", p.address)))
	t.Cleanup(p.server.Stop)
	return p
}

// intercept also forgets the requests so far.
func (p *proxy) intercept(hook func(message) error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.hook, p.requests = hook, nil
}

func (p *proxy) received() []message {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.requests)
}

func (p *proxy) methods() (names []string) {
	for _, request := range p.received() {
		names = append(names, request.method)
	}
	return names
}

func (p *proxy) pass(m message) error {
	p.mu.Lock()
	hook := p.hook
	if !m.isResponse {
		p.requests = append(p.requests, m)
	}
	p.mu.Unlock()
	if hook == nil {
		return nil
	}
	return hook(m)
}

func (p *proxy) forward(_ any, client grpc.ServerStream) error {
	ctx, last := client.Context(), func() {}
	beforeEnd := func(it func()) { last = it }
	defer func() { last() }()
	method, _ := grpc.Method(ctx)
	incoming, _ := metadata.FromIncomingContext(ctx)
	gateway, err := p.upstream.NewStream(metadata.NewOutgoingContext(ctx, incoming), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
	if err != nil {
		return err
	}
	for {
		request := message{ctx, path.Base(method), false, new(emptypb.Empty), beforeEnd}
		if client.RecvMsg(request.content) != nil {
			break
		}
		if err := p.pass(request); err != nil {
			return err
		}
		_ = gateway.SendMsg(request.content)
	}
	_ = gateway.CloseSend()
	for {
		response := message{ctx, path.Base(method), true, new(emptypb.Empty), beforeEnd}
		if err := gateway.RecvMsg(response.content); err != nil {
			if client.SetTrailer(gateway.Trailer()); err == io.EOF {
				return nil
			}
			return err
		}
		if err := p.pass(response); err != nil {
			return err
		}
		if err := client.SendMsg(response.content); err != nil {
			return err
		}
	}
}
