package main

// The works with RangeDB's client, which all callers share.

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"rangedb"
)

const query = `SELECT count(*) AS n, sum(balance) AS total FROM "accounts/" WHERE _key >= $1 AND _key < $2`

type account struct {
	Balance int64  `json:"balance"`
	Text    string `json:"text"`
}

type client struct{ db *rangedb.Client }

func connectRangeDB() []store {
	db := must(rangedb.New(rangedb.Config{Endpoints: strings.Split(setup.Address, ",")}))
	return slices.Repeat([]store{client{db}}, setup.CallersMax)
}

func key(id int64) string { return fmt.Sprintf("accounts/%010d", id) }

func (c client) get(id int64) int { return len(must(c.db.Get(ctx, key(id))).Value) }

func (c client) put(id int64) {
	must(c.db.Put(ctx, key(id), must(json.Marshal(account{balance, setup.Text}))))
}

func (c client) batch(ids []int64) {
	value := must(json.Marshal(account{balance, setup.Text}))
	var writes []rangedb.Write
	for _, id := range ids {
		writes = append(writes, rangedb.Put(key(id), value))
	}
	must(c.db.Batch(ctx, writes))
}

func (c client) transfer(payer, payee int64) {
	must(c.db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
		entries, err := tx.GetMany(ctx, key(payer), key(payee))
		if err != nil {
			return err
		}
		for i, change := range [...]int64{-1, 1} {
			var it account
			check(json.Unmarshal(entries[i].Value, &it))
			it.Balance += change
			check(tx.Put(entries[i].Key, must(json.Marshal(it))))
		}
		return nil
	}))
}

func (c client) scan(first int64) (rows int) {
	for _, err := range c.db.Range(ctx, rangedb.Span{Start: key(first), End: key(first + span)}, rangedb.Limit(span)) {
		check(err)
		rows++
	}
	return rows
}

func (c client) query(first int64) (count int) {
	for row, err := range c.db.Query(ctx, query, key(first), key(first+span)) {
		check(err)
		check(row.Scan(&count, new(int64)))
	}
	return count
}
