package rangedb_test

import (
	"bufio"
	"context"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"rangedb"
)

var (
	ctx = context.Background()
	db  *rangedb.Client
)

// TestMain starts an empty database for the examples, with the rangedb-cli of RANGEDB_BIN_DIR or else of PATH.
func TestMain(m *testing.M) {
	program := filepath.Join(os.Getenv("RANGEDB_BIN_DIR"), "rangedb-cli")
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "RANGEDB_") {
			check(os.Unsetenv(name))
		}
	}
	server := exec.Command(program, "dev", "--temporary")
	output, err := server.StdoutPipe()
	check(err)
	check(server.Start())
	defer server.Wait()
	defer server.Process.Signal(os.Interrupt)
	ready, err := bufio.NewReader(output).ReadString('\n')
	check(err)
	check(os.Setenv("RANGEDB_ENDPOINTS", strings.TrimPrefix(strings.Fields(ready)[1], "grpc=")))
	db, err = rangedb.New(rangedb.Config{})
	check(err)
	defer db.Close()
	m.Run()
}

// check panics, so that the database is stopped.
func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}
