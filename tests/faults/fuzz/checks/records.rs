//! The keys and records of a storage node, and of an etcd store. Every decoder gets the input as it is, and with a valid checksum appended.

use super::Subject;
use bytes::Bytes;
use rangedb_engine::Family;
use rangedb_etcd::{Envelope, LeaseRecord, Metadata};
use rangedb_mvcc::key::{decode_key, encode_key, split_version, versioned_key};
use rangedb_mvcc::record::{LockRecord, TombstoneRecord, WriteRecord, decode_value, encode_value};
use rangedb_mvcc::state::{self, RangeRecord};
use rangedb_mvcc::{MvccError, TombstoneSet, fence};
use rangedb_types::key::is_system_key;
use rangedb_types::{RequestId, Span, Timestamp};
use std::fmt::Debug;

pub const SUBJECT: Subject = Subject {
    check,
    seeds,
    words: &[b"\0\x01", b"\0\xff", b"\0\0\0\x01", b"\xff\xff\xff\xff", b"_/"],
};

/// The examples of the specification, which a test compares with what the code writes.
fn seeds() -> Vec<Vec<u8>> {
    let lines = include_str!("../../../../docs/internals/storage-format.md").lines();
    let bytes = |line: &str| {
        let bytes = line.strip_prefix("    ")?.split(' ').map(|it| u8::from_str_radix(it, 16).ok());
        bytes.collect::<Option<Vec<u8>>>()
    };
    let without_checksum = |record: Vec<u8>| match record.split_last_chunk::<4>() {
        Some((body, _)) if sealed(body) == record => body.to_vec(),
        _ => record,
    };
    // `check_index` takes the second half of a tombstone as its start, which here is a system key.
    let tombstone = TombstoneRecord {
        request_id: RequestId(0),
        intent: None,
        has_writes: false,
        end: b"zz_/ab",
    };
    lines.filter_map(bytes).map(without_checksum).chain([tombstone.encode()]).collect()
}

fn sealed(body: &[u8]) -> Vec<u8> {
    [body, &crc32fast::hash(body).to_be_bytes()].concat()
}

fn check(input: &[u8]) {
    check_keys(input);
    check_etcd(input);
    // Encoding never needs more bytes than decoding was given, so no count makes a decoder allocate more either.
    if let Ok(record) = WriteRecord::decode(input) {
        let again = record.encode();
        assert!(again.len() <= input.len() && WriteRecord::decode(&again) == Ok(record));
    }
    let expiry = WriteRecord::decode(input).ok().and_then(|record| record.expiry);
    assert_eq!(WriteRecord::expiry_of(input), expiry);
    if let Ok(record) = TombstoneRecord::decode(input) {
        let again = record.encode();
        assert!(again.len() <= input.len() && TombstoneRecord::decode(&again) == Ok(record));
        check_index(input, record);
    }
    round_trip(input, LockRecord::decode, LockRecord::encode);
    round_trip(input, |it| decode_value(Bytes::copy_from_slice(it)), |it| encode_value(it).into());
    round_trip(input, fence::Fence::decode, fence::Fence::encode);
    check_state::<state::RangeState>(input);
    check_state::<state::AppliedState>(input);
    check_state::<state::FreezeState>(input);
    check_state::<state::GcCounts>(input);
    check_state::<state::GcState>(input);
    check_state::<state::HistoryFloor>(input);
    check_state::<state::LevelState>(input);
    check_state::<state::ReplicaTombstone>(input);
    check_state::<state::PendingInstall>(input);
    check_state::<state::DamageMark>(input);
    check_state::<state::SealedReplica>(input);
    check_state::<state::RejoiningReplica>(input);
    round_trip(input, rangedb_mvcc::Remainder::decode, rangedb_mvcc::Remainder::encode);
}

/// The records of an etcd store have exactly one encoding.
fn check_etcd(input: &[u8]) {
    let encodings = [
        Envelope::decode(Bytes::copy_from_slice(input)).map(|it| it.encode()),
        LeaseRecord::decode(input).map(|it| it.encode()),
        Metadata::decode(input).map(|it| it.encode()),
    ];
    assert!(encodings.into_iter().flatten().all(|again| again == input));
}

/// A key has exactly one encoding, which keeps its order.
fn check_keys(input: &[u8]) {
    if let Ok(key) = decode_key(Family::Lock, input) {
        assert_eq!(encode_key(&key), input);
    }
    if let Ok((encoded, version)) = split_version(Family::Write, input)
        && let Ok(key) = decode_key(Family::Write, encoded)
    {
        assert_eq!(versioned_key(&key, version), input);
    }
    if let Some((range_id, request_id)) = fence::decode_key(input) {
        assert_eq!(fence::remove_fence(range_id, request_id).key, input);
    }
    let (a, b) = input.split_at(input.len() / 2);
    assert_eq!(decode_key(Family::Lock, &encode_key(a)).as_deref(), Ok(a));
    let order = versioned_key(a, Timestamp::ZERO).cmp(&versioned_key(b, Timestamp::MAX));
    assert_eq!(order, a.cmp(b).then(std::cmp::Ordering::Greater));
}

/// Any stored tombstone, even with its end before its start, hides exactly its span, except for system keys.
fn check_index(input: &[u8], record: TombstoneRecord<'_>) {
    let (mut set, at, start) = (TombstoneSet::empty(), Timestamp(5), &input[input.len() / 2..]);
    if set.apply(&versioned_key(start, at), Some(input)).is_err() {
        assert!(record.intent.is_some_and(|intent| LockRecord::decode(intent).is_err()));
        return;
    }
    let span = Span { start: start.to_vec(), end: record.end.to_vec() };
    for key in [start, record.end, input] {
        let is_hidden = record.intent.is_none() && span.contains(key) && !is_system_key(key);
        assert_eq!(set.hides(key, Timestamp(1), at), is_hidden);
    }
}

type Decode<T> = fn(&[u8]) -> Result<T, MvccError>;

/// False if the record is refused.
fn round_trip<T: PartialEq + Debug>(
    record: &[u8],
    decode: Decode<T>,
    encode: fn(&T) -> Vec<u8>,
) -> bool {
    let Ok(decoded) = decode(record) else { return false };
    let again = encode(&decoded);
    assert!(again.len() <= record.len(), "{decoded:?}");
    assert_eq!(decode(&again), Ok(decoded));
    true
}

fn check_sealed<T: PartialEq + Debug>(body: &[u8], decode: Decode<T>, encode: fn(&T) -> Vec<u8>) {
    round_trip(body, decode, encode);
    let mut record = sealed(body);
    if round_trip(&record, decode, encode) {
        let at = body.iter().map(|byte| usize::from(*byte)).sum::<usize>() % (record.len() * 8);
        record[at / 8] ^= 1 << (at % 8);
        assert!(decode(&record).is_err(), "bit {at} was flipped");
    }
}

fn check_state<R: RangeRecord + PartialEq + Debug>(body: &[u8]) {
    check_sealed(body, R::decode, R::encode);
}
