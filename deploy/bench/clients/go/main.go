// The Go program of the benchmark of clients. deploy/bench/languages.py describes its input and its works.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

const balance, span = 1000, 100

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
	transfer(payer, payee int64)
	// scan returns the number of rows.
	scan(first int64) int
	// query returns the count of the query.
	query(first int64) int
}

var works = map[string]func(store){
	"get": func(s store) { require(s.get(rand.N(setup.Keys)) >= len(setup.Text), "a value is short") },
	"put": func(s store) { s.put(2*rand.N(setup.Keys/2) + 1) },
	"transfer": func(s store) {
		pairs := setup.Keys / 2
		first := rand.N(pairs)
		s.transfer(2*first, 2*((first+1+rand.N(pairs-1))%pairs))
	},
	"scan":  func(s store) { require(s.scan(rand.N(setup.Keys-span)) == span, "a scan lacks rows") },
	"query": func(s store) { require(s.query(rand.N(setup.Keys-span)) == span, "a query lacks rows") },
}

func main() {
	input := json.NewDecoder(os.Stdin)
	check(input.Decode(&setup))
	stores := map[string]func() []store{"rangedb": connectRangeDB, "postgres": connectPostgres}[setup.System]()
	for input.More() {
		var round struct {
			Work    string
			Callers int
			Seconds float64
		}
		check(input.Decode(&round))
		work, end := works[round.Work], time.Now().Add(time.Duration(round.Seconds*float64(time.Second)))
		var callers sync.WaitGroup
		var operations atomic.Int64
		for _, s := range stores[:round.Callers] {
			callers.Go(func() {
				for time.Now().Before(end) {
					work(s)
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
