// Reads a key for each line of its input, and prints "ok" or the error. tests/ecosystem/names gives the address.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"

	"rangedb"
)

func main() {
	db, err := rangedb.New(rangedb.Config{Endpoints: os.Args[1:2]})
	if err != nil {
		log.Fatal(err)
	}
	for keys := bufio.NewScanner(os.Stdin); keys.Scan(); {
		if _, err := db.Get(context.Background(), keys.Text()); err != nil {
			fmt.Println(err)
		} else {
			fmt.Println("ok")
		}
	}
}
