// The program bank moves money between accounts until its input ends, and checks that none is lost and that each
// transfer counts once. It prints a line for every hundred transfers. tests/ecosystem/python/long_go.py disturbs it.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"rangedb"
)

const accounts, opening, tellers = 200, 100, 16

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func account(number int) string { return fmt.Sprintf("bank/accounts/%03d", number) }

func number(value []byte) int { return must(strconv.Atoi(string(value))) }

func isTransient(err error) bool {
	return errors.Is(err, rangedb.ErrUnavailable) || errors.Is(err, rangedb.ErrConflict)
}

// wasApplied finds out the outcome of a write.
func wasApplied(_ uint64, err error) bool {
	applied := err == nil
	for errors.Is(err, rangedb.ErrOutcomeUnknown) {
		unknown, _ := errors.AsType[*rangedb.OutcomeUnknownError](err)
		_, applied, err = unknown.Resolve(ctx)
	}
	if err != nil && !isTransient(err) {
		log.Fatal(err)
	}
	return applied
}

func transfer(db *rangedb.Client, teller int) bool {
	from := rand.N(accounts)
	to := (from + 1 + rand.N(accounts-1)) % accounts
	// Some deadlines pass during a commit.
	ctx, cancel := context.WithTimeout(ctx, 5*time.Millisecond<<rand.N(11))
	defer cancel()
	return wasApplied(db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
		both, err := tx.GetMany(ctx, account(from), account(to))
		if err != nil {
			return err
		}
		return errors.Join(
			tx.Put(account(from), []byte(strconv.Itoa(number(both[0].Value)-1))),
			tx.Put(account(to), []byte(strconv.Itoa(number(both[1].Value)+1))),
			tx.Increment(fmt.Sprint("bank/transfers/", teller), 1))
	}))
}

func sum(db *rangedb.Client, prefix string) (total int) {
	for entry, err := range db.Range(ctx, rangedb.Prefix(prefix)) {
		if isTransient(err) {
			return sum(db, prefix)
		}
		total += number(must(entry, err).Value)
	}
	return total
}

func audit(db *rangedb.Client) {
	if total := sum(db, "bank/accounts/"); total != accounts*opening {
		log.Fatalf("the accounts have %d", total)
	}
}

// follow returns the number of transfers that the watch has seen before the key that ends it.
func follow(watch *rangedb.Watch) (transfers int) {
	counts := map[string]int{}
	for change, err := range watch.Changes() {
		if must(change, err).Key == "bank/transfers/end" {
			break
		}
		if counts[change.Key]++; number(change.Value) != counts[change.Key] {
			log.Fatalf("change %d of %s has the value %s", counts[change.Key], change.Key, change.Value)
		}
		transfers++
	}
	return transfers
}

func main() {
	db := must(rangedb.New(rangedb.Config{}))
	defer db.Close()
	var writes []rangedb.Write
	for number := range accounts {
		writes = append(writes, rangedb.Put(account(number), []byte(strconv.Itoa(opening))))
	}
	for !wasApplied(db.Batch(ctx, writes)) {
	}
	watch, watched := must(db.Watch(ctx, rangedb.Prefix("bank/transfers/"))), make(chan int)
	go func() { watched <- follow(watch) }()

	var transfers atomic.Int64
	var isClosed atomic.Bool
	var working sync.WaitGroup
	for teller := range tellers {
		working.Go(func() {
			for !isClosed.Load() {
				if transfer(db, teller) && transfers.Add(1)%100 == 0 {
					audit(db)
					fmt.Println("progress")
				}
			}
		})
	}
	must(io.Copy(io.Discard, os.Stdin))
	isClosed.Store(true)
	working.Wait()

	audit(db)
	for !wasApplied(db.Put(ctx, "bank/transfers/end", []byte("0"))) {
	}
	if stored, seen := sum(db, "bank/transfers/"), <-watched; stored != int(transfers.Load()) || seen != stored {
		log.Fatalf("%d transfers were confirmed, %d stored, and %d watched", transfers.Load(), stored, seen)
	}
	fmt.Println("the total is kept")
}
