package scenarios

// Translates the steps of one scenario into calls of the client, and compares their results.

import (
	"context"
	"encoding/json/v2"
	"errors"
	"fmt"
	"iter"
	"reflect"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"rangedb"
)

var (
	errApplication = errors.New("an error of the application")
	errorsByName   = map[string]error{
		"condition_failed":  rangedb.ErrConditionFailed,
		"invalid_argument":  rangedb.ErrInvalidArgument,
		"permission_denied": rangedb.ErrPermissionDenied,
		"not_a_number":      rangedb.ErrNotANumber,
		"overflow":          rangedb.ErrOverflow,
		"lock_timeout":      rangedb.ErrLocked,
		"lock_lost":         rangedb.ErrLockLost,
		"application":       errApplication,
	}
	isolations = map[string]rangedb.IsolationLevel{
		"serializable": rangedb.Serializable, "snapshot": rangedb.Snapshot, "read_committed": rangedb.ReadCommitted,
	}
)

type runner struct {
	ctx    context.Context
	db     *rangedb.Client
	proxy  *process
	prefix string
	// By their names. A handle is a *rangedb.Watch or a *rangedb.Lock.
	versions, handles sync.Map
	// The steps `meet` that have begun. The last one closes `met`.
	arrivals atomic.Uint64
	met      chan struct{}
}

// run hides the kind of a step's error, so that the step around it cannot take it for the one that it expects.
func (r *runner) run(steps []step, call func(step) (uint64, error)) error {
	for i, s := range steps {
		version, err := call(s)
		if err := r.checkOutcome(s, version, err); err != nil {
			return fmt.Errorf("step %d (%s): %v", i+1, s.Do, err)
		}
	}
	return nil
}

func (r *runner) checkOutcome(s step, version uint64, err error) error {
	if s.Error != "" {
		if err == nil || !errors.Is(err, errorsByName[s.Error]) {
			return fmt.Errorf("the error is %v, not %s", err, s.Error)
		}
		if failed, ok := errors.AsType[*rangedb.ConditionFailedError](err); ok {
			version = failed.Current.Version
		}
		return r.checkVersion(version, s.Version)
	}
	if err != nil || s.Save == "" {
		return err
	}
	for name, earlier := range r.versions.Range {
		if version <= earlier.(uint64) {
			return fmt.Errorf("version %d is not above %s", version, name)
		}
	}
	r.versions.Store(s.Save, version)
	return same(version > 0, true)
}

// call returns the version of the step, if it has one.
func (r *runner) call(s step) (uint64, error) {
	ctx, db, key, options := r.ctx, r.db, r.key(s, s.Key), r.options(s)
	switch s.Do {
	case "put":
		return db.Put(ctx, key, []byte(*s.Value), options...)
	case "delete":
		return db.Delete(ctx, key, options...)
	case "delete_range":
		return db.DeleteRange(ctx, r.span(s))
	case "set_ttl":
		return db.Touch(ctx, key, options...)
	case "batch":
		return r.batch(s)
	case "increment":
		sum, err := db.Increment(ctx, key, s.By, options...)
		if err != nil || s.Value == nil {
			return 0, err
		}
		return 0, same(strconv.FormatInt(sum, 10), string(*s.Value))
	case "get":
		entry, err := db.Get(ctx, key, options...)
		return 0, r.checkEntry(s, entry, err)
	case "get_many":
		entries, err := db.GetMany(ctx, r.keys(s), options...)
		return 0, checkValues(s, entries, err)
	case "range":
		return 0, r.checkRange(s, db.Range(ctx, r.span(s), options...))
	case "count":
		count, err := db.Count(ctx, r.span(s), options...)
		return 0, errors.Join(err, same(count, s.Count))
	case "query":
		return 0, r.query(s)
	case "transact":
		return r.transact(s)
	case "watch":
		watch, err := db.Watch(ctx, r.span(s), options...)
		r.handles.Store(s.Handle, watch)
		return 0, err
	case "changes":
		return 0, r.changes(s)
	case "lock", "try_lock":
		return r.lock(s)
	case "release":
		return 0, named[*rangedb.Lock](&r.handles, s.Handle).Release(ctx)
	case "together":
		return 0, r.together(s)
	case "lose", "lost":
		members := map[string]any{"do": s.Do, "answers": s.Answers, "requests": s.Requests, "of": s.Of, "shared": s.Shared}
		line, err := json.Marshal(members)
		return 0, errors.Join(err, same(r.proxy.ask(line), "ok"))
	}
	return 0, errors.New("the step is unknown")
}

func (r *runner) callIn(ctx context.Context, tx *rangedb.Tx, s step) error {
	key := r.key(s, s.Key)
	switch s.Do {
	case "get":
		entry, err := tx.Get(ctx, key)
		return r.checkEntry(s, entry, err)
	case "get_many":
		entries, err := tx.GetMany(ctx, r.keys(s)...)
		return checkValues(s, entries, err)
	case "range":
		return r.checkRange(s, tx.Range(ctx, r.span(s), r.options(s)...))
	case "put":
		return tx.Put(key, []byte(*s.Value), r.options(s)...)
	case "delete":
		return tx.Delete(key)
	case "outside":
		return r.run(s.Steps, r.call)
	case "fail":
		return errApplication
	case "meet":
		if r.arrivals.Add(1) == s.Count {
			close(r.met)
		}
		select {
		case <-r.met:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return fmt.Errorf("%s is no step of transactions", s.Do)
}

func (r *runner) transact(s step) (version uint64, err error) {
	runs := 0
	run := func(ctx context.Context, tx *rangedb.Tx) error {
		if runs++; runs > len(s.Runs) {
			return errors.New("one run too many")
		}
		for _, it := range s.Runs[runs-1] {
			if err := r.callIn(ctx, tx, it); err != nil {
				return err
			}
		}
		return nil
	}
	if s.Guard != "" {
		version, err = named[*rangedb.Lock](&r.handles, s.Guard).Transact(r.ctx, run)
	} else {
		version, err = r.db.Transact(r.ctx, run, r.options(s)...)
	}
	if runs != len(s.Runs) {
		return 0, fmt.Errorf("%d runs, and then: %v", runs, err)
	}
	return version, err
}

func (r *runner) together(s step) error {
	var running sync.WaitGroup
	errs := make([]error, len(s.Branches))
	for i, steps := range s.Branches {
		running.Go(func() { errs[i] = r.run(steps, r.call) })
	}
	running.Wait()
	return errors.Join(errs...)
}

func (r *runner) batch(s step) (uint64, error) {
	var writes []rangedb.Write
	for _, it := range s.Writes {
		if key := r.key(s, it[0]); it[1] == nil {
			writes = append(writes, rangedb.Delete(key))
		} else {
			writes = append(writes, rangedb.Put(key, []byte(*it[1])))
		}
	}
	var conditions []rangedb.Condition
	for _, it := range s.Conditions {
		switch key := r.key(s, it.Key); {
		case it.Version != "":
			conditions = append(conditions, rangedb.VersionIs(key, r.version(it.Version)))
		case it.Value != nil:
			conditions = append(conditions, rangedb.ValueIs(key, []byte(*it.Value)))
		case it.Exists:
			conditions = append(conditions, rangedb.Exists(key))
		default:
			conditions = append(conditions, rangedb.Absent(key))
		}
	}
	return r.db.Batch(r.ctx, writes, conditions...)
}

func (r *runner) lock(s step) (uint64, error) {
	ctx, acquire := r.ctx, r.db.Lock
	if s.TimeoutMs > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Duration(s.TimeoutMs)*time.Millisecond)
		defer cancel()
	}
	if s.Do == "try_lock" {
		acquire = r.db.TryLock
	}
	lock, err := acquire(ctx, r.key(s, s.Name), r.options(s)...)
	if errors.Is(err, rangedb.ErrUnavailable) && s.TimeoutMs > 0 && r.ctx.Err() == nil {
		// The deadline of a context is exact, and on a busy machine it passes before the first answer.
		s.TimeoutMs *= 2
		return r.lock(s)
	}
	if s.Do == "try_lock" && !s.Acquired {
		return 0, same(errors.Is(err, rangedb.ErrLocked), true)
	}
	if err != nil {
		return 0, err
	}
	r.handles.Store(s.Handle, lock)
	return lock.Token(), nil
}

func (r *runner) query(s step) error {
	rows := []map[string]any{}
	for row, err := range r.db.Query(r.ctx, strings.ReplaceAll(s.SQL, "PREFIX/", r.prefix), s.Parameters...) {
		cells := map[string]any{}
		for i, name := range row.Columns {
			var cell any
			err = errors.Join(err, decode([]byte(row.Cells[i]), &cell))
			cells[name] = cell
		}
		if err != nil {
			return err
		}
		rows = append(rows, cells)
	}
	return same(rows, s.Rows)
}

func (r *runner) changes(s step) error {
	expected := s.Changes
	for found, err := range named[*rangedb.Watch](&r.handles, s.Handle).Changes() {
		it := expected[0]
		err = errors.Join(err, same(string(found.Kind), it.Kind), same(found.Key, r.key(s, it.Key)))
		err = errors.Join(err, r.checkVersion(found.Version, it.Version))
		if it.Value != nil {
			err = errors.Join(err, same(data(found.Value), *it.Value))
		}
		if it.Previous != nil {
			var previous *data
			err = errors.Join(err, decode(it.Previous, &previous), checkValue(found.Previous, previous))
		}
		if expected = expected[1:]; err != nil || len(expected) == 0 {
			return err
		}
	}
	return errors.New("the watch has ended")
}

func (r *runner) checkEntry(s step, entry rangedb.Entry, err error) error {
	if err != nil {
		return err
	}
	if s.Expires != nil {
		err = same(entry.TTL > 0, *s.Expires)
	}
	return errors.Join(err, checkValue(entry, s.Value), r.checkVersion(entry.Version, s.Version))
}

func (r *runner) checkRange(s step, entries iter.Seq2[rangedb.Entry, error]) error {
	var found, expected [][2]string
	for entry, err := range entries {
		if err != nil {
			return err
		}
		found = append(found, [2]string{entry.Key, string(entry.Value)})
	}
	for _, it := range s.Entries {
		expected = append(expected, [2]string{r.key(s, it[0]), string(*it[1])})
	}
	return same(found, expected)
}

func checkValues(s step, entries []rangedb.Entry, err error) error {
	if err != nil || len(entries) != len(s.Values) {
		return errors.Join(err, same(len(entries), len(s.Values)))
	}
	for i, entry := range entries {
		err = errors.Join(err, checkValue(entry, s.Values[i]))
	}
	return err
}

func checkValue(entry rangedb.Entry, expected *data) error {
	if expected == nil || !entry.Found {
		return same(entry.Found, expected != nil)
	}
	return same(data(entry.Value), *expected)
}

func (r *runner) checkVersion(found uint64, name string) error {
	if name == "" {
		return nil
	}
	return same(found, r.version(name))
}

// options has one for each member of the step that is an option. The client refuses those that a call does not take.
func (r *runner) options(s step) (options []rangedb.Option) {
	add := func(isGiven bool, option rangedb.Option) {
		if isGiven {
			options = append(options, option)
		}
	}
	var kinds []rangedb.ChangeKind
	for _, name := range s.Kinds {
		kinds = append(kinds, rangedb.ChangeKind(name))
	}
	add(kinds != nil, rangedb.Kinds(kinds...))
	add(s.TTLMs > 0, rangedb.TTL(time.Duration(s.TTLMs)*time.Millisecond))
	add(s.IfAbsent, rangedb.IfAbsent())
	add(s.IfVersion != "", rangedb.IfVersion(r.version(s.IfVersion)))
	add(s.At != "", rangedb.At(r.version(s.At)))
	add(s.After != "", rangedb.AfterVersion(r.version(s.After)))
	add(s.AfterKey != nil, rangedb.AfterKey(r.key(s, s.AfterKey)))
	add(s.Limit > 0, rangedb.Limit(s.Limit))
	add(s.Reverse, rangedb.Reverse())
	add(s.KeysOnly, rangedb.KeysOnly())
	add(s.Previous, rangedb.Previous())
	add(s.Isolation != "", rangedb.Isolation(isolations[s.Isolation]))
	return options
}

func (r *runner) span(s step) rangedb.Span {
	switch {
	case s.Prefix != nil:
		return rangedb.Prefix(r.key(s, s.Prefix))
	case s.Key != nil:
		return rangedb.Key(r.key(s, s.Key))
	}
	return rangedb.Span{Start: r.key(s, s.Start), End: r.key(s, s.End)}
}

func (r *runner) keys(s step) (keys []string) {
	for _, it := range s.Keys {
		keys = append(keys, r.key(s, it))
	}
	return keys
}

func (r *runner) key(s step, key *data) string {
	switch {
	case key == nil:
		return ""
	case s.Absolute:
		return string(*key)
	}
	return r.prefix + string(*key)
}

func (r *runner) version(name string) uint64 {
	if name == "" {
		return 0
	}
	return named[uint64](&r.versions, name)
}

// named panics if the scenario has not defined the name.
func named[T any](values *sync.Map, name string) T {
	value, _ := values.Load(name)
	return value.(T)
}

func same[T any](found, expected T) error {
	if !reflect.DeepEqual(found, expected) {
		return fmt.Errorf("found %.500s, not %.500s", fmt.Sprint(found), fmt.Sprint(expected))
	}
	return nil
}
