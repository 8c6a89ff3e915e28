package tests

import (
	"context"
	"testing"

	"rangedb"
)

func TestADeletedSpanHidesStoredKeysAndEarlierWrites(t *testing.T) {
	for _, level := range []rangedb.IsolationLevel{rangedb.Serializable, rangedb.Snapshot, rangedb.ReadCommitted} {
		ctx, db, p := connect(t, dev())
		all, expected := rangedb.Prefix(p), "a=5 c=7 d=1 f=5 h=5"
		for _, name := range "abcdefgh" {
			must(db.Put(ctx, p+string(name), []byte("5")))
		}
		must(db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
			check(tx.Put(p+"b", []byte("6")))
			check(tx.Increment(p+"e", 1))
			check(tx.DeleteRange(rangedb.Span{Start: p + "b", End: p + "d"}))
			check(tx.DeleteRange(rangedb.Span{Start: p + "c", End: p + "f"}))
			check(tx.DeleteRange(rangedb.Prefix(p + "g")))
			check(tx.Put(p+"c", []byte("7")))
			check(tx.Increment(p+"d", 1))
			equal(t, must(tx.Get(ctx, p+"b")).Found, false)
			many := must(tx.GetMany(ctx, p+"e", p+"f"))
			equal(t, !many[0].Found && many[1].Found, true)
			equal(t, listed(p, tx.Range(ctx, all)), expected)
			equal(t, listed(p, tx.Range(ctx, all, rangedb.Limit(3), rangedb.Reverse())), "h=5 f=5 d=1")
			equal(t, listed(p, tx.Range(ctx, all, rangedb.AfterKey(p+"d"), rangedb.Limit(1))), "f=5")
			equal(t, listed(p, tx.Range(ctx, rangedb.Prefix(p+"g"))), "")
			return nil
		}, rangedb.Isolation(level)))
		equal(t, listed(p, db.Range(ctx, all)), expected)
	}
}

func TestABatchDeletesASpanInTheOrderOfItsWrites(t *testing.T) {
	ctx, db, p := connect(t, dev())
	all := rangedb.Prefix(p)
	must(db.Put(ctx, p+"a", []byte("5")))
	must(db.Batch(ctx, []rangedb.Write{rangedb.Put(p+"b", nil), rangedb.DeleteRange(all), rangedb.Increment(p+"a", 1)}))
	for _, wrong := range []rangedb.Span{rangedb.Prefix(""), {Start: p}, {Start: p + "b", End: p + "a"}} {
		is(t, errorOf(db.Batch(ctx, []rangedb.Write{rangedb.DeleteRange(wrong)})), rangedb.ErrInvalidArgument)
	}
	equal(t, listed(p, db.Range(ctx, all)), "a=1")
	must(db.Batch(ctx, []rangedb.Write{rangedb.DeleteRange(all)}))
	equal(t, listed(p, db.Range(ctx, all)), "")
}
