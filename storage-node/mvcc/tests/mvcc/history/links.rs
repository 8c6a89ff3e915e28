//! What links between clusters need: system keys inside ranges, origins, and the conflict rule.

use super::*;
use rangedb_mvcc::gc::{GcLimits, find_garbage};
use rangedb_mvcc::record::Origin;
use rangedb_mvcc::txn::{ActionError, ConflictRule, Link, check_reads, untouched_keys};
use rangedb_mvcc::{ScanOptions, check_no_intents, get, scan};

const POSITION: &[u8] = b"_/replication/7";
const RULE: ConflictRule = ConflictRule { wins_ties: false, sent_after: Timestamp::ZERO };

const fn at(ms: u64) -> Timestamp {
    Timestamp::new(ms, 0)
}

fn of_link(start_ts: Timestamp, primary: &[u8], two_way: Option<ConflictRule>) -> Transaction {
    let link = Some(Link { id: 7, two_way });
    Transaction { snapshot_ts: start_ts, link, ..transaction(start_ts, primary) }
}

fn replicated(value: Option<Bytes>, version: Timestamp, expiry: Option<Timestamp>) -> WriteOp {
    WriteOp::Replicated { value, origin: Origin { version, expiry } }
}

impl Store {
    fn put(&mut self, key: &[u8], value: &str, ms: u64) {
        self.write(&put(key, value.as_bytes(), 0, at(ms), RequestId(ms.into())));
    }

    fn read(&self, key: &[u8], read_ts: Timestamp) -> Option<Bytes> {
        let found =
            get(&*self.engine.snapshot(), &self.tombstones(), key, ReadContext::at(read_ts));
        found.expect("no intent is in the way").map(|value| value.bytes)
    }

    /// The changes after a version, which both ways to find them must agree on.
    fn changes(&self, after: Timestamp) -> Vec<Change> {
        let (snapshot, tombstones) = (self.engine.snapshot(), self.tombstones());
        let query = HistoryQuery {
            spans: &[Span::all()],
            position: &Position::after(after),
            until: at(1 << 30),
            previous_values: false,
            bytes_max: usize::MAX,
            records_max: usize::MAX,
            time_left: &|| std::time::Duration::MAX,
        };
        let scanned = history_by_scan(&*snapshot, &tombstones, &query).expect("scan");
        let logged = history_of_keys(&*snapshot, &tombstones, &self.written, &query).expect("log");
        assert_eq!(scanned, logged);
        scanned.changes
    }

    fn collect_garbage(&mut self, safe_point: Timestamp) {
        let (snapshot, tombstones) = (self.engine.snapshot(), self.tombstones());
        let limits = GcLimits { versions_max: usize::MAX, removals_max: usize::MAX };
        let page = find_garbage(&*snapshot, &tombstones, &Span::all(), safe_point, limits);
        self.write(&page.expect("garbage").removals);
    }

    /// Commits one write of a two-way link just after `now`, in one phase or in two. False if it lost.
    fn replicate(&mut self, key: &[u8], write: WriteOp, rule: ConflictRule, now: u64) -> bool {
        let (transaction, commit_ts) = (of_link(at(now), key, Some(rule)), at(now).next());
        let (snapshot, tombstones) = (self.engine.snapshot(), self.tombstones());
        let untouched = untouched_keys(&*snapshot, &tombstones, &transaction, &[key]);
        assert_eq!(untouched, Ok(vec![false]), "every original version must be read");
        let key = Bytes::copy_from_slice(key);
        let write = prepare_write(&*snapshot, &tombstones, &transaction, key, write).expect("free");
        let has_won = !write.is_check();
        if now.is_multiple_of(2) {
            self.write(&write.into_version(&transaction, commit_ts));
        } else {
            self.write(&write.into_intent(&transaction, commit_ts, None));
            self.end(&transaction, Some(commit_ts));
        }
        has_won
    }
}

#[test]
fn reads_of_spans_pass_over_a_system_key_and_its_intent() {
    let mut store = Store::open();
    store.put(b"A", "1", 1);
    store.put(b"a", "1", 1);
    store.put(POSITION, "1", 3);
    let next = WriteOp::Put { value: "2".into(), ttl_ms: 0 };
    store.prewrite(&of_link(at(4), POSITION, None), vec![(POSITION.to_vec(), next)]);
    let (snapshot, tombstones, all) = (store.engine.snapshot(), store.tombstones(), Span::all());
    let read = ReadContext::at(at(9));
    for (reverse, count_only) in [(false, false), (true, false), (false, true)] {
        let options = ScanOptions { reverse, count_only, limit: 2, ..ScanOptions::default() };
        let page = scan(&*snapshot, &tombstones, &all, read, &options).expect("not blocked");
        assert_eq!((page.count, page.resume), (2, None));
        assert!(page.entries.iter().all(|entry| entry.key.len() == 1));
    }
    assert_eq!(check_no_intents(&*snapshot, &tombstones, &all, read), Ok(()));
    assert_eq!(store.changes(at(1)), []);
    let (id, keys) = (TransactionId::new(at(2)), [b"A"]);
    let checked = check_reads(&*snapshot, &tombstones, id, (at(2), at(9)), &keys, &[all], 100);
    assert!(checked.is_ok(), "{checked:?}");
    assert_eq!(store.read(POSITION, at(3)), Some("1".into()));
}

#[test]
fn a_deletion_of_all_keys_leaves_the_system_keys() {
    let mut store = Store::open();
    store.put(b"a", "1", 1);
    store.put(POSITION, "1", 1);
    store.write(&delete_range(&Span::all(), at(3), RequestId(3)));
    store.collect_garbage(at(4));
    assert_eq!((store.read(b"a", at(4)), store.read(POSITION, at(4))), (None, Some("1".into())));
    // Neither a deletion nor its intent is in the way of a link's transaction.
    store.prewrite_deletion(&transaction(at(5), b"a"), &Span::all());
    assert_eq!(store.read(POSITION, at(6)), Some("1".into()));
    let next = WriteOp::Put { value: "2".into(), ttl_ms: 0 };
    store.prewrite(&of_link(at(2), POSITION, None), vec![(POSITION.to_vec(), next)]);
}

#[test]
fn a_write_of_a_link_has_its_origin_and_its_expiry_and_no_conflicts() {
    let mut store = Store::open();
    store.put(b"a", "newer than the snapshot", 11);
    store.put(POSITION, "newer than the snapshot", 11);
    let transaction = of_link(at(10), b"a", None);
    let (long, position) = (Bytes::from(vec![1; 2_000]), Bytes::from_static(POSITION));
    let writes = vec![
        (b"a".to_vec(), replicated(Some(long.clone()), at(3), Some(at(50)))),
        (b"b".to_vec(), replicated(None, at(4), None)),
        (b"c".to_vec(), replicated(Some("late".into()), at(5), Some(at(11)))),
    ];
    store.prewrite(&transaction, writes);
    store.end(&transaction, Some(at(12)));
    let changes: Vec<_> =
        store.changes(at(11)).into_iter().map(|it| (it.kind, it.origin)).collect();
    let expected = [
        (ChangeKind::Put { value: long, expiry: Some(at(50)) }, at(3)),
        (ChangeKind::Delete, at(4)),
        (ChangeKind::Put { value: "late".into(), expiry: Some(at(13)) }, at(5)),
    ];
    assert_eq!(changes, expected);
    let (snapshot, tombstones) = (store.engine.snapshot(), store.tombstones());
    let late = prepare_write(&*snapshot, &tombstones, &transaction, position, WriteOp::Delete);
    assert!(matches!(late, Err(ActionError::WriteConflict { .. })), "{late:?}");
}

#[test]
fn a_write_must_beat_the_original_version_of_its_key() {
    let mut store = Store::open();
    let remote = |ms| replicated(Some("remote".into()), at(ms), None);
    assert!(store.replicate(b"new", remote(1), RULE, 2));
    store.put(b"k", "local", 10);
    assert!(!store.replicate(b"k", remote(9), RULE, 20));
    assert!(!store.replicate(b"k", replicated(None, at(10), None), RULE, 21));
    assert_eq!(store.read(b"k", at(22)), Some("local".into()));
    assert_eq!(store.changes(at(10)), [], "a write that lost is no change");
    assert!(store.replicate(b"k", remote(10), ConflictRule { wins_ties: true, ..RULE }, 22));
    assert!(store.replicate(b"k", remote(11), RULE, 23), "the origin counts, not the version");

    store.write(&delete(b"deleted", at(10), RequestId(1)));
    assert!(!store.replicate(b"deleted", remote(9), RULE, 24));
    store.put(b"expired", "local", 10);
    store.write(&[expire(b"expired", at(15))]);
    assert!(!store.replicate(b"expired", remote(9), RULE, 25));
    assert!(
        store.replicate(b"expired", remote(12), RULE, 26),
        "an expire record has no original version"
    );
    store.put(b"unsent", "local", 10);
    assert!(store.replicate(b"unsent", remote(9), ConflictRule { sent_after: at(10), ..RULE }, 27));
}

/// One of two clusters that replicate both ways.
struct Side {
    store: Store,
    now_ms: u64,
    /// The other side's version up to which its changes are applied.
    position: Timestamp,
    wins_ties: bool,
}

impl Side {
    /// Applies the oldest change that the other side has to send; false if there is none.
    fn pull(&mut self, source: &Self) -> bool {
        let is_sent = |it: &Change| it.origin.is_zero() && it.kind != ChangeKind::Expire;
        let Some(change) = source.store.changes(self.position).into_iter().find(is_sent) else {
            return false;
        };
        // The link waits until the oracle has passed the origin.
        self.now_ms = self.now_ms.max(change.version.physical_ms()) + 1;
        let write = match change.kind {
            ChangeKind::Put { value, expiry } => replicated(Some(value), change.version, expiry),
            _ => replicated(None, change.version, None),
        };
        let rule = ConflictRule { wins_ties: self.wins_ties, ..RULE };
        self.store.replicate(&change.key, write, rule, self.now_ms);
        self.position = change.version;
        true
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn two_sides_converge_on_the_greatest_versions(
        skew_ms in prop::sample::select(vec![0u64, 3, 60_000]),
        steps in prop::collection::vec((any::<bool>(), 0u8..7, 0u8..3), 40..80),
    ) {
        let side = |now_ms, wins_ties| Side {
            store: Store::open(), now_ms, position: Timestamp::ZERO, wins_ties,
        };
        let (mut east, mut west) = (side(1, true), side(1 + skew_ms, false));
        // By key, version and side: the value that stays if this write wins.
        let mut writes = BTreeMap::new();
        for (number, (is_west, action, key)) in steps.into_iter().enumerate() {
            let (own, other) = if is_west { (&mut west, &east) } else { (&mut east, &west) };
            own.now_ms += 1;
            let (version, id, value) = (at(own.now_ms), RequestId(1), number.to_string());
            let (mutations, stays) = match action {
                0 | 1 => (put(&[key], value.as_bytes(), 0, version, id), Some(Bytes::from(value))),
                2 => (put(&[key], value.as_bytes(), 2, version, id), None),
                3 => (delete(&[key], version, id), None),
                4 => {
                    // Held are the versions that may win here, and those that the other side has not fetched.
                    own.store.collect_garbage(own.position.min(other.position));
                    continue;
                }
                _ => {
                    own.pull(other);
                    continue;
                }
            };
            own.store.write(&mutations);
            writes.insert((key, version, is_west), stays);
        }
        while east.pull(&west) || west.pull(&east) {}
        let end = at(east.now_ms.max(west.now_ms) + 10);
        let newest: BTreeMap<_, _> = writes.into_iter().map(|((key, ..), it)| (key, it)).collect();
        for (key, value) in newest {
            prop_assert_eq!(&east.store.read(&[key], end), &value);
            prop_assert_eq!(&west.store.read(&[key], end), &value);
        }
    }
}
