package rangedb

// Keeps a client within one cluster, and chooses its gateway (docs/internals/gateway.md).
//
// Every call names the cluster that the client expects. A gateway of another one refuses it and names its own, which
// is also how a new client learns it. Invariants: a client uses only the first cluster that it has accepted; while
// gateways of two clusters answer, it expects none, so both refuse all its calls.

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"rangedb/internal/wire"
)

const (
	clusterMetadata = "rangedb-cluster-id"
	unknownCluster  = "unknown"
	// How much longer than for the first gateway a new client waits for the others. One that answers later is checked
	// when it gets a call.
	firstWait = 500 * time.Millisecond
	// The same for later surveys.
	laterWait      = 2 * time.Second
	surveyInterval = 15 * time.Second
	// A gateway may answer surveys and fail all calls, so the client does not return to it for this long.
	avoidance = time.Minute
	// Smaller differences between round trips are noise.
	distanceMargin = 5 * time.Millisecond
	// The first sample includes the handshake, and noise only adds time.
	samples = 3
)

type clusterState struct {
	// Held during a comparison. It guards the accepted cluster, and the result and the end of the last comparison.
	comparing  chan struct{}
	accepted   string
	conflict   *Error
	comparedAt time.Time
	// Nil before the first survey.
	surveyDue atomic.Pointer[time.Time]
}

// sighting is a gateway's answer to a survey.
type sighting struct {
	gateway   *gateway
	cluster   string
	leads     bool
	roundTrip time.Duration
}

// settle decides after a gateway of the cluster `found` has refused an attempt. Without an error it may be repeated.
func (c *Client) settle(ctx context.Context, b budget, a attempt, found string) *Error {
	state := &c.cluster
	select {
	case state.comparing <- struct{}{}:
		defer func() { <-state.comparing }()
	case <-ctx.Done():
		return nil
	}
	if c.session.Load().cluster == found {
		return nil
	}
	if state.conflict != nil && state.comparedAt.After(a.began) {
		return state.conflict
	}
	wait, now := firstWait, time.Now()
	if state.accepted != "" || state.conflict != nil {
		wait = laterWait
	}
	sightings := c.survey(ctx, b.preparationEnd(now, now.Sub(a.began)+wait))
	if ctx.Err() != nil {
		return nil
	}
	state.comparedAt = time.Now()
	switch other := slices.IndexFunc(sightings, func(it sighting) bool { return it.cluster != found }); {
	case other >= 0:
		c.changeSession(unknownCluster, "")
		state.conflict = invalid("Endpoints", "the endpoints belong to different clusters: %s to %s, %s to %s; correct them, "+
			"or stop the server that does not belong", a.gateway.address, found, sightings[other].gateway.address, sightings[other].cluster)
	case state.accepted != "" && state.accepted != found:
		state.conflict = invalid("Endpoints", "cluster %s has been replaced: %s belongs to %s; bring the former data folder back, "+
			"or, to use the new cluster, restart this program or create a new client", state.accepted, a.gateway.address, found)
	default:
		state.accepted, state.conflict = found, nil
		c.choose(a.gateway, sightings, found)
		c.changeSession(found, "")
		state.surveyDue.Store(new(state.comparedAt.Add(surveyInterval)))
	}
	return state.conflict
}

// surveyIfDue follows each successful call, so an idle client sends nothing.
func (c *Client) surveyIfDue(now time.Time) {
	due := c.cluster.surveyDue.Load()
	if due == nil || now.Before(*due) || !c.cluster.surveyDue.CompareAndSwap(due, new(now.Add(surveyInterval))) {
		return
	}
	go func() {
		current := c.current.Load()
		c.choose(current, c.survey(c.life, time.Now().Add(laterWait)), c.session.Load().cluster)
	}()
}

// survey sends each gateway a read of no keys for no cluster, which it refuses before it asks for credentials.
func (c *Client) survey(ctx context.Context, end time.Time) []sighting {
	if len(c.gateways) == 1 {
		return nil
	}
	sightings, anonymous := make([]sighting, len(c.gateways)), newSession(unknownCluster, "")
	var asking sync.WaitGroup
	for i, g := range c.gateways {
		asking.Go(func() {
			a := attempt{gateway: g, connection: g.connection.Load(), session: anonymous, end: end}
			for range samples {
				sent := time.Now()
				refused := a.invoke(ctx, keyValue+"BatchGet", &wire.BatchGetResponse{}, &wire.BatchGetRequest{})
				if refused == nil || refused.cluster == "" {
					return
				}
				if took := time.Since(sent); sightings[i].gateway == nil || took < sightings[i].roundTrip {
					sightings[i] = sighting{g, refused.cluster, refused.leads, took}
				}
				if sightings[i].roundTrip <= distanceMargin {
					return
				}
			}
		})
	}
	asking.Wait()
	return slices.DeleteFunc(sightings, func(it sighting) bool { return it.gateway == nil })
}

// choose moves to a near gateway, and among those to the one beside the leader of most ranges.
func (c *Client) choose(current *gateway, sightings []sighting, cluster string) {
	sightings = slices.DeleteFunc(sightings, func(it sighting) bool {
		failedAt := it.gateway.failedAt.Load()
		return it.cluster != cluster || (it.gateway != current && failedAt != nil && time.Since(*failedAt) < avoidance)
	})
	if len(sightings) == 0 {
		return
	}
	nearest := slices.MinFunc(sightings, func(a, b sighting) int { return int(a.roundTrip.Microseconds() - b.roundTrip.Microseconds()) })
	near := slices.DeleteFunc(sightings, func(it sighting) bool { return it.roundTrip > 2*nearest.roundTrip+distanceMargin })
	if leader := slices.IndexFunc(near, func(it sighting) bool { return it.leads }); leader >= 0 {
		near = near[leader : leader+1]
	}
	if !slices.ContainsFunc(near, func(it sighting) bool { return it.gateway == current }) {
		c.current.CompareAndSwap(current, near[rand.N(len(near))].gateway)
	}
}
