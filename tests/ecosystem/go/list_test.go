package tests

import (
	"context"
	"fmt"
	"iter"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"rangedb"
	"rangedb/internal/wire"
)

// listedLevel returns "key=IsPrefix" for each entry, without the prefix.
func listedLevel(prefix string, entries iter.Seq2[rangedb.ListEntry, error]) string {
	var texts []string
	for entry, err := range entries {
		check(err)
		texts = append(texts, fmt.Sprint(strings.TrimPrefix(entry.Key, prefix), "=", entry.IsPrefix))
	}
	return strings.Join(texts, " ")
}

func TestADirectoryIsListedWithOneCall(t *testing.T) {
	p := newProxy(t, dev())
	ctx, db, prefix := connect(t, p.address)
	for _, name := range []string{"a/1", "a/2", "b", "c/d/e"} {
		must(db.Put(ctx, prefix+name, nil))
	}
	p.intercept(func(message) error { return nil })
	equal(t, listedLevel(prefix, db.List(ctx, prefix, "/")), "a/=true b=false c/=true")
	equal(t, strings.Join(p.methods(), " "), "Range")
	equal(t, listedLevel(prefix, db.List(ctx, prefix, "/", rangedb.AfterKey(prefix+"a/"), rangedb.Limit(1))), "b=false")
	is(t, errorOf(db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
		equal(t, listedLevel(prefix, tx.List(ctx, prefix, "/", rangedb.Reverse())), "c/=true b=false a/=true")
		check(tx.Delete(prefix + "c/d/e"))
		return lastError(tx.List(ctx, prefix, "/"))
	})), rangedb.ErrInvalidArgument)
}

func TestAListIsRefusedAfterASpanOfItsKeysIsDeleted(t *testing.T) {
	ctx, db, prefix := connect(t, dev())
	for _, name := range []string{"a/1", "a/2", "b"} {
		must(db.Put(ctx, prefix+name, nil))
	}
	is(t, errorOf(db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
		check(tx.DeleteRange(rangedb.Prefix(prefix + "a/")))
		equal(t, listedLevel(prefix, tx.List(ctx, prefix, "/", rangedb.AfterKey(prefix+"a0"))), "b=false")
		return lastError(tx.List(ctx, prefix, "/"))
	})), rangedb.ErrInvalidArgument)
}

func TestAGatewayThatIgnoresTheDelimiterIsDetected(t *testing.T) {
	p := newProxy(t, dev())
	ctx, db, prefix := connect(t, p.address)
	p.intercept(func(m message) error {
		if m.method == "Range" && !m.isResponse {
			var request wire.RangeRequest
			check(proto.Unmarshal(m.bytes(), &request))
			request.Prefix, request.Delimiter = nil, nil
			m.content.ProtoReflect().SetUnknown(must(proto.Marshal(&request)))
		}
		return nil
	})
	is(t, lastError(db.List(ctx, prefix, "/")), rangedb.ErrNotSupported)
}
