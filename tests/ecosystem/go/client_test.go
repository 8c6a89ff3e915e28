package tests

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protoregistry"

	"rangedb"
	"rangedb/internal/wire"
)

// listed returns "key=value" for each entry, without the prefix.
func listed(prefix string, entries iter.Seq2[rangedb.Entry, error]) string {
	var texts []string
	for entry, err := range entries {
		texts = append(texts, strings.TrimPrefix(entry.Key, prefix)+"="+value(entry, err))
	}
	return strings.Join(texts, " ")
}

func lastError[T any](elements iter.Seq2[T, error]) (last error) {
	for _, last = range elements {
	}
	return last
}

// breakAfter ends the first call of a method after so many responses.
func breakAfter(method string, responses int32) func(message) error {
	var passed atomic.Int32
	return func(m message) error {
		if m.method == method && m.isResponse && passed.Add(1) == responses+1 {
			return status.Error(codes.Unavailable, "broken")
		}
		return nil
	}
}

func TestTheMessagesAreNotInTheGlobalRegistry(t *testing.T) {
	equal(t, protoregistry.GlobalFiles.NumFilesByPackage("rangedb.v1"), 0)
	is(t, errorOf(protoregistry.GlobalTypes.FindMessageByName("rangedb.v1.GetRequest")), protoregistry.NotFound)
}

func TestMistakesAreRefusedBeforeAnythingIsSent(t *testing.T) {
	p := newProxy(t, dev())
	ctx, db, key := connect(t, p.address)
	for i, err := range []error{
		errorOf(db.DeleteRange(ctx, rangedb.Prefix(""))),
		errorOf(db.DeleteRange(ctx, rangedb.Span{Start: key})),
		errorOf(db.DeleteRange(ctx, rangedb.Span{End: key})),
		errorOf(db.Get(ctx, "")),
		errorOf(db.Get(ctx, key, rangedb.At(0))),
		errorOf(db.Get(ctx, key, rangedb.At(1), rangedb.Follower())),
		errorOf(db.Put(ctx, key, nil, rangedb.IfVersion(0))),
		errorOf(db.Put(ctx, key, nil, rangedb.TTL(0))),
		errorOf(db.Put(ctx, key, nil, rangedb.TTL(60))),
		errorOf(db.Put(ctx, key, nil, rangedb.Option{})),
		errorOf(db.Put(ctx, key, append(large, 0))),
		errorOf(db.Delete(ctx, key, rangedb.IfAbsent())),
		errorOf(db.Batch(ctx, nil)),
		errorOf(db.Batch(ctx, []rangedb.Write{rangedb.Put(key, nil, rangedb.IfAbsent())})),
		errorOf(db.Batch(ctx, []rangedb.Write{rangedb.Delete(key)}, rangedb.VersionIs(key, 0))),
		errorOf(db.Lock(ctx, "")),
		errorOf(db.Watch(ctx, rangedb.Key(key), rangedb.Kinds("puts"))),
		lastError(db.Range(ctx, rangedb.Prefix(key), rangedb.Limit(-1))),
		lastError(db.Query(ctx, "SELECT $1", math.NaN())),
		errorOf(rangedb.New(rangedb.Config{Endpoints: []string{"http://127.0.0.1:8081"}})),
		errorOf(rangedb.New(rangedb.Config{Endpoints: []string{p.address}, Timeout: 5})),
		errorOf(rangedb.New(rangedb.Config{User: "ann", Password: "without TLS"})),
		errorOf(rangedb.New(rangedb.Config{CertsDir: t.TempDir()})),
	} {
		if !errors.Is(err, rangedb.ErrInvalidArgument) {
			t.Errorf("mistake %d: %v", i, err)
		}
	}
	cancelled, cancel := context.WithCancel(ctx)
	cancel()
	err := errorOf(db.Put(cancelled, key, nil))
	is(t, err, context.Canceled)
	equal(t, errors.Is(err, rangedb.ErrOutcomeUnknown), false)
	db.Close()
	is(t, errorOf(db.Get(ctx, key)), rangedb.ErrClosed)
	equal(t, len(p.received()), 0)
}

func TestKeysKeepTheirConditionsAndTimesToLive(t *testing.T) {
	ctx, db, key := connect(t, dev())
	first := must(db.Put(ctx, key, large[:5000], rangedb.TTL(time.Hour)))
	failed, _ := errors.AsType[*rangedb.ConditionFailedError](errorOf(db.Put(ctx, key, nil, rangedb.IfAbsent())))
	equal(t, len(failed.Current.Value), 5000)
	equal(t, must(db.Get(ctx, key)).TTL > time.Minute, true)
	second := must(db.Touch(ctx, key, rangedb.IfVersion(first)))
	equal(t, must(db.Get(ctx, key, rangedb.Follower())).TTL, 0)
	is(t, errorOf(db.Increment(ctx, key, 1)), rangedb.ErrNotANumber)
	is(t, errorOf(db.Delete(ctx, key, rangedb.IfVersion(first))), rangedb.ErrConditionFailed)
	must(db.DeleteRange(ctx, rangedb.Prefix(key)))
	equal(t, value(db.Get(ctx, key, rangedb.MaxAge(time.Minute))), "absent")
	equal(t, must(db.Count(ctx, rangedb.Prefix(key), rangedb.At(second))), 1)
	equal(t, rangedb.Prefix("a\xfe\xff"), rangedb.Span{Start: "a\xfe\xff", End: "a\xff"})
}

func TestARangeAndAQueryGoOnAtTheirVersion(t *testing.T) {
	p := newProxy(t, dev())
	ctx, db, prefix := connect(t, p.address)
	var writes []rangedb.Write
	for i := range 9 {
		writes = append(writes, rangedb.Put(fmt.Sprint(prefix, i), fmt.Appendf(nil, `{"text": "%s"}`, large[:900<<10])))
	}
	version := must(db.Batch(ctx, writes))
	for _, options := range [][]rangedb.Option{nil, {rangedb.Limit(100)}, {rangedb.Limit(2000), rangedb.Reverse()}} {
		p.intercept(breakAfter("Range", 1))
		var keys []string
		for entry, err := range db.Range(ctx, rangedb.Prefix(prefix), options...) {
			is(t, err, nil)
			if keys = append(keys, entry.Key); len(keys) == 1 {
				must(db.Put(ctx, prefix+"4-later", nil))
			}
			equal(t, entry.Version, version)
		}
		equal(t, len(slices.Compact(keys)), 9)
		equal(t, strings.Count(strings.Join(p.methods(), " "), "Range") > 1, true)
		must(db.Delete(ctx, prefix+"4-later"))
	}
	p.intercept(breakAfter("Execute", 2))
	var keys string
	var summary rangedb.QuerySummary
	for row, err := range db.Query(ctx, "SELECT _key, text FROM $1", prefix, rangedb.Summary(&summary)) {
		var key, text string
		is(t, errors.Join(err, row.Scan(&key, &text)), nil)
		keys += strings.TrimPrefix(key, prefix)
		must(db.Delete(ctx, prefix+"8"))
	}
	equal(t, keys, "012345678")
	equal(t, strings.Join(summary.Columns, " "), "_key text")
	equal(t, strings.Count(strings.Join(p.methods(), " "), "Execute"), 2)
}

func TestAQueryKeepsBytesAndIntegers(t *testing.T) {
	ctx, db, prefix := connect(t, dev())
	must(db.Put(ctx, prefix+"\xff", []byte(`{"n": 9007199254740993}`)))
	rows := 0
	for row, err := range db.Query(ctx, "SELECT _key, n, missing FROM $1 WHERE _key IN ($2) AND n = $3", prefix, []string{prefix + "\xff"}, 1<<53+1) {
		var key string
		var number any
		missing := 7
		is(t, errors.Join(err, row.Scan(&key, &number, &missing)), nil)
		equal(t, fmt.Sprint(key, " ", number, " ", missing), prefix+"\xff 9007199254740993 0")
		rows++
	}
	equal(t, rows, 1)
}

func TestATransactionReadsItsOwnWrites(t *testing.T) {
	ctx, db, p := connect(t, dev())
	must(db.Batch(ctx, []rangedb.Write{rangedb.Put(p+"a", []byte("1")), rangedb.Put(p+"c", []byte("3")), rangedb.Put(p+"e", []byte("5"))}))
	const all = "b=2 c=13 d=4 e=5 f="
	must(db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
		buffer := []byte("1")
		check(errors.Join(tx.Delete(p+"a"), tx.Put(p+"b", buffer), tx.Increment(p+"b", 1), tx.Increment(p+"c", 10), tx.Increment(p+"d", 4), tx.Put(p+"f", nil)))
		buffer[0] = '7'
		equal(t, listed(p, tx.Range(ctx, rangedb.Prefix(p))), all)
		equal(t, listed(p, tx.Range(ctx, rangedb.Prefix(p), rangedb.Limit(2))), "b=2 c=13")
		equal(t, listed(p, tx.Range(ctx, rangedb.Prefix(p), rangedb.Limit(2), rangedb.Reverse(), rangedb.AfterKey(p+"f"))), "e=5 d=4")
		equal(t, listed(p, tx.Range(ctx, rangedb.Prefix(p), rangedb.KeysOnly(), rangedb.AfterKey(p+"c"))), "d= e= f=")
		equal(t, listed(p, tx.Range(ctx, rangedb.Prefix(p), rangedb.AfterKey(p+"\xff")))+listed(p, tx.Range(ctx, rangedb.Prefix(p), rangedb.Limit(0))), "")
		entries := must(tx.GetMany(ctx, p+"a", p+"e", p+"c"))
		equal(t, value(entries[0], nil)+value(entries[1], nil)+value(entries[2], nil)+value(tx.Get(ctx, p+"d")), "absent5134")
		return nil
	}))
	equal(t, listed(p, db.Range(ctx, rangedb.Prefix(p))), all)
}

func TestATransactionConflictsOnlyWithWhatItsLoopHasSeen(t *testing.T) {
	ctx, db, p := connect(t, dev())
	_, rival, _ := connect(t, dev())
	must(db.Put(ctx, p+"jobs/3", nil))
	for written, wanted := range map[string]int{"jobs/5": 1, "jobs/1": 2} {
		runs := 0
		must(db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
			for range tx.Range(ctx, rangedb.Prefix(p+"jobs/")) {
				break
			}
			if runs++; runs == 1 {
				must(rival.Put(ctx, p+written, nil))
			}
			return tx.Put(p+"taken", nil)
		}))
		equal(t, runs, wanted)
	}
}

func TestASlowTransactionGetsItsTurn(t *testing.T) {
	p := newProxy(t, dev())
	ctx, db, key := connect(t, p.address)
	_, rival, _ := connect(t, dev())
	var isReserved atomic.Bool
	p.intercept(func(m message) error {
		isReserved.Store(slices.ContainsFunc(m.results(), func(it *wire.PipelineResult) bool { return it.GetBegun().GetReserved() }))
		return nil
	})
	// Each run loses until the retry token reserves the key. The function then fails, which must end the reservation.
	errReserved := errors.New("the rival waits")
	_, err := db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
		must(tx.Get(ctx, key))
		if isReserved.Load() {
			return errReserved
		}
		must(rival.Increment(ctx, key, 1))
		return tx.Put(key, []byte("0"))
	})
	equal(t, err, errReserved)
	equal(t, p.methods()[len(p.methods())-1], "Rollback")
}

func TestAMisusedTransactionDoesNotCommit(t *testing.T) {
	ctx, db, p := connect(t, dev())
	var ended *rangedb.Tx
	for name, misuse := range map[string]func(context.Context, *rangedb.Tx){
		"ignored error": func(_ context.Context, tx *rangedb.Tx) { _ = tx.Put("", nil) },
		"write after a read": func(ctx context.Context, tx *rangedb.Tx) {
			must(tx.Get(ctx, p+"read"))
			is(t, errorOf(db.Put(ctx, p+"read", nil)), rangedb.ErrInvalidArgument)
		},
		"nested": func(ctx context.Context, tx *rangedb.Tx) {
			equal(t, listed(p, tx.Range(ctx, rangedb.Prefix(p+"read"))), "")
			is(t, errorOf(db.Batch(ctx, []rangedb.Write{rangedb.Put(p+"read", nil)})), rangedb.ErrInvalidArgument)
		},
		"read after a write": func(ctx context.Context, tx *rangedb.Tx) {
			must(db.Increment(ctx, p+"outside", 1))
			must(tx.Get(ctx, p+"outside"))
		},
	} {
		_, err := db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
			ended = tx
			misuse(ctx, tx)
			return tx.Put(p+name, nil)
		})
		is(t, err, rangedb.ErrInvalidArgument)
	}
	is(t, ended.Put(p+"late", nil), rangedb.ErrTxDone)
	is(t, errorOf(ended.Get(ctx, p+"late")), rangedb.ErrTxDone)
	equal(t, listed(p, db.Range(ctx, rangedb.Prefix(p))), "outside=1")
}

func TestAReadThroughTheClientLosesNoUpdate(t *testing.T) {
	unrelated, db, p := connect(t, dev())
	_, rival, _ := connect(t, dev())
	for name, read := range map[string]func(ctx context.Context, key string) string{
		"get": func(ctx context.Context, key string) string { return value(db.Get(ctx, key)) },
		"many": func(ctx context.Context, key string) string {
			return value(must(db.GetMany(ctx, []string{p, key}))[1], nil)
		},
		"range": func(ctx context.Context, key string) string {
			return listed(key, db.Range(ctx, rangedb.Prefix(key)))[1:]
		},
		"count": func(ctx context.Context, key string) string {
			must(db.Count(ctx, rangedb.Key(key)))
			return value(rival.Get(ctx, key))
		},
		"query": func(ctx context.Context, key string) (cell string) {
			for row, err := range db.Query(ctx, "SELECT _value FROM $1", key) {
				cell = must(row, err).Cells[0]
			}
			return cell
		},
		"nested": func(ctx context.Context, key string) (text string) {
			must(db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
				text = value(tx.Get(ctx, key))
				return nil
			}))
			return text
		},
		"overflow": func(ctx context.Context, key string) string {
			text := value(db.Get(ctx, key))
			for range 3 {
				must(db.GetMany(ctx, slices.Repeat([]string{"other"}, 8000)))
			}
			return text
		},
	} {
		for _, usesOwnContext := range []bool{true, false} {
			key, runs := p+name, 0
			must(db.Put(unrelated, key, []byte("1")))
			must(db.Transact(unrelated, func(ctx context.Context, tx *rangedb.Tx) error {
				if !usesOwnContext {
					ctx = unrelated
				}
				text := read(ctx, key)
				if runs++; runs == 1 {
					must(rival.Increment(unrelated, key, 1))
				}
				return tx.Put(key, []byte(text+"0"))
			}))
			equal(t, fmt.Sprint(name, " ", value(db.Get(unrelated, key)), " ", runs), name+" 20 2")
		}
	}
}

func TestOnlyAnEarlyReadOfItsKeysRepeatsATransaction(t *testing.T) {
	unrelated, db, p := connect(t, dev())
	runs := 0
	must(db.Transact(unrelated, func(ctx context.Context, tx *rangedb.Tx) error {
		runs++
		must(db.Get(unrelated, p+"other"))
		must(db.Get(ctx, p+"written"))
		must(db.Get(unrelated, p+"written"))
		return tx.Put(p+"written", nil)
	}))
	equal(t, runs, 1)
}

func TestTheLastMessageOfALargeCommitHasItsReads(t *testing.T) {
	ctx, db, p := connect(t, dev())
	_, rival, _ := connect(t, dev())
	runs := 0
	must(db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
		must(tx.Get(ctx, p+"read"))
		if runs++; runs == 1 {
			must(rival.Put(ctx, p+"read", nil))
		}
		return errors.Join(tx.Put(p+"a", large[:1<<20]), tx.Put(p+"b", large[:1<<20]))
	}))
	equal(t, runs, 2)
	equal(t, must(db.Count(ctx, rangedb.Prefix(p))), 3)
}

func TestACancelledCommitIsUnknown(t *testing.T) {
	p := newProxy(t, dev())
	ctx, db, key := connect(t, p.address)
	for _, isApplied := range []bool{false, true} {
		own, cancel := context.WithCancel(ctx)
		p.intercept(func(m message) error {
			if m.method == "Commit" && m.isResponse == isApplied {
				cancel()
				<-m.ctx.Done()
				return m.ctx.Err()
			}
			return nil
		})
		_, err := db.Batch(own, []rangedb.Write{rangedb.Put(key, nil)})
		cancel()
		unknown, _ := errors.AsType[*rangedb.OutcomeUnknownError](err)
		_, applied, err := unknown.Resolve(ctx)
		is(t, err, nil)
		equal(t, applied, isApplied)
		equal(t, must(db.Get(ctx, key)).Found, isApplied)
	}
}

func TestAWatchGoesOnAtAnotherGateway(t *testing.T) {
	proxies := []*proxy{newProxy(t, dev()), newProxy(t, dev())}
	ctx, db, p := connect(t, proxies[0].address, proxies[1].address)
	_, writer, _ := connect(t, dev())
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	// The first call of a client may reach both gateways.
	must(db.Get(ctx, p))
	watch := must(db.Watch(ctx, rangedb.Prefix(p), rangedb.Previous()))
	next := func(count int) (texts []string) {
		for change, err := range watch.Changes() {
			is(t, err, nil)
			text := fmt.Sprint(change.Kind, " ", strings.TrimPrefix(change.Key, p), " ", len(change.Value), " ", len(change.Previous.Value))
			if texts = append(texts, text); len(texts) == count {
				break
			}
		}
		return texts
	}
	first := must(writer.Put(ctx, p+"a", []byte("1")))
	equal(t, next(1)[0], "put a 1 0")
	equal(t, watch.Version() >= first, true)
	// The next gateway fails within a transaction that needs several responses.
	for _, it := range proxies {
		if slices.Contains(it.methods(), "Watch") {
			it.server.Stop()
		} else {
			var parts atomic.Int32
			it.intercept(func(m message) error {
				if len(m.bytes()) > 1<<20 && parts.Add(1) == 2 {
					return status.Error(codes.Unavailable, "broken")
				}
				return nil
			})
			defer func() { equal(t, parts.Load() > 2, true) }()
		}
	}
	second := must(writer.Batch(ctx, []rangedb.Write{rangedb.Put(p+"a", large[:3<<20]), rangedb.Put(p+"b", large[:3<<20]), rangedb.Put(p+"c", large[:3<<20])}))
	must(writer.DeleteRange(ctx, rangedb.Prefix(p)))
	equal(t, next(1)[0], "put a 3145728 1")
	equal(t, watch.Version() < second, true)
	equal(t, strings.Join(next(3), ", "), "put b 3145728 0, put c 3145728 0, delete_range  0 0")
	watch.Close()
	equal(t, len(next(1)), 0)
	again := must(db.Watch(ctx, rangedb.Prefix(p), rangedb.AfterVersion(second)))
	for change, err := range again.Changes() {
		is(t, err, nil)
		equal(t, change.Kind, rangedb.ChangeDeleteRange)
		again.Close()
	}
}

func TestCallsLeaveAGatewayThatHangs(t *testing.T) {
	proxies := []*proxy{newProxy(t, dev()), newProxy(t, dev())}
	ctx, db, key := connect(t, proxies[0].address, proxies[1].address)
	must(db.Put(ctx, key, []byte("0")))
	for _, it := range proxies {
		if slices.Contains(it.methods(), "Put") {
			it.intercept(func(m message) error {
				if m.isResponse {
					<-m.ctx.Done()
				}
				return m.ctx.Err()
			})
		}
	}
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	concurrently(8, func(int) { is(t, errorOf(db.Increment(ctx, key, 1)), nil) })
	equal(t, value(db.Get(t.Context(), key)), "8")
}

func TestWithoutAGatewayAWriteFailsAsNotApplied(t *testing.T) {
	p := newProxy(t, dev())
	p.server.Stop()
	_, err := connectWith(t, rangedb.Config{Endpoints: []string{p.address}, Timeout: 200 * time.Millisecond}).Put(t.Context(), "key", nil)
	is(t, err, rangedb.ErrUnavailable, context.DeadlineExceeded)
	equal(t, strings.Contains(err.Error(), "refused") && strings.Contains(err.Error(), "TLS"), false)
}

func TestAClientStaysWithinOneCluster(t *testing.T) {
	other, process := startDev()
	defer stop(process)
	ctx, key := t.Context(), t.Name()
	var mixed *rangedb.Client
	// A gateway that is too slow for the first comparison is checked only when it gets a call.
	waitUntil("a client meets both clusters", func() bool {
		_, mixed, _ = connect(t, dev(), other)
		return errors.Is(errorOf(mixed.Get(ctx, key)), rangedb.ErrInvalidArgument)
	})
	first, second := newProxy(t, dev()), newProxy(t, other)
	second.intercept(func(message) error { return status.Error(codes.Unavailable, "not yet") })
	_, db, _ := connect(t, first.address, second.address)
	must(db.Put(ctx, key, nil))
	first.server.Stop()
	second.intercept(nil)
	failed, _ := errors.AsType[*rangedb.Error](errorOf(db.Get(ctx, key)))
	equal(t, failed.Field == "Endpoints" && strings.Contains(failed.Message, "has been replaced"), true)
	stop(process)
	equal(t, value(mixed.Get(ctx, key)), "")
}
