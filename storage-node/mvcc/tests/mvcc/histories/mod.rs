//! Runs the histories in `testdata/`: scripts of writes and reads with their expected output.
//!
//! A history is a text file of blocks. A block consists of commands, the line `----`, and the output up to an empty
//! line. `REWRITE=1 cargo test -p rangedb-mvcc histories::` replaces the expected output by the actual one: review
//! the difference before you commit it.
//!
//! Commands, one a line; `ts=` is a commit or read timestamp, `id=` a request id:
//!
//! | | |
//! |---|---|
//! | `put K V ts= [id=] [ttl=] [if_version=N] [if_absent] [now=]` | `delete K …` with the same options; `ttl=` in ms |
//! | `put_long K BYTE LENGTH ts=` | a value of that many equal bytes |
//! | `expire K ts=` | removes a key on behalf of the storage node |
//! | `delete_range START END ts= [id=]` | an END of `-` is unbounded |
//! | `rollback_record K ts=` | |
//! | `lock K ts= [kind=] [min_commit_ts=] [pessimistic]` · `unlock K` | writes or removes an intent |
//! | `get K [ts=] [reader=]` · `multi_get K… [ts=]` | without `ts=`: the latest versions; `reader=` reads its own writes |
//! | `scan START END [ts=] [reader=] [limit=] [bytes=] [reverse] [keys_only] [pages]` | `pages` follows the resume key |
//! | `scan … count_only` | prints the number of entries |
//! | `scan … delimiter` | groups the keys by their first `/` |
//! | `find K id= [above=]` · `find_range START END id= [above=]` | the search for the first attempt of a retry |
//! | `fence id= ts=` · `unfence id=` · `fences [now=]` | |
//! | `split K` · `split_fences` | what a split writes: tombstones cut at K, fences copied |
//! | `prewrite ID K… [snapshot=] [primary=] [min_commit_ts=] [sequence=] [async]` | `k:v` puts, `k!` deletes, `k?` checks |
//! | `k+N`, `k+N?` | among the keys of a prewrite or a commit in one phase: an increment, and a checked one |
//! | `one_phase_commit ID K… at= [snapshot=]` | `ttl=` with any command of transactions: that of all puts |
//! | `prewrite_deletion ID START END [id=] [above=] [primary=] [min_commit_ts=]` | deletes a span |
//! | `acquire ID K… [snapshot=] [sequence=] [min_commit_ts=]` | writes pessimistic intents |
//! | `prewrite_locks ID START END [WRITE…] [min_commit_ts=] [limit=]` | prewrites the pessimistic intents of a span |
//! | `unlock_placed ID KEY at=` | removes a pessimistic intent that was placed at this version |
//! | `commit ID K… at= [unresolved]` · `mark_resolved ID K at=` · `abort ID K…` | single keys |
//! | `resolve ID START END [at=] [limit=]` · `resolve_keys ID K… [at=]` | without `at=`: rolls back |
//! | `check_primary ID PRIMARY [now=] [push=] [rollback_if_absent]` | |
//! | `check_secondaries ID K… [rollback_if_absent]` | |
//! | `digest=` | with any command of transactions: the digest of the attempt's writes |
//! | `renew ID PRIMARY lifetime=` · `check_reads ID K… [from= to=] snapshot= at=` · `intents START END ts=` | |
//! | `gc ts=` | removes one page of garbage; prints unresolved primaries |
//! | `dump` · `checksum` | all records; whether the checksum has changed since the last `checksum` |

use bytes::Bytes;
use rangedb_engine::{
    Durability, Engine, EngineKind, EngineSettings, Family, Snapshot, WriteBatch, open,
};
use rangedb_mvcc::gc::{GcLimits, find_garbage};
use rangedb_mvcc::key::{bounds, decode_key, encode_key, split_version, versioned_key};
use rangedb_mvcc::record::{LockKind, LockRecord, TombstoneRecord, WriteKind, WriteRecord};
use rangedb_mvcc::txn::ActionError;
use rangedb_mvcc::{
    Condition, ConditionError, DeleteRangeProgress, Entry, FenceSet, Mutation, MvccError,
    ReadContext, ScanOptions, TombstoneSet, Value, check_condition, checksum, delete, delete_range,
    expire, fence, find_delete_range, find_request, get, multi_get, put, scan,
    tombstones_for_split,
};
use rangedb_types::delimiter::Delimiter;
use rangedb_types::{Epoch, RangeDescriptor, RangeId, RequestId, Span, Timestamp};
use std::collections::HashMap;
use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

mod transactions;

const RANGE: RangeId = RangeId(1);
/// The right half after a split.
const RIGHT: RangeId = RangeId(2);

struct History {
    engine: Arc<dyn Engine>,
    checksum: Option<u64>,
}

/// The words of a command: arguments by position, `name=value` pairs and flags by name.
struct Words<'a> {
    bare: Vec<&'a str>,
    named: HashMap<&'a str, &'a str>,
}

const FLAGS: [&str; 10] = [
    "if_absent",
    "reverse",
    "keys_only",
    "count_only",
    "delimiter",
    "pages",
    "pessimistic",
    "async",
    "rollback_if_absent",
    "unresolved",
];

impl<'a> Words<'a> {
    fn parse(line: &'a str) -> Self {
        let (mut bare, mut named) = (Vec::new(), HashMap::new());
        for word in line.split_whitespace() {
            match word.split_once('=') {
                Some((name, value)) => drop(named.insert(name, value)),
                None if FLAGS.contains(&word) => drop(named.insert(word, "")),
                None => bare.push(word),
            }
        }
        Self { bare, named }
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.named.get(name).map(|value| value.parse().expect("a number"))
    }

    fn ts(&self) -> Timestamp {
        Timestamp(self.number("ts").expect("ts="))
    }

    fn read_ts(&self) -> Timestamp {
        self.number("ts").map_or(Timestamp::MAX, Timestamp)
    }

    fn read_context(&self) -> ReadContext<'static> {
        let reader = Timestamp(self.number("reader").unwrap_or(0));
        ReadContext { reader, ..ReadContext::at(self.read_ts()) }
    }

    fn id(&self) -> RequestId {
        RequestId(self.number("id").unwrap_or(0).into())
    }

    fn ttl_ms(&self) -> u64 {
        self.number("ttl").unwrap_or(0)
    }

    fn above(&self) -> Timestamp {
        Timestamp(self.number("above").unwrap_or(0))
    }

    fn has(&self, flag: &str) -> bool {
        self.named.contains_key(flag)
    }

    fn key(&self, n: usize) -> &'a [u8] {
        self.bare[n].as_bytes()
    }

    fn span(&self) -> Span {
        let end = if self.bare[2] == "-" { vec![] } else { self.key(2).to_vec() };
        Span { start: self.key(1).to_vec(), end }
    }

    fn condition(&self) -> Condition {
        match self.number("if_version") {
            Some(version) => Condition::VersionIs(Timestamp(version)),
            None if self.has("if_absent") => Condition::Absent,
            None => Condition::None,
        }
    }
}

fn text(bytes: &[u8]) -> String {
    if bytes.len() > 20 && bytes.iter().all(|byte| *byte == bytes[0]) {
        return format!("{}×{}", bytes[0] as char, bytes.len());
    }
    String::from_utf8_lossy(bytes).into_owned()
}

fn show(value: Option<&Value>) -> String {
    value.map_or("none".to_owned(), |value| {
        let expiry = value.expiry.map(|expiry| format!(" until {expiry}")).unwrap_or_default();
        format!("{} @{}{expiry}", text(&value.bytes), value.version)
    })
}

fn error(error: &MvccError) -> String {
    match error {
        MvccError::KeyLocked { key, lock } => {
            format!("error: {} is locked by {}", text(key), lock.start_ts)
        }
        other => format!("error: {other}"),
    }
}

fn action_error(error_: &ActionError) -> String {
    match error_ {
        ActionError::KeyLocked { key, lock } => {
            format!("refused: {} is locked by {}", text(key), lock.start_ts)
        }
        ActionError::WriteConflict { key, version } => {
            format!("refused: {} was written @{version}", text(key))
        }
        ActionError::Aborted { key } => format!("refused: rolled back at {}", text(key)),
        ActionError::Committed { version } => format!("refused: committed @{version}"),
        ActionError::NotLocked { key } => format!("refused: {} is not locked", text(key)),
        ActionError::NotPrimary { key } => format!("refused: {} is not the primary", text(key)),
        ActionError::OutOfSequence { key } => format!("refused: out of sequence at {}", text(key)),
        ActionError::WritesMismatch { key } => {
            format!("refused: different writes at {}", text(key))
        }
        ActionError::CommitTooEarly { min_commit_ts } => {
            format!("refused: min_commit_ts is {min_commit_ts}")
        }
        ActionError::IncrementRefused { key, refusal } => {
            format!("refused: {refusal:?} at {}", text(key))
        }
        ActionError::Mvcc(failed) => error(failed),
    }
}

impl History {
    fn snapshot(&self) -> (Arc<dyn Snapshot>, TombstoneSet) {
        let snapshot = self.engine.snapshot();
        let tombstones = TombstoneSet::load(&*snapshot, &Span::all()).expect("tombstones");
        (snapshot, tombstones)
    }

    fn write(&self, mutations: &[Mutation]) -> String {
        let mut batch = WriteBatch::new();
        mutations.iter().for_each(|mutation| mutation.add_to(&mut batch));
        self.engine.write(&batch, Durability::Buffered).expect("write");
        "ok".to_owned()
    }

    fn conditional(&self, words: &Words<'_>, mutations: &[Mutation]) -> String {
        let (snapshot, tombstones) = self.snapshot();
        let (key, now) = (words.key(1), Timestamp(words.number("now").unwrap_or(0)));
        match check_condition(&*snapshot, &tombstones, key, words.condition(), now) {
            Ok(None) => self.write(mutations),
            Ok(Some(expiry)) => {
                self.write(mutations);
                format!("holds until {expiry}")
            }
            Err(ConditionError::Failed { current }) => {
                format!("refused: {}", show(current.as_ref()))
            }
            Err(ConditionError::TimeNeeded) => "refused: the time is needed".to_owned(),
            Err(ConditionError::Mvcc(failed)) => error(&failed),
        }
    }

    fn run(&mut self, line: &str) -> String {
        let words = Words::parse(line);
        match words.bare[0] {
            "put" => {
                let (key, value) = (words.key(1), words.key(2));
                let changes = put(key, value, words.ttl_ms(), words.ts(), words.id());
                self.conditional(&words, &changes)
            }
            "put_long" => {
                let value = words.bare[2].repeat(words.bare[3].parse().expect("a length"));
                let (key, value) = (words.key(1), value.as_bytes());
                self.write(&put(key, value, words.ttl_ms(), words.ts(), words.id()))
            }
            "expire" => self.write(&[expire(words.key(1), words.ts())]),
            "delete" => self.conditional(&words, &delete(words.key(1), words.ts(), words.id())),
            "delete_range" => self.write(&delete_range(&words.span(), words.ts(), words.id())),
            "rollback_record" => self.rollback_record(&words),
            "lock" => self.lock(&words),
            "unlock" => self.write(&[Mutation::remove(Family::Lock, encode_key(words.key(1)))]),
            "get" | "multi_get" => self.get(&words),
            "scan" => self.scan(&words),
            "find" | "find_range" => self.find(&words),
            "fence" => self.write(&[fence::fence(RANGE, words.id(), words.ts())]),
            "unfence" => self.write(&[fence::remove_fence(RANGE, words.id())]),
            "fences" => self.fences(&words, RANGE),
            "split" => {
                let (snapshot, _) = self.snapshot();
                let keys = [words.key(1)];
                let changes = tombstones_for_split(&*snapshot, &Span::all(), &keys);
                self.write(&changes.expect("tombstones"))
            }
            "split_fences" => {
                let (snapshot, _) = self.snapshot();
                let all = Span::all();
                let copies = fence::fences_for_parts(&*snapshot, RANGE, vec![(RIGHT, &all)]);
                self.write(&copies.expect("fences"));
                self.fences(&words, RIGHT)
            }
            "gc" => self.gc(&words),
            "dump" => self.dump(),
            "checksum" => self.checksum(),
            other => transactions::run(self, other, &words)
                .unwrap_or_else(|failed| action_error(&failed)),
        }
    }

    fn gc(&self, words: &Words<'_>) -> String {
        let (snapshot, tombstones) = self.snapshot();
        let limits = GcLimits { versions_max: 1_000, removals_max: 1_000 };
        let page = find_garbage(&*snapshot, &tombstones, &Span::all(), words.ts(), limits);
        let page = page.expect("a page");
        let unresolved = page.unresolved.iter().map(|primary| {
            let key = String::from_utf8_lossy(&primary.key);
            format!("unresolved: {key} of {} @{}", primary.id, primary.version)
        });
        let unresolved: Vec<_> = unresolved.collect();
        let written = self.write(&page.removals);
        if unresolved.is_empty() { written } else { unresolved.join("\n") }
    }

    fn rollback_record(&self, words: &Words<'_>) -> String {
        let record = WriteRecord {
            kind: WriteKind::Rollback,
            start_ts: words.ts(),
            request_id: RequestId(0),
            writes_digest: 0,
            expiry: None,
            encryption_key_id: None,
            unresolved: false,
            intent_spans: &[],
            receipts: &[],
            origin: Timestamp::ZERO,
            short_value: None,
        };
        let key = versioned_key(words.key(1), words.ts());
        self.write(&[Mutation::put(Family::Write, key, record.encode())])
    }

    fn lock(&self, words: &Words<'_>) -> String {
        let record = LockRecord {
            kind: match words.named.get("kind").copied() {
                None | Some("put") => LockKind::Put,
                Some("delete") => LockKind::Delete,
                Some("check") => LockKind::Check,
                Some(other) => panic!("no such kind: {other}"),
            },
            pessimistic: words.has("pessimistic"),
            start_ts: words.ts(),
            writes_digest: 0,
            min_commit_ts: Timestamp(words.number("min_commit_ts").unwrap_or(words.ts().0)),
            lifetime_ms: 3_000,
            sequence: 1,
            primary: words.key(1).to_vec(),
            short_value: None,
            secondaries: None,
            ttl_ms: 0,
            origin: None,
            sum: None,
            span: None,
        };
        self.write(&[Mutation::put(Family::Lock, encode_key(words.key(1)), record.encode())])
    }

    fn get(&self, words: &Words<'_>) -> String {
        let (snapshot, tombstones) = self.snapshot();
        let keys: Vec<&[u8]> = words.bare[1..].iter().map(|key| key.as_bytes()).collect();
        let context = words.read_context();
        let many = multi_get(&*snapshot, &tombstones, &keys, context);
        let single: Result<Vec<_>, _> =
            keys.iter().map(|key| get(&*snapshot, &tombstones, key, context)).collect();
        assert_eq!(many, single, "single gets return the same as a multi-get");
        match many {
            Err(failed) => error(&failed),
            Ok(values) => {
                values.iter().map(|value| show(value.as_ref())).collect::<Vec<_>>().join("\n")
            }
        }
    }

    fn scan(&self, words: &Words<'_>) -> String {
        let (snapshot, tombstones) = self.snapshot();
        let options = ScanOptions {
            limit: words.number("limit").unwrap_or(0) as usize,
            bytes_max: words.number("bytes").unwrap_or(1 << 20) as usize,
            reverse: words.has("reverse"),
            keys_only: words.has("keys_only"),
            count_only: words.has("count_only"),
            skips_lock_keys: false,
            delimiter: Delimiter::new(b"/", 0).filter(|_| words.has("delimiter")),
        };
        let line = |entry: &Entry| {
            let value = text(&entry.value);
            let gap = if value.is_empty() { "" } else { " " };
            format!("{}:{gap}{value} @{}", text(&entry.key), entry.version)
        };
        let mut span = words.span();
        let mut out = Vec::new();
        loop {
            let page = match scan(&*snapshot, &tombstones, &span, words.read_context(), &options) {
                Ok(page) => page,
                Err(failed) => {
                    out.push(error(&failed));
                    break;
                }
            };
            out.extend(page.entries.iter().map(line));
            if options.count_only {
                assert!(page.entries.is_empty(), "entries are only counted");
                out.push(format!("{} entries", page.count));
            }
            let Some(resume) = page.resume else {
                out.push("end".to_owned());
                break;
            };
            assert!(page.count > 0, "a page with a resume key has entries");
            out.push(format!("resume {}", String::from_utf8_lossy(&resume).replace('\0', "\\0")));
            if !words.has("pages") {
                break;
            }
            if options.reverse {
                span.end = resume.to_vec();
            } else {
                span.start = resume.to_vec();
            }
        }
        out.join("\n")
    }

    fn find(&self, words: &Words<'_>) -> String {
        let (snapshot, tombstones) = self.snapshot();
        let version = |version: Timestamp| format!("@{version}");
        let found = if words.bare[0] == "find" {
            find_request(&*snapshot, words.key(1), words.id(), words.above())
                .map(|found| found.map(version))
        } else {
            let found = find_delete_range(&tombstones, &words.span(), words.id(), words.above());
            let text = |progress: DeleteRangeProgress| match progress.resume {
                Some(resume) => {
                    format!("@{} up to {}", progress.version, String::from_utf8_lossy(&resume))
                }
                None => version(progress.version),
            };
            Ok(found.map(text))
        };
        found.expect("find").unwrap_or_else(|| "not found".to_owned())
    }

    fn fences(&self, words: &Words<'_>, range_id: RangeId) -> String {
        let (snapshot, _) = self.snapshot();
        let set = FenceSet::load(&*snapshot, range_id).expect("fences");
        let mut ids: Vec<u128> = match words.number("now") {
            Some(now) => set.expired(Timestamp(now)).map(|id| id.0).collect(),
            None => (1..100).filter(|&id| set.get(RequestId(id)).is_some()).collect(),
        };
        ids.sort_unstable();
        format!("{ids:?}")
    }

    fn checksum(&mut self) -> String {
        let (snapshot, _) = self.snapshot();
        let range = RangeDescriptor {
            range_id: RANGE,
            span: Span::all(),
            epoch: Epoch::default(),
            replicas: vec![],
        };
        let sum = checksum(&*snapshot, &range).expect("checksum");
        let before = self.checksum.replace(sum.checksum);
        let change = if before == Some(sum.checksum) { "the same" } else { "new" };
        format!("{change}, {} entries", sum.entries)
    }

    fn dump(&self) -> String {
        let snapshot = self.engine.snapshot();
        let bounds = bounds(&Span::all());
        let mut out = String::new();
        for family in [Family::Data, Family::Lock, Family::Write, Family::RangeTombstone] {
            let mut iter =
                snapshot.iterator(family, &bounds.lower, &bounds.upper).expect("iterator");
            let mut valid = iter.seek_to_first().expect("seek");
            while valid {
                let (key, at) = if family.is_versioned() {
                    let (encoded, version) = split_version(family, iter.key()).expect("a version");
                    (decode_key(family, encoded).expect("a key"), format!(" @{version}"))
                } else {
                    (decode_key(family, iter.key()).expect("a key"), String::new())
                };
                let what = match family {
                    Family::Write => {
                        let record = WriteRecord::decode(iter.value()).expect("a record");
                        let inline = record.short_value.map(|v| format!(" {}", text(v)));
                        let unresolved = if record.unresolved { " (unresolved)" } else { "" };
                        format!("{:?}{}{unresolved}", record.kind, inline.unwrap_or_default())
                    }
                    Family::RangeTombstone => {
                        let record = TombstoneRecord::decode(iter.value()).expect("a record");
                        let end = if record.end.is_empty() { b"-" } else { record.end };
                        let intent = if record.intent.is_some() { " (intent)" } else { "" };
                        format!("to {}{intent}", text(end))
                    }
                    _ => format!("{} bytes", iter.value().len()),
                };
                writeln!(out, "{family} {}{at}: {what}", text(&key)).expect("a string");
                valid = iter.next().expect("next");
            }
        }
        out.trim_end().to_owned()
    }
}

/// Runs one history and returns it with the actual output.
fn run(script: &str) -> String {
    let dir = tempfile::tempdir().expect("a folder");
    let engine = open(EngineKind::RocksDb, dir.path(), &EngineSettings::default()).expect("open");
    let mut history = History { engine, checksum: None };
    let mut out = String::new();
    let mut lines = script.lines();
    while let Some(line) = lines.next() {
        if line.trim().is_empty() || line.starts_with('#') {
            writeln!(out, "{line}").expect("a string");
            continue;
        }
        let mut block = vec![line];
        block.extend(lines.by_ref().take_while(|line| *line != "----"));
        for _ in lines.by_ref().take_while(|line| !line.trim().is_empty()) {}
        let mut results = Vec::new();
        for line in &block {
            writeln!(out, "{line}").expect("a string");
            let result = history.run(line);
            // Successful writes print nothing.
            if result != "ok" && !result.is_empty() {
                results.push(result);
            }
        }
        if results.is_empty() {
            results.push("ok".to_owned());
        }
        writeln!(out, "----\n{}\n", results.join("\n")).expect("a string");
    }
    format!("{}\n", out.trim_end())
}

#[test]
fn histories() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata");
    let mut files: Vec<_> = std::fs::read_dir(&folder)
        .expect("testdata")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    files.sort();
    assert!(files.len() >= 10, "histories are missing");
    let rewrite = std::env::var_os("REWRITE").is_some();
    let mut wrong = Vec::new();
    for file in files {
        let script = std::fs::read_to_string(&file).expect("read");
        let now = run(&script);
        if rewrite {
            std::fs::write(&file, now).expect("write");
        } else if now != script {
            let name = file.file_name().expect("a name").to_string_lossy().into_owned();
            let line = now.lines().zip(script.lines()).take_while(|(a, b)| a == b).count() + 1;
            wrong.push(format!("{name} differs from line {line} on; the actual output is:\n{now}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_key_may_hold_any_bytes() {
    let dir = tempfile::tempdir().expect("a folder");
    let engine = open(EngineKind::RocksDb, dir.path(), &EngineSettings::default()).expect("open");
    let keys: [&[u8]; 5] = [b"\0", b"\0\0", b"\0\xff", b"a\0b", b"\xff\xff"];
    let mut batch = WriteBatch::new();
    for (n, key) in keys.iter().enumerate() {
        for mutation in put(key, key, 0, Timestamp(n as u64 + 1), RequestId(0)) {
            mutation.add_to(&mut batch);
        }
    }
    engine.write(&batch, Durability::Buffered).expect("write");
    let snapshot = engine.snapshot();
    let none = TombstoneSet::empty();
    for reverse in [false, true] {
        let options = ScanOptions { reverse, ..ScanOptions::default() };
        let page =
            scan(&*snapshot, &none, &Span::all(), ReadContext::LATEST, &options).expect("scan");
        let mut found: Vec<Bytes> = page.entries.into_iter().map(|entry| entry.key).collect();
        if reverse {
            found.reverse();
        }
        assert_eq!(found, keys);
    }
}
