package main

// The works with MongoDB's driver. All callers share its pool of connections, and each has a session for transactions.
// The address has the read and write concerns.

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
)

type document struct {
	ID      int64  `bson:"_id"`
	Balance int64  `bson:"balance"`
	Text    string `bson:"text"`
}

type collection struct {
	accounts *mongo.Collection
	session  *mongo.Session
}

// openAccounts keeps a connection for each caller. The commands have no callers, and so no limit.
func openAccounts(address string) *mongo.Collection {
	size := uint64(setup.CallersMax)
	pool := options.Client().ApplyURI(address).SetMinPoolSize(size).SetMaxPoolSize(size)
	return must(mongo.Connect(pool)).Database("bench").Collection("accounts")
}

func connectMongoDB() (stores []store) {
	accounts := openAccounts(setup.Address)
	for range setup.CallersMax {
		stores = append(stores, collection{accounts, must(accounts.Database().Client().StartSession())})
	}
	return stores
}

func withID(condition any) bson.D { return bson.D{{Key: "_id", Value: condition}} }

func within(first int64) bson.D { return withID(bson.M{"$gte": first, "$lt": first + span}) }

// transact repeats run after a conflict.
func (c collection) transact(run func(context.Context) (any, error)) {
	must(c.session.WithTransaction(ctx, run, options.Transaction().SetReadConcern(readconcern.Snapshot())))
}

func (c collection) get(id int64) int {
	var it document
	check(c.accounts.FindOne(ctx, withID(id)).Decode(&it))
	return len(it.Text)
}

func (c collection) put(id int64) {
	must(c.accounts.ReplaceOne(ctx, withID(id), document{id, balance, setup.Text}, options.Replace().SetUpsert(true)))
}

// batch needs a transaction, because a bulk write alone is not atomic.
func (c collection) batch(ids []int64) {
	var writes []mongo.WriteModel
	for _, id := range ids {
		write := mongo.NewReplaceOneModel().SetFilter(withID(id)).SetUpsert(true)
		writes = append(writes, write.SetReplacement(document{id, balance, setup.Text}))
	}
	c.transact(func(ctx context.Context) (any, error) { return c.accounts.BulkWrite(ctx, writes) })
}

func (c collection) transfer(payer, payee int64) {
	add := func(id, change int64) mongo.WriteModel {
		return mongo.NewUpdateOneModel().SetFilter(withID(id)).SetUpdate(bson.M{"$inc": bson.M{"balance": change}})
	}
	c.transact(func(ctx context.Context) (any, error) {
		found, err := c.find(ctx, withID(bson.M{"$in": bson.A{payer, payee}}))
		if err != nil {
			return nil, err
		}
		require(len(found) == 2, "no account")
		return c.accounts.BulkWrite(ctx, []mongo.WriteModel{add(payer, -1), add(payee, 1)})
	})
}

func (c collection) find(ctx context.Context, filter bson.D) (found []document, err error) {
	cursor, err := c.accounts.Find(ctx, filter, options.Find().SetSort(withID(1)))
	if err == nil {
		err = cursor.All(ctx, &found)
	}
	return found, err
}

func (c collection) scan(first int64) int { return len(must(c.find(ctx, within(first)))) }

func (c collection) query(first int64) int { return sum(c.accounts, within(first)).Count }

type sums struct {
	Count int
	Total int64
}

func sum(accounts *mongo.Collection, filter bson.D) sums {
	group := bson.M{"_id": nil, "count": bson.M{"$sum": 1}, "total": bson.M{"$sum": "$balance"}}
	var groups []sums
	check(must(accounts.Aggregate(ctx, bson.A{bson.M{"$match": filter}, bson.M{"$group": group}})).All(ctx, &groups))
	require(len(groups) == 1, "no account")
	return groups[0]
}
