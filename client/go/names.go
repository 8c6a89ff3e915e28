package rangedb

// Looks up the name of a gateway apart from the attempts to connect, which a silent name server would outlast. gRPC's
// own resolver does so too, but keeps a result for 30 seconds, and only the whole program can change that.

import (
	"context"
	"net"
	"net/netip"
	"time"

	"google.golang.org/grpc/resolver"
)

const (
	nameScheme = "rangedb"
	// The shortest pause between two lookups of a name.
	lookupPause = time.Second
)

// dialTarget is the address in gRPC's notation.
func dialTarget(address string) string {
	if _, err := netip.ParseAddrPort(address); err == nil {
		return "passthrough:///" + address
	}
	return nameScheme + ":///" + address
}

type nameResolvers struct{}

func (nameResolvers) Scheme() string { return nameScheme }

func (nameResolvers) Build(target resolver.Target, channel resolver.ClientConn, _ resolver.BuildOptions) (resolver.Resolver, error) {
	host, port, err := net.SplitHostPort(target.Endpoint())
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	r := &nameResolver{host, port, channel, make(chan struct{}, 1), cancel}
	go r.follow(ctx)
	return r, nil
}

// nameResolver gives a channel all addresses of a name. The channel keeps them, and tries the next while one is silent.
type nameResolver struct {
	host, port string
	channel    resolver.ClientConn
	wanted     chan struct{}
	cancel     context.CancelFunc
}

// ResolveNow is called after a connection has failed.
func (r *nameResolver) ResolveNow(resolver.ResolveNowOptions) {
	select {
	case r.wanted <- struct{}{}:
	default:
	}
}

func (r *nameResolver) Close() { r.cancel() }

func (r *nameResolver) follow(ctx context.Context) {
	for {
		if err := r.lookUp(ctx); err != nil {
			r.channel.ReportError(err)
			r.ResolveNow(resolver.ResolveNowOptions{})
		}
		select {
		case <-time.After(lookupPause):
		case <-ctx.Done():
			return
		}
		select {
		case <-r.wanted:
		case <-ctx.Done():
			return
		}
	}
}

func (r *nameResolver) lookUp(ctx context.Context) error {
	found, err := net.DefaultResolver.LookupHost(ctx, r.host)
	if err != nil {
		return err
	}
	var state resolver.State
	for _, ip := range found {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: net.JoinHostPort(ip, r.port)})
	}
	return r.channel.UpdateState(state)
}
