//! The examples in `docs/internals/storage-format.md` are what the code writes.
//!
//! `REWRITE=1 cargo test -p rangedb-mvcc format::` rewrites them. Use it only to add examples: a changed line
//! means that existing data can no longer be read.

use rangedb_engine::{BatchOp, WriteBatch};
use rangedb_mvcc::key::{KEY_SPACE_END, bounds, encode_key, versioned_key};
use rangedb_mvcc::record::{
    LockKind, LockRecord, TombstoneRecord, WriteKind, WriteRecord, encode_spans,
};
use rangedb_mvcc::state::{
    AppliedState, BuildId, BuildRecord, IndexDefinition, PendingInstall, RangeRecord, RangeState,
    ReplicaTombstone,
};
use rangedb_mvcc::{Mutation, delete, delete_range, expire, expiry, fence, put};
use rangedb_types::{
    Epoch, NodeId, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, RequestId, Span,
    Timestamp,
};
use std::fmt::Write as _;
use std::path::Path;

const REQUEST: RequestId = RequestId(0xaa);

fn hex(bytes: &[u8]) -> String {
    // A long run of equal bytes at the end is abbreviated.
    let tail = bytes.iter().rev().take_while(|byte| Some(*byte) == bytes.last()).count();
    let shown = if tail > 40 { &bytes[..bytes.len() - tail + 1] } else { bytes };
    let mut text: Vec<String> = shown.iter().map(|byte| format!("{byte:02x}")).collect();
    if shown.len() < bytes.len() {
        text.push(format!("… ({tail} times)"));
    }
    text.join(" ")
}

fn descriptor() -> RangeDescriptor {
    RangeDescriptor {
        range_id: RangeId(7),
        span: Span { start: b"a".to_vec(), end: b"m".to_vec() },
        epoch: Epoch { version: 2, conf_version: 3 },
        replicas: vec![
            Replica { replica_id: ReplicaId(21), node_id: NodeId(1), role: ReplicaRole::Voter },
            Replica { replica_id: ReplicaId(22), node_id: NodeId(2), role: ReplicaRole::Learner },
        ],
    }
}

fn mutations(out: &mut String, what: &str, mutations: &[Mutation]) {
    for mutation in mutations {
        let value = mutation.value.as_deref().expect("these examples put");
        line(out, &format!("{what}: {} key", mutation.family), &mutation.key);
        line(out, &format!("{what}: {} value", mutation.family), value);
    }
}

fn line(out: &mut String, what: &str, bytes: &[u8]) {
    writeln!(out, "{what}\n    {}", hex(bytes)).expect("a string");
}

fn examples() -> String {
    let mut out = String::new();
    let at = Timestamp(0x0102_0304_0506_0708);
    line(&mut out, "encoded key: user", &encode_key(b"user"));
    line(&mut out, "encoded key: 61 00 62", &encode_key(b"a\0b"));
    line(&mut out, "encoded key: nothing (the start of the first range)", &encode_key(b""));
    line(&mut out, "bound above every key", &bounds(&Span::all()).upper);
    assert_eq!(bounds(&Span::all()).upper, [KEY_SPACE_END]);
    line(&mut out, "key: k at 0102030405060708", &versioned_key(b"k", at));
    mutations(&mut out, "put k = value, request aa", &put(b"k", b"value", 0, at, REQUEST));
    mutations(&mut out, "put k = 1025 times ee", &put(b"k", &[0xee; 1025], 0, at, REQUEST));
    time_to_live(&mut out, at);
    mutations(&mut out, "delete k, no request id", &delete(b"k", at, RequestId(0)));
    let span = Span { start: b"a".to_vec(), end: b"m".to_vec() };
    mutations(&mut out, "delete range a to m", &delete_range(&span, at, REQUEST));
    mutations(&mut out, "fence of request aa in range 7", &[fence::fence(RangeId(7), REQUEST, at)]);
    mutations(
        &mut out,
        "the same for key a",
        &[fence::fence_at_key(RangeId(7), REQUEST, at, b"a")],
    );
    all_fields(&mut out, at);
    state(&mut out, at);
    out
}

/// Records that no ordinary write produces, with all their fields.
fn all_fields(out: &mut String, at: Timestamp) {
    let record = WriteRecord {
        kind: WriteKind::Put,
        start_ts: Timestamp(5),
        request_id: REQUEST,
        writes_digest: 0xd1,
        expiry: Some(at),
        encryption_key_id: Some(9),
        unresolved: true,
        intent_spans: &[],
        receipts: &[],
        origin: Timestamp::ZERO,
        short_value: Some(b"v"),
    };
    line(out, "write record: all fields", &record.encode());
    let intent_spans = &encode_spans(&[Span { start: b"a".to_vec(), end: b"b".to_vec() }]);
    let (request_id, writes_digest, expiry, encryption_key_id) = (RequestId(0), 0, None, None);
    let record = WriteRecord {
        request_id,
        writes_digest,
        expiry,
        encryption_key_id,
        intent_spans,
        ..record
    };
    line(out, "write record: unresolved, with intents from a to b", &record.encode());
    let record =
        WriteRecord { unresolved: false, intent_spans: &[], origin: Timestamp(3), ..record };
    line(out, "write record: of a link, with origin 3", &record.encode());
    let sums = [(REQUEST, 8), (RequestId(0xbb), 9)];
    let sums = sums.map(|(request_id, value)| rangedb_mvcc::record::Receipt { request_id, value });
    let combined = rangedb_mvcc::counter::put(b"k", &sums, None, at);
    mutations(out, "increments of k to 8 by aa and to 9 by bb", combined.as_slice());
    let record = WriteRecord {
        kind: WriteKind::Rollback,
        start_ts: at,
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
    line(out, "write record: rollback", &record.encode());
    let record =
        TombstoneRecord { request_id: RequestId(0), intent: None, has_writes: false, end: b"" };
    line(out, "range tombstone: no request id, no end", &record.encode());
    locks(out, at);
}

fn locks(out: &mut String, at: Timestamp) {
    let record = LockRecord {
        kind: LockKind::Put,
        pessimistic: true,
        start_ts: at,
        writes_digest: 0xd1,
        min_commit_ts: at.next(),
        lifetime_ms: 3_000,
        sequence: 1,
        primary: b"k".to_vec(),
        short_value: Some(b"v".to_vec()),
        secondaries: Some(vec![b"l".to_vec()]),
        ttl_ms: 0,
        origin: None,
        sum: None,
        span: None,
    };
    line(out, "lock: all fields", &record.encode());
    let record = LockRecord { short_value: None, secondaries: None, ttl_ms: 1_000, ..record };
    let intent = record.encode();
    line(out, "lock: a time to live of one second", &intent);
    let record = TombstoneRecord {
        request_id: REQUEST,
        intent: Some(&intent),
        has_writes: false,
        end: b"m",
    };
    line(out, "range tombstone: an intent", &record.encode());
    let origin = Some(rangedb_mvcc::record::Origin { version: Timestamp(3), expiry: Some(at) });
    let record = LockRecord { ttl_ms: 0, origin, ..LockRecord::decode(&intent).expect("a lock") };
    line(out, "lock: of a link, with origin 3 and an expiry", &record.encode());
    let sum =
        Some(Box::new(rangedb_mvcc::record::ExpiringSum { value: b"8".to_vec(), expiry: at }));
    let record = LockRecord { origin: None, sum, short_value: Some(b"1".to_vec()), ..record };
    line(out, "lock: adds 1 to a 7 that expires", &record.encode());
}

/// A value that expires, its entry in the index of expiring keys, and its removal.
fn time_to_live(out: &mut String, at: Timestamp) {
    let expiring = put(b"k", b"v", 1_000, at, REQUEST);
    mutations(out, "put k = v for one second", &expiring);
    let mut index = WriteBatch::new();
    for mutation in &expiring {
        expiry::add_entry(&mut index, &mutation.key, mutation.value.as_deref().expect("a put"));
    }
    for op in index.iter() {
        let BatchOp::Put { family, key, .. } = op else { panic!("an entry is put") };
        line(out, &format!("put k = v for one second: {family} key"), key);
    }
    mutations(out, "remove k when it has expired", &[expire(b"k", at)]);
}

fn state(out: &mut String, at: Timestamp) {
    let range = RangeId(7);
    line(out, "range state: key", &RangeState::key(range));
    let state = RangeState { replica_id: ReplicaId(21), descriptor: descriptor() };
    line(out, "range state", &state.encode());
    line(out, "applied state: key", &AppliedState::key(range));
    line(out, "applied state", &AppliedState { index: 11, term: 2, max_version: at }.encode());
    line(out, "replica tombstone: key", &ReplicaTombstone::key(range));
    line(out, "replica tombstone", &ReplicaTombstone { replica_id: ReplicaId(20) }.encode());
    line(out, "pending install: key", &PendingInstall::key(range));
    let install = PendingInstall {
        replica_id: ReplicaId(22),
        descriptor: descriptor(),
        index: 11,
        term: 2,
        staged: "snapshots/22".to_owned(),
    };
    line(out, "pending install", &install.encode());
    line(out, "index build: key", &BuildRecord::key(BuildId(3)));
    let (name, fields) = ("i".to_owned(), vec!["a.b".to_owned()]);
    let level = rangedb_types::FeatureLevel::FIFTH;
    let definition = IndexDefinition { id: 9, name, prefix: b"o/".to_vec(), fields, level };
    let span = Span { start: b"o/".to_vec(), end: b"o/m".to_vec() };
    let mut build = BuildRecord { definition, span, entries: 5, removals: 2 };
    assert_eq!(BuildRecord::decode(&build.encode()).as_ref(), Ok(&build));
    line(out, "index build", &build.encode());
    build.definition.level = rangedb_types::FeatureLevel::SIXTH;
    assert_eq!(BuildRecord::decode(&build.encode()).as_ref(), Ok(&build));
    line(out, "index build of level 6", &build.encode());
}

#[test]
fn the_examples_of_the_format_hold() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/internals/storage-format.md");
    let document = std::fs::read_to_string(&path).expect("docs/internals/storage-format.md");
    let (before, rest) = document.split_once("```examples\n").expect("an examples block");
    let (stored, after) = rest.split_once("```").expect("the block's end");
    let examples = examples();
    if std::env::var_os("REWRITE").is_some() {
        std::fs::write(&path, format!("{before}```examples\n{examples}```{after}")).expect("write");
    } else {
        assert_eq!(stored, examples, "the format on disk changed");
    }
}
