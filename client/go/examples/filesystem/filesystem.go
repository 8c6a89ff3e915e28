// Package filesystem is an example that keeps the metadata of a file system in RangeDB. The contents of files are
// chunks in some object store, and the database has their names. The keys of a volume are:
//
//	fs/VOLUME/entries/DIRECTORY_ID/NAME   a file or directory, as JSON
//	fs/VOLUME/chunks/FILE_ID/NUMBER       a chunk, as JSON
//	fs/VOLUME/used                        the bytes of all files
//
// Keys contain ids instead of paths, so renaming a directory writes two keys, whatever it holds. Every operation is one
// serializable transaction, which also checks the entries on its path: no file is created in a directory that is
// being removed, and two renames cannot move directories into each other.
//
// Paths are those of [fs.ValidPath], such as "photos/a.jpg", and "." is the root. After [rangedb.ErrOutcomeUnknown] an
// operation may have been applied.
package filesystem

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"strconv"
	"strings"

	"rangedb"
)

const volumesPrefix = "fs/"

// The errors besides [fs.ErrNotExist], [fs.ErrExist] and [fs.ErrInvalid].
var (
	ErrNotDirectory = errors.New("not a directory")
	ErrIsDirectory  = errors.New("is a directory")
	ErrNotEmpty     = errors.New("the directory is not empty")
)

// Info describes a file or a directory.
type Info struct {
	// Name is part of the key, and not of the value.
	Name   string `json:"-"`
	ID     string `json:"id"`
	IsDir  bool   `json:"is_dir"`
	Bytes  int64  `json:"bytes"`
	Chunks int64  `json:"chunks"`
}

// Chunk is a part of a file.
type Chunk struct {
	Object string `json:"object"`
	Bytes  uint32 `json:"bytes"`
}

// Volume is one tree of files. Any number of goroutines and programs may use it at once.
type Volume struct {
	db     *rangedb.Client
	prefix string
}

// Open returns a volume. It exists from its first write on.
func Open(db *rangedb.Client, name string) (*Volume, error) {
	if name == "" || strings.Contains(name, "/") {
		return nil, fmt.Errorf("volume %q: %w", name, fs.ErrInvalid)
	}
	return &Volume{db, volumesPrefix + name + "/"}, nil
}

// Volumes returns the names of all volumes. With a delimiter, the servers skip the keys inside each one.
func Volumes(ctx context.Context, db *rangedb.Client) (names []string, _ error) {
	for entry, err := range db.List(ctx, volumesPrefix, "/") {
		if err != nil {
			return nil, err
		}
		if entry.IsPrefix {
			names = append(names, strings.TrimSuffix(strings.TrimPrefix(entry.Key, volumesPrefix), "/"))
		}
	}
	return names, nil
}

// Create makes an empty file.
func (v *Volume) Create(ctx context.Context, path string) error { return v.create(ctx, path, false) }

// Mkdir makes an empty directory.
func (v *Volume) Mkdir(ctx context.Context, path string) error { return v.create(ctx, path, true) }

func (v *Volume) create(ctx context.Context, path string, isDir bool) error {
	return v.at(ctx, "create", path, func(_ context.Context, tx *rangedb.Tx, key string, found *Info) error {
		if found != nil {
			return fs.ErrExist
		}
		// Random ids need no counter, for which all creations would have to take turns.
		return put(tx, key, Info{ID: rand.Text(), IsDir: isDir})
	})
}

// Append adds chunks to the end of a file.
func (v *Volume) Append(ctx context.Context, path string, chunks ...Chunk) error {
	return v.at(ctx, "append", path, func(_ context.Context, tx *rangedb.Tx, key string, file *Info) error {
		if err := expect(file, false); err != nil {
			return err
		}
		before := file.Bytes
		for _, chunk := range chunks {
			// Keys sort as bytes, so the numbers have one width.
			if err := put(tx, fmt.Sprintf("%s%016x", v.chunksOf(file), file.Chunks), chunk); err != nil {
				return err
			}
			file.Chunks, file.Bytes = file.Chunks+1, file.Bytes+int64(chunk.Bytes)
		}
		// An increment reads nothing, so writers of different files do not conflict.
		return errors.Join(put(tx, key, file), tx.Increment(v.prefix+"used", file.Bytes-before))
	})
}

// Chunks returns the chunks of a file in their order.
func (v *Volume) Chunks(ctx context.Context, path string) (chunks []Chunk, err error) {
	err = v.at(ctx, "read", path, func(ctx context.Context, tx *rangedb.Tx, _ string, file *Info) error {
		if err := expect(file, false); err != nil {
			return err
		}
		chunks = nil
		for entry, err := range tx.Range(ctx, rangedb.Prefix(v.chunksOf(file))) {
			var chunk Chunk
			if err := decode(entry, err, &chunk); err != nil {
				return err
			}
			chunks = append(chunks, chunk)
		}
		return nil
	})
	return chunks, err
}

// List returns up to limit entries of a directory, in the order of their names. The first page has an empty after,
// and the next one the last name of the page before.
func (v *Volume) List(ctx context.Context, path, after string, limit int) (page []Info, err error) {
	err = v.at(ctx, "list", path, func(ctx context.Context, tx *rangedb.Tx, _ string, directory *Info) error {
		if err := expect(directory, true); err != nil {
			return err
		}
		page = nil
		prefix := v.entriesOf(directory)
		for entry, err := range tx.Range(ctx, rangedb.Prefix(prefix), rangedb.AfterKey(prefix+after), rangedb.Limit(limit)) {
			info := Info{Name: strings.TrimPrefix(entry.Key, prefix)}
			if err := decode(entry, err, &info); err != nil {
				return err
			}
			page = append(page, info)
		}
		return nil
	})
	return page, err
}

// Rename moves a file or a directory. As in POSIX, it replaces a file by a file, and an empty directory by a directory.
func (v *Volume) Rename(ctx context.Context, from, to string) error {
	return v.at(ctx, "rename", from, func(ctx context.Context, tx *rangedb.Tx, fromKey string, moved *Info) error {
		switch {
		case moved == nil:
			return fs.ErrNotExist
		case from == "." || to == "." || strings.HasPrefix(to, from+"/"):
			return fs.ErrInvalid
		case from == to:
			return nil
		}
		toKey, replaced, err := v.resolve(ctx, tx, to)
		if err != nil {
			return err
		}
		if replaced != nil {
			if err := expect(replaced, moved.IsDir); err != nil {
				return err
			}
			if err := v.release(ctx, tx, replaced); err != nil {
				return err
			}
		}
		return errors.Join(tx.Delete(fromKey), put(tx, toKey, moved))
	})
}

// Unlink removes a file with all its chunks, or an empty directory. It also works in a key space that is full.
func (v *Volume) Unlink(ctx context.Context, path string) error {
	return v.at(ctx, "unlink", path, func(ctx context.Context, tx *rangedb.Tx, key string, found *Info) error {
		switch {
		case found == nil:
			return fs.ErrNotExist
		case path == ".":
			return fs.ErrInvalid
		}
		return errors.Join(v.release(ctx, tx, found), tx.Delete(key))
	})
}

// Used returns the bytes of all files.
func (v *Volume) Used(ctx context.Context) (int64, error) {
	used, err := v.db.Get(ctx, v.prefix+"used")
	if err != nil || !used.Found {
		return 0, err
	}
	return strconv.ParseInt(string(used.Value), 10, 64)
}

// release deletes the chunks of a file, or checks that a directory is empty.
func (v *Volume) release(ctx context.Context, tx *rangedb.Tx, info *Info) error {
	if info.IsDir {
		for _, err := range tx.Range(ctx, rangedb.Prefix(v.entriesOf(info)), rangedb.Limit(1), rangedb.KeysOnly()) {
			if err != nil {
				return err
			}
			return ErrNotEmpty
		}
		return nil
	}
	if info.Chunks == 0 {
		return nil
	}
	// The deletion of a span costs the same for a million chunks as for one.
	return errors.Join(tx.DeleteRange(rangedb.Prefix(v.chunksOf(info))), tx.Increment(v.prefix+"used", -info.Bytes))
}

// at runs an operation in a transaction, with the result of resolve. After a conflict it runs again.
func (v *Volume) at(ctx context.Context, name, path string, run func(context.Context, *rangedb.Tx, string, *Info) error) error {
	_, err := v.db.Transact(ctx, func(ctx context.Context, tx *rangedb.Tx) error {
		key, found, err := v.resolve(ctx, tx, path)
		if err != nil {
			return err
		}
		return run(ctx, tx, key, found)
	})
	if err != nil {
		return &fs.PathError{Op: name, Path: path, Err: err}
	}
	return nil
}

// resolve returns the key of a path's entry, and that entry, or nil if its directory lacks it. The root has no key.
func (v *Volume) resolve(ctx context.Context, tx *rangedb.Tx, path string) (key string, found *Info, _ error) {
	if !fs.ValidPath(path) {
		return "", nil, fs.ErrInvalid
	}
	found = &Info{ID: "root", IsDir: true}
	if path == "." {
		return "", found, nil
	}
	for name := range strings.SplitSeq(path, "/") {
		if err := expect(found, true); err != nil {
			return "", nil, err
		}
		key, found = v.entriesOf(found)+name, nil
		if entry, err := tx.Get(ctx, key); err != nil || entry.Found {
			found = &Info{Name: name}
			if err := decode(entry, err, found); err != nil {
				return "", nil, err
			}
		}
	}
	return key, found, nil
}

func (v *Volume) entriesOf(directory *Info) string { return v.prefix + "entries/" + directory.ID + "/" }

func (v *Volume) chunksOf(file *Info) string { return v.prefix + "chunks/" + file.ID + "/" }

// expect fails unless an entry exists, and is of the wanted kind.
func expect(info *Info, isDir bool) error {
	switch {
	case info == nil:
		return fs.ErrNotExist
	case isDir && !info.IsDir:
		return ErrNotDirectory
	case !isDir && info.IsDir:
		return ErrIsDirectory
	}
	return nil
}

func put(tx *rangedb.Tx, key string, value any) error {
	encoded, err := json.Marshal(value)
	if err != nil {
		return err
	}
	return tx.Put(key, encoded)
}

// decode takes the results of a read.
func decode(entry rangedb.Entry, err error, value any) error {
	if err != nil {
		return err
	}
	return json.Unmarshal(entry.Value, value)
}
