package rangedb_test

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"rangedb"
)

func Example() {
	db, err := rangedb.New(rangedb.Config{})
	check(err)
	defer db.Close()

	_, err = db.Put(ctx, "greeting", []byte("hello"))
	check(err)
	entry, err := db.Get(ctx, "greeting")
	check(err)
	fmt.Println(entry.Found, string(entry.Value))
	// Output: true hello
}

func ExampleClient_Put() {
	_, err := db.Put(ctx, "seats/1", []byte("ann"), rangedb.IfAbsent(), rangedb.TTL(time.Hour))
	check(err)

	_, err = db.Put(ctx, "seats/1", []byte("bob"), rangedb.IfAbsent())
	if taken, ok := errors.AsType[*rangedb.ConditionFailedError](err); ok {
		fmt.Printf("%s is taken by %s\n", taken.Current.Key, taken.Current.Value)
	}
	// Output: seats/1 is taken by ann
}

func ExampleClient_Increment() {
	calls, err := db.Increment(ctx, "calls/ann", 1, rangedb.TTL(time.Minute))
	check(err)
	fmt.Println(calls)
	// Output: 1
}

func ExampleClient_Batch() {
	rename := []rangedb.Write{rangedb.Delete("names/ann"), rangedb.Put("names/anna", []byte("7"))}
	_, err := db.Batch(ctx, rename, rangedb.Exists("names/ann"), rangedb.Absent("names/anna"))
	fmt.Println(errors.Is(err, rangedb.ErrConditionFailed))
	// Output: true
}

func ExampleClient_Range() {
	_, err := db.Batch(ctx, []rangedb.Write{rangedb.Put("days/1", []byte("rain")), rangedb.Put("days/2", []byte("sun"))})
	check(err)

	for entry, err := range db.Range(ctx, rangedb.Prefix("days/"), rangedb.Reverse(), rangedb.Limit(10)) {
		check(err)
		fmt.Println(entry.Key, string(entry.Value))
	}
	// Output:
	// days/2 sun
	// days/1 rain
}

func ExampleClient_Transact() {
	_, err := db.Put(ctx, "stock/apples", []byte("3"))
	check(err)

	var left int
	_, err = db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
		stock, err := tx.Get(ctx, "stock/apples")
		if err != nil {
			return err
		}
		if left, err = strconv.Atoi(string(stock.Value)); err != nil || left == 0 {
			return errors.New("sold out")
		}
		left--
		return tx.Put("stock/apples", []byte(strconv.Itoa(left)))
	})
	fmt.Println(left, err)
	// Output: 2 <nil>
}

func ExampleClient_Query() {
	_, err := db.Put(ctx, "orders/1", []byte(`{"customer": "ann", "total": 250}`))
	check(err)

	for row, err := range db.Query(ctx, `SELECT _key, total FROM "orders/" WHERE customer IN ($1)`, []string{"ann", "bob"}) {
		check(err)
		var key string
		var total int
		check(row.Scan(&key, &total))
		fmt.Println(key, total)
	}
	// Output: orders/1 250
}

func ExampleClient_Watch() {
	watch, err := db.Watch(ctx, rangedb.Prefix("sessions/"))
	check(err)
	defer watch.Close()
	_, err = db.Put(ctx, "sessions/7", []byte("ann"))
	check(err)

	for change, err := range watch.Changes() {
		check(err)
		fmt.Println(change.Kind, change.Key, string(change.Value))
		break
	}
	// Output: put sessions/7 ann
}

func ExampleClient_Lock() {
	lock, err := db.Lock(ctx, "locks/report")
	check(err)
	_, err = lock.Put(ctx, "reports/today", []byte("done"))
	check(err)
	check(lock.Release(ctx))

	_, err = lock.Put(ctx, "reports/today", []byte("too late"))
	fmt.Println(errors.Is(err, rangedb.ErrLockLost))
	// Output: true
}

func ExampleOutcomeUnknownError_Resolve() {
	_, err := db.Increment(ctx, "visits", 1)
	applied := err == nil
	if unknown, ok := errors.AsType[*rangedb.OutcomeUnknownError](err); ok {
		_, applied, err = unknown.Resolve(context.WithoutCancel(ctx))
	}
	fmt.Println(applied, err)
	// Output: true <nil>
}
