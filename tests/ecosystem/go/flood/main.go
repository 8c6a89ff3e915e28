// Writes batches until it is killed. tests/ecosystem/floods/measure.py gives the arguments.
package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"log"
	random "math/rand/v2"
	"os"
	"strings"
	"time"

	"rangedb"
)

func main() {
	var writers, batchKeys, keys, valueBytes int
	if _, err := fmt.Sscan(strings.Join(os.Args[2:], " "), &writers, &batchKeys, &keys, &valueBytes); err != nil {
		log.Fatal(err)
	}
	db, err := rangedb.New(rangedb.Config{Endpoints: os.Args[1:2]})
	if err != nil {
		log.Fatal(err)
	}
	value := make([]byte, valueBytes)
	rand.Read(value)
	for range writers {
		go write(db, batchKeys, keys, value)
	}
	select {}
}

func write(db *rangedb.Client, batchKeys, keys int, value []byte) {
	for {
		writes := make([]rangedb.Write, batchKeys)
		for i := range writes {
			writes[i] = rangedb.Put(fmt.Sprintf("/bench/%010d", random.N(keys)), value)
		}
		if _, err := db.Batch(context.Background(), writes); err != nil {
			time.Sleep(10 * time.Millisecond)
		}
	}
}
