package main

// What deploy/bench/mongodb.py needs besides the works. The arguments are a command, an address, and its own.

import (
	"bufio"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"
)

const importers, documentsPerInsert = 4, 1000

var mongoCommands = map[string]func(address string, arguments []string){
	"initiate": initiate,
	"settle":   settle,
	"import":   importFile,
	"total":    func(address string, _ []string) { fmt.Println(sum(openAccounts(address), bson.D{}).Total) },
}

// initiate founds a replica set. The arguments are its name and its members.
func initiate(address string, arguments []string) {
	var members bson.A
	for id, host := range arguments[1:] {
		members = append(members, bson.M{"_id": id, "host": host})
	}
	command := bson.M{"replSetInitiate": bson.M{"_id": arguments[0], "members": members}}
	check(openAccounts(address).Database().Client().Database("admin").RunCommand(ctx, command).Err())
}

// settle returns when all three members have all writes so far, and the primary has made a checkpoint.
func settle(address string, _ []string) {
	database := openAccounts(address).Database()
	byAll := options.Collection().SetWriteConcern(&writeconcern.WriteConcern{W: 3})
	must(database.Collection("marks", byAll).InsertOne(ctx, bson.D{}))
	check(database.Client().Database("admin").RunCommand(ctx, bson.M{"fsync": 1}).Err())
}

// importFile inserts the accounts of a file, whose lines have a number, a balance and a text with tabs between them.
func importFile(address string, arguments []string) {
	// A retryable insert would also log the id of each statement.
	accounts, inserts := openAccounts(address+"&retryWrites=false"), make(chan []document)
	// Not a clustered collection: there, a find of two ids reads all documents between them.
	check(accounts.Database().CreateCollection(ctx, accounts.Name()))
	var running sync.WaitGroup
	for range importers {
		running.Go(func() {
			for documents := range inserts {
				must(accounts.InsertMany(ctx, documents, options.InsertMany().SetOrdered(false)))
			}
		})
	}
	lines := bufio.NewScanner(must(os.Open(arguments[0])))
	number := func(text string) int64 { return must(strconv.ParseInt(text, 10, 64)) }
	var documents []document
	for lines.Scan() {
		if len(documents) == documentsPerInsert {
			inserts <- documents
			documents = nil
		}
		fields := strings.Split(lines.Text(), "\t")
		documents = append(documents, document{number(fields[0]), number(fields[1]), fields[2]})
	}
	check(lines.Err())
	inserts <- documents
	close(inserts)
	running.Wait()
}
