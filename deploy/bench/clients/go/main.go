// The Go program of the benchmark of clients. deploy/bench/programs.py describes its input and its works.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	balance, span, batchKeys = 1000, 100, 10
	// The skew of YCSB.
	theta = 0.99
	// A prime above any number of keys.
	scatter = 2_654_435_761
)

var (
	ctx   = context.Background()
	setup struct {
		System, Address, Text string
		Keys                  int64
		CallersMax            int `json:"callers_max"`
	}
)

// store is what one caller uses.
type store interface {
	// get returns the length of the value.
	get(id int64) int
	put(id int64)
	// batch gets different ids in ascending order.
	batch(ids []int64)
	transfer(payer, payee int64)
	// scan returns the number of rows.
	scan(first int64) int
	// query returns the count of the query.
	query(first int64) int
}

// distribution chooses a number below count.
type distribution func(count int64) int64

var distributions = map[string]distribution{
	"uniform": rand.Int64N,
	"zipfian": func(count int64) int64 {
		low, high := math.Pow(0.5, 1-theta), math.Pow(float64(count)+0.5, 1-theta)
		rank := int64(math.Pow(low+rand.Float64()*(high-low), 1/(1-theta)) - 0.5)
		return rank * scatter % count
	},
}

// different chooses so many different accounts whose numbers have this remainder modulo 2.
func (choose distribution) different(count int, remainder int64) (ids []int64) {
	for len(ids) < count {
		if id := 2*choose(setup.Keys/2) + remainder; !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	return ids
}

var works = map[string]func(store, distribution){
	"get": func(s store, choose distribution) {
		require(s.get(choose(setup.Keys)) >= len(setup.Text), "a value is short")
	},
	"put": func(s store, choose distribution) { s.put(2*choose(setup.Keys/2) + 1) },
	"batch": func(s store, choose distribution) {
		ids := choose.different(batchKeys, 1)
		slices.Sort(ids)
		s.batch(ids)
	},
	"transfer": func(s store, choose distribution) {
		ids := choose.different(2, 0)
		s.transfer(ids[0], ids[1])
	},
	"scan": func(s store, choose distribution) {
		require(s.scan(choose(setup.Keys-span)) == span, "a scan lacks rows")
	},
	"query": func(s store, choose distribution) {
		require(s.query(choose(setup.Keys-span)) == span, "a query lacks rows")
	},
}

var systems = map[string]func() []store{"rangedb": connectRangeDB, "postgres": connectPostgres, "mongodb": connectMongoDB}

func main() {
	if len(os.Args) > 1 {
		mongoCommands[os.Args[1]](os.Args[2], os.Args[3:])
		return
	}
	input := json.NewDecoder(os.Stdin)
	check(input.Decode(&setup))
	stores := systems[setup.System]()
	for input.More() {
		var round struct {
			Work, Distribution string
			Callers            int
			Seconds            float64
		}
		check(input.Decode(&round))
		work, choose := works[round.Work], distributions[round.Distribution]
		end := time.Now().Add(time.Duration(round.Seconds * float64(time.Second)))
		var callers sync.WaitGroup
		var operations atomic.Int64
		for _, s := range stores[:round.Callers] {
			callers.Go(func() {
				for time.Now().Before(end) {
					work(s, choose)
					operations.Add(1)
				}
			})
		}
		callers.Wait()
		fmt.Println(operations.Load())
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func require(holds bool, otherwise string) {
	if !holds {
		log.Fatal(otherwise)
	}
}
