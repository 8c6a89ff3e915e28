package rangedb

import (
	"os"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"rangedb/internal/wire"
)

// threeGateways returns a client that has the database of TestMain three times.
func threeGateways(t *testing.T) *Client {
	address := os.Getenv("RANGEDB_ENDPOINTS")
	c, err := New(Config{Endpoints: []string{address, address, address}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

func TestASurveyFindsTheLeader(t *testing.T) {
	c := threeGateways(t)
	// The range has a leader once a read succeeds, and the gateway learns that a little later.
	for end := time.Now().Add(2 * time.Minute); time.Now().Before(end); {
		if _, err := c.Get(t.Context(), "key"); err != nil {
			continue
		}
		if found := c.survey(t.Context(), end); len(found) == 3 && found[0].leads && found[0].cluster == c.session.Load().cluster {
			return
		}
	}
	t.Error("the only server does not lead")
}

func TestTheLeaderIsChosenAmongNearAndSoundGateways(t *testing.T) {
	for name, it := range map[string]struct {
		roundTripsMs   [3]int
		hasFailed      bool
		leadersCluster string
		chosen         int
	}{
		"equally near":    {[3]int{1, 1, 3}, false, "own", 2},
		"distant leader":  {[3]int{1, 1, 80}, false, "own", 0},
		"distant current": {[3]int{80, 1, 80}, false, "own", 1},
		"failed leader":   {[3]int{1, 1, 1}, true, "own", 0},
		"other cluster":   {[3]int{1, 1, 1}, false, "other", 0},
	} {
		c := threeGateways(t)
		var sightings []sighting
		for i, g := range c.gateways {
			sightings = append(sightings, sighting{g, "own", i == 2, time.Duration(it.roundTripsMs[i]) * time.Millisecond})
		}
		if sightings[2].cluster = it.leadersCluster; it.hasFailed {
			c.leave(c.gateways[2])
		}
		c.current.Store(c.gateways[0])
		if c.choose(c.gateways[0], sightings, "own"); c.current.Load() != c.gateways[it.chosen] {
			t.Errorf("%s: gateway %d is not chosen", name, it.chosen)
		}
	}
}

func TestACallThatLeavesAnOpenListIsNotSent(t *testing.T) {
	c := threeGateways(t)
	a := attempt{gateway: c.gateways[0], end: time.Now().Add(time.Hour)}
	var l *list
	for range 3 {
		l, _ = a.gateway.join(a, &shared{end: a.end})
	}
	if _, wasSent := l.leave(1); wasSent {
		t.Error("the call counts as sent")
	}
	ctx, request := c.seal(t.Context(), l)
	defer l.timer.Stop()
	var sent wire.PipelineRequest
	if err := proto.Unmarshal(request.ProtoReflect().GetUnknown(), &sent); err != nil || len(sent.Operations) != 2 || sent.Operations[1].Tag != 2 {
		t.Errorf("the request is %v: %v", &sent, err)
	}
	if _, wasSent := l.leave(0); !wasSent || ctx.Err() != nil {
		t.Error("the request must go on for its last caller")
	}
	if l.leave(2); ctx.Err() == nil {
		t.Error("the request goes on without a caller")
	}
}
