// Package scenarios runs the scenarios that all clients share. tests/ecosystem/scenarios/README.md describes them.
package scenarios

import (
	"bufio"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"rangedb"
)

const (
	folder = "../../scenarios/"
	// For one run of a scenario while all others run, on a busy machine.
	limit = 120 * time.Second
	// Of a scenario whose calls did not happen to share a request.
	runsMax = 30
	// A starved process rightly loses a lock with a shorter time to live.
	shortLockMs = 20_000
)

func TestScenarios(t *testing.T) {
	text, err := os.ReadFile(folder + "scenarios.json")
	var all []scenario
	if err := errors.Join(err, decode(text, &all)); err != nil {
		t.Fatal(err)
	}
	all = slices.DeleteFunc(all, func(it scenario) bool { return it.Except["go"] != "" })
	cli := filepath.Join(os.Getenv("RANGEDB_BIN_DIR"), "rangedb-cli")
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "RANGEDB_") {
			os.Unsetenv(name)
		}
	}
	gateway := strings.TrimPrefix(strings.Fields(start(t, cli, "dev", "--temporary").ready)[1], "grpc=")

	// They run concurrently, because some wait for an expiry.
	var running sync.WaitGroup
	for _, it := range all {
		if !it.Lossy {
			running.Go(func() { t.Run(it.Name, func(t *testing.T) { runPatiently(t, gateway, nil, it.Steps) }) })
		}
	}
	running.Wait()
	proxy := start(t, "node", folder+"proxy.mjs", gateway)
	for _, it := range all {
		if it.Lossy {
			t.Run(it.Name, func(t *testing.T) { runPatiently(t, proxy.ready, proxy, it.Steps) })
		}
	}
}

// runPatiently repeats a scenario that has failed by chance. See "Repetitions" in the README of the scenarios.
func runPatiently(t *testing.T, endpoint string, proxy *process, steps []step) {
	for run := 1; ; run++ {
		hasStarved, err := runOnce(t.Context(), endpoint, proxy, steps)
		if err == nil {
			return
		}
		if hasStarved {
			for i := range steps {
				steps[i].TTLMs *= 2
			}
		} else if run >= runsMax || !strings.Contains(err.Error(), "not shared:") {
			t.Fatal(err)
		}
	}
}

func runOnce(ctx context.Context, endpoint string, proxy *process, steps []step) (hasStarved bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	db, err := rangedb.New(rangedb.Config{Endpoints: []string{endpoint}})
	if err != nil {
		return false, err
	}
	defer db.Close()
	r := &runner{ctx: ctx, db: db, proxy: proxy, prefix: rand.Text() + "/", met: make(chan struct{})}
	err = r.run(steps, r.call)
	return slices.ContainsFunc(steps, func(it step) bool {
		lock, _ := r.handles.Load(it.Handle)
		return it.Do == "lock" && 0 < it.TTLMs && it.TTLMs < shortLockMs && lock != nil && !lock.(*rangedb.Lock).Held()
	}), err
}

// process is a program that ends with the test.
type process struct {
	input  io.Writer
	output *bufio.Scanner
	// Its first line.
	ready string
}

func start(t *testing.T, program string, arguments ...string) *process {
	command := exec.CommandContext(t.Context(), program, arguments...)
	command.Cancel = func() error { return command.Process.Signal(os.Interrupt) }
	input, inputErr := command.StdinPipe()
	output, outputErr := command.StdoutPipe()
	if err := errors.Join(inputErr, outputErr, command.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { command.Wait() })
	lines := bufio.NewScanner(output)
	if !lines.Scan() {
		t.Fatalf("%s has ended", program)
	}
	return &process{input, lines, lines.Text()}
}

// ask sends a line, and returns the answer.
func (p *process) ask(line []byte) string {
	fmt.Fprintf(p.input, "%s\n", line)
	p.output.Scan()
	return p.output.Text()
}
