package tests

import (
	"bufio"
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"rangedb"
)

func waitForWaiters(ctx context.Context, db *rangedb.Client, name string, waiters int) {
	waitUntil("the callers are in the line", func() bool {
		return strings.Count(listed(name, db.Range(ctx, rangedb.Prefix(name+"/.lock/lease/line/"))), "=") == waiters
	})
}

func TestLocksExcludeThoseOfTheRustClient(t *testing.T) {
	ctx, db, name := connect(t, dev())
	first := must(db.Lock(ctx, name, rangedb.TTL(patience)))
	command := exec.CommandContext(ctx, filepath.Join(programs, "rangedb-cli"), "--endpoints", dev(), "lock", name, "--ttl", "2m", "--",
		"sh", "-c", "echo $RANGEDB_LOCK_TOKEN; cat")
	input, output := must(command.StdinPipe()), bufio.NewReader(must(command.StdoutPipe()))
	check(command.Start())
	waitForWaiters(ctx, db, name, 1)
	written := must(first.Put(ctx, name+"data", nil))
	is(t, first.Release(ctx), nil)
	token := must(strconv.ParseUint(strings.TrimSpace(must(output.ReadString('\n'))), 10, 64))
	equal(t, first.Token() < written && written < token, true)

	is(t, errorOf(db.TryLock(ctx, name)), rangedb.ErrLocked)
	waited := make(chan *rangedb.Lock)
	go func() { waited <- must(db.Lock(ctx, name, rangedb.TTL(patience))) }()
	waitForWaiters(ctx, db, name, 1)
	check(input.Close())
	check(command.Wait())
	last := receive(waited)
	equal(t, last.Token() > token, true)
	is(t, last.Release(ctx), nil)
	equal(t, listed(name, db.Range(ctx, rangedb.Prefix(name+"/.lock/"))), "")
}

func TestWaitersHoldALockOneAtATime(t *testing.T) {
	ctx, db, name := connect(t, dev())
	var holders atomic.Int32
	concurrently(6, func(int) {
		for range 3 {
			lock := must(db.Lock(ctx, name, rangedb.TTL(patience)))
			equal(t, holders.Add(1), 1)
			is(t, errorOf(lock.Batch(ctx, []rangedb.Write{rangedb.Increment(name+"turns", 1)})), nil)
			holders.Add(-1)
			is(t, lock.Release(ctx), nil)
		}
	})
	equal(t, value(db.Get(ctx, name+"turns")), "18")
}

func TestAWaiterThatGivesUpLeavesTheLine(t *testing.T) {
	ctx, db, name := connect(t, dev())
	lock := must(db.Lock(ctx, name, rangedb.TTL(patience)))
	own, cancel := context.WithCancel(ctx)
	ended := make(chan error)
	go func() { ended <- errorOf(db.Lock(own, name)) }()
	waitForWaiters(ctx, db, name, 1)
	cancel()
	is(t, receive(ended), context.Canceled)
	waitForWaiters(ctx, db, name, 0)
	is(t, lock.Release(ctx), nil)
}

func TestABrokenLockRefusesItsWrites(t *testing.T) {
	ctx, db, name := connect(t, dev())
	_, rival, _ := connect(t, dev())
	lock := must(db.Lock(ctx, name, rangedb.TTL(patience)))
	_, err := lock.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
		must(rival.DeleteRange(ctx, rangedb.Prefix(name+"/.lock/")))
		equal(t, must(rival.TryLock(ctx, name)).Token() > lock.Token(), true)
		return tx.Put(name+"data", nil)
	})
	is(t, err, rangedb.ErrLockLost)
	receive(lock.Done())
	is(t, lock.Release(ctx), rangedb.ErrLockLost)
	is(t, lock.Release(ctx), nil)
	equal(t, value(db.Get(ctx, name+"data")), "absent")
	is(t, errorOf(db.TryLock(ctx, name)), rangedb.ErrLocked)
}

func TestALockSurvivesLostAnswersAndEndsWithoutRenewals(t *testing.T) {
	p := newProxy(t, dev())
	ctx, db, name := connect(t, p.address)
	must(db.Get(ctx, name))
	// A busy machine may rightly lose a short lock.
	for ttl := 2 * time.Second; ttl < patience; ttl *= 2 {
		var acquisitions, renewals atomic.Int32
		p.intercept(func(m message) error {
			if m.isResponse && ((m.method == "Conditional" && acquisitions.Add(1) == 1) || (m.method == "Put" && renewals.Add(1) == 1)) {
				return status.Error(codes.Unavailable, "lost")
			}
			return nil
		})
		lock := must(db.TryLock(ctx, fmt.Sprint(name, ttl), rangedb.TTL(ttl)))
		if waitUntil("four renewals", func() bool { return renewals.Load() > 4 || !lock.Held() }); lock.Held() {
			p.server.Stop()
			receive(lock.Done())
			is(t, errorOf(lock.Delete(ctx, name)), rangedb.ErrLockLost)
			return
		}
	}
	t.Error("the lock is never renewed")
}
