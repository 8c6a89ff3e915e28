package main

// The works with pgx. Each caller has a connection, which prepares its statements.

import "github.com/jackc/pgx/v5"

const (
	getRow  = "SELECT balance, text FROM accounts WHERE id = $1"
	replace = " ON CONFLICT (id) DO UPDATE SET balance = excluded.balance, text = excluded.text"
	putRow  = "INSERT INTO accounts VALUES ($1, $2, $3)" + replace
	// It locks the rows in the order of the ids, so batches do not deadlock.
	putRows  = "INSERT INTO accounts SELECT unnest($1::bigint[]), $2, $3" + replace
	lockRows = "SELECT id, balance FROM accounts WHERE id IN ($1, $2) ORDER BY id FOR UPDATE"
	moveOne  = "UPDATE accounts SET balance = balance + CASE id WHEN $1 THEN -1 ELSE 1 END WHERE id IN ($1, $2)"
	scanRows = "SELECT id, balance, text FROM accounts WHERE id >= $1 ORDER BY id LIMIT 100"
	sumRows  = "SELECT count(*), sum(balance) FROM accounts WHERE id >= $1 AND id < $2"
)

type connection struct{ db *pgx.Conn }

func connectPostgres() (stores []store) {
	for range setup.CallersMax {
		stores = append(stores, connection{must(pgx.Connect(ctx, setup.Address))})
	}
	return stores
}

// read scans each row into the destinations, and returns the number of rows.
func read(rows pgx.Rows, destinations ...any) int {
	return int(must(pgx.ForEachRow(rows, destinations, func() error { return nil })).RowsAffected())
}

func (c connection) get(id int64) int {
	var text string
	check(c.db.QueryRow(ctx, getRow, id).Scan(new(int64), &text))
	return len(text)
}

func (c connection) put(id int64) { must(c.db.Exec(ctx, putRow, id, balance, setup.Text)) }

func (c connection) batch(ids []int64) { must(c.db.Exec(ctx, putRows, ids, balance, setup.Text)) }

func (c connection) transfer(payer, payee int64) {
	check(pgx.BeginFunc(ctx, c.db, func(tx pgx.Tx) error {
		require(read(must(tx.Query(ctx, lockRows, payer, payee)), new(int64), new(int64)) == 2, "no account")
		_, err := tx.Exec(ctx, moveOne, payer, payee)
		return err
	}))
}

func (c connection) scan(first int64) int {
	return read(must(c.db.Query(ctx, scanRows, first)), new(int64), new(int64), new(string))
}

func (c connection) query(first int64) (count int) {
	check(c.db.QueryRow(ctx, sumRows, first, first+span).Scan(&count, new(int64)))
	return count
}
