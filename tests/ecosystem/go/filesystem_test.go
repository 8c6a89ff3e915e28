package tests

// The example client/go/examples/filesystem.

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"testing"

	"rangedb"
	"rangedb/examples/filesystem"
)

// openVolume also returns the prefix of the volume's keys.
func openVolume(t *testing.T) (context.Context, *rangedb.Client, *filesystem.Volume, string) {
	ctx, db, unique := connect(t, dev())
	return ctx, db, must(filesystem.Open(db, strings.TrimSuffix(unique, "/"))), "fs/" + unique
}

// namesIn reads a directory in pages of two entries.
func namesIn(ctx context.Context, volume *filesystem.Volume, path string) string {
	var names []string
	for after := ""; ; after = names[len(names)-1] {
		page := must(volume.List(ctx, path, after, 2))
		for _, info := range page {
			names = append(names, info.Name)
		}
		if len(page) < 2 {
			return strings.Join(names, " ")
		}
	}
}

func chunksOf10Bytes(count int) []filesystem.Chunk {
	chunks := make([]filesystem.Chunk, count)
	for i := range chunks {
		chunks[i] = filesystem.Chunk{Object: fmt.Sprint("object-", i), Bytes: 10}
	}
	return chunks
}

func TestFilesystemHasAtMost300Lines(t *testing.T) {
	source := must(os.ReadFile("../../../client/go/examples/filesystem/filesystem.go"))
	equal(t, bytes.Count(source, []byte("\n")) <= 300, true)
}

func TestFilesystemCreatesRenamesAndLists(t *testing.T) {
	ctx, db, volume, prefix := openVolume(t)
	check(volume.Mkdir(ctx, "a"))
	check(volume.Mkdir(ctx, "a/sub"))
	for _, path := range []string{"a/x", "a/y", "a/z", "a/sub/deep"} {
		check(volume.Create(ctx, path))
		check(volume.Append(ctx, path, chunksOf10Bytes(20)...))
	}
	check(volume.Rename(ctx, "a", "b"))
	equal(t, namesIn(ctx, volume, "."), "b")
	equal(t, namesIn(ctx, volume, "b"), "sub x y z")

	check(volume.Rename(ctx, "b/x", "b/sub/deep"))
	equal(t, namesIn(ctx, volume, "b"), "sub y z")
	equal(t, slices.Equal(must(volume.Chunks(ctx, "b/sub/deep")), chunksOf10Bytes(20)), true)
	equal(t, must(db.Count(ctx, rangedb.Prefix(prefix+"chunks/"))), 60)
	equal(t, must(volume.Used(ctx)), 600)
	equal(t, slices.Contains(must(filesystem.Volumes(ctx, db)), strings.Split(prefix, "/")[1]), true)

	is(t, volume.Create(ctx, "b/y"), fs.ErrExist)
	is(t, volume.Create(ctx, "a/y"), fs.ErrNotExist)
	is(t, volume.Create(ctx, "b/../y"), fs.ErrInvalid)
	is(t, volume.Create(ctx, "b/y/below"), filesystem.ErrNotDirectory)
	is(t, volume.Rename(ctx, "b", "b/sub/b"), fs.ErrInvalid)
	is(t, volume.Rename(ctx, "b/y", "b/sub"), filesystem.ErrIsDirectory)
	is(t, volume.Unlink(ctx, "b/sub"), filesystem.ErrNotEmpty)
	is(t, volume.Unlink(ctx, "."), fs.ErrInvalid)
}

func TestFilesystemUnlinksAFileWithItsChunksAtOneVersion(t *testing.T) {
	ctx, db, volume, prefix := openVolume(t)
	check(volume.Create(ctx, "large"))
	for range 12 {
		check(volume.Append(ctx, "large", chunksOf10Bytes(1000)...))
	}
	check(volume.Unlink(ctx, "large"))
	used := must(db.Get(ctx, prefix+"used"))
	equal(t, string(used.Value), "0")
	equal(t, must(db.Count(ctx, rangedb.Prefix(prefix), rangedb.At(used.Version-1))), 12_002)
	equal(t, must(db.Count(ctx, rangedb.Prefix(prefix), rangedb.At(used.Version))), 1)
}

func TestFilesystemLosesNoEntryInRaces(t *testing.T) {
	ctx, _, volume, _ := openVolume(t)
	oneSucceeds := func(calls ...func() error) {
		var results [2]error
		concurrently(2, func(caller int) { results[caller] = calls[caller]() })
		if (results[0] == nil) == (results[1] == nil) {
			t.Fatalf("one of the calls must fail: %v", results)
		}
	}
	for round := range 10 {
		a, b, c := fmt.Sprint("a", round), fmt.Sprint("b", round), fmt.Sprint("c", round)
		for _, path := range []string{a, b, c} {
			check(volume.Mkdir(ctx, path))
		}
		oneSucceeds(func() error { return volume.Rename(ctx, a, b+"/a") }, func() error { return volume.Rename(ctx, b, a+"/b") })
		oneSucceeds(func() error { return volume.Unlink(ctx, c) }, func() error { return volume.Create(ctx, c+"/file") })
	}
}
