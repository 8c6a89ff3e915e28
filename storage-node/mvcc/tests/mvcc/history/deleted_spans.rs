//! Transactions that delete a span, and write inside it.

use super::{Store, transaction};
use bytes::Bytes;
use rangedb_mvcc::gc::{GcLimits, find_garbage, obsolete_tombstones};
use rangedb_mvcc::history::{ChangeKind, HistoryQuery, Position, history_by_scan};
use rangedb_mvcc::txn::{ActionError, Transaction, WriteOp, check_unwritten};
use rangedb_mvcc::{ReadContext, ScanOptions, delete_range, put, scan};
use rangedb_types::{RequestId, Span, Timestamp};
use std::time::Duration;

const START: Timestamp = Timestamp(10);
const COMMIT: Timestamp = Timestamp(20);

fn deleted() -> Span {
    Span::of_prefix(b"d/")
}

/// A store with keys in the span, and a transaction that has prewritten its deletion and two puts.
fn prewritten(keys: usize) -> (Store, Transaction) {
    let mut store = Store::open();
    let old = |number| put(format!("d/{number}").as_bytes(), b"old", 0, Timestamp(1), RequestId(1));
    store.write(&(0..keys).flat_map(old).collect::<Vec<_>>());
    store.written.clear();
    let transaction = transaction(START, b"d/");
    let new = |key: &str| (Vec::from(key), WriteOp::Put { value: "new".into(), ttl_ms: 0 });
    store.prewrite(&transaction, vec![new("d/"), new("d/5")]);
    store.prewrite_deletion(&transaction, &deleted());
    (store, transaction)
}

fn check(store: &Store, transaction: &Transaction) -> Result<(), ActionError> {
    let (snapshot, tombstones) = (store.engine.snapshot(), store.tombstones());
    check_unwritten(&*snapshot, &tombstones, (transaction.id, START), &deleted(), &store.written)
}

#[test]
fn deleting_many_keys_in_a_transaction_costs_as_much_as_deleting_ten() {
    let [few, many] = [10, 50_000].map(|keys| {
        let (mut store, transaction) = prewritten(keys);
        assert_eq!(check(&store, &transaction), Ok(()));
        store.end(&transaction, Some(COMMIT));
        (store.engine.stats().iterator_moves, store.written.len())
    });
    assert!(many.0 <= 2 * few.0 && many.1 == few.1, "{few:?} and {many:?}");
}

#[test]
fn only_newer_changes_inside_a_deleted_span_are_conflicts() {
    let (mut store, transaction) = prewritten(10);
    store.write(&put(b"d/1", b"", 0, Timestamp(9), RequestId(2)));
    store.write(&put(b"d0", b"", 0, Timestamp(11), RequestId(3)));
    assert_eq!(check(&store, &transaction), Ok(()));
    let conflict = |key: &str, version| {
        Err(ActionError::WriteConflict { key: key.into(), version: Timestamp(version) })
    };
    store.write(&delete_range(&Span::of_prefix(b"d/2"), Timestamp(12), RequestId(4)));
    assert_eq!(check(&store, &transaction), conflict("d/", 12));
    store.write(&put(b"d/new", b"", 0, Timestamp(13), RequestId(5)));
    assert_eq!(check(&store, &transaction), conflict("d/new", 13));
}

#[test]
fn a_page_of_a_history_keeps_a_deletion_before_the_put_of_its_first_key() {
    let (mut store, transaction) = prewritten(10);
    store.end(&transaction, Some(COMMIT));
    let (snapshot, tombstones) = (store.engine.snapshot(), store.tombstones());
    let mut position = Some(Position::after(START));
    for key in ["d/", "d/5"] {
        let query = HistoryQuery {
            spans: &[Span::all()],
            position: &position.expect("there is another page"),
            until: COMMIT,
            previous_values: false,
            bytes_max: 1,
            records_max: usize::MAX,
            time_left: &|| Duration::MAX,
        };
        let page = history_by_scan(&*snapshot, &tombstones, &query).expect("a page");
        let found: Vec<_> = page.changes.into_iter().map(|it| (it.key, it.kind)).collect();
        let deletion = ChangeKind::DeleteRange { end: "d0".into() };
        let written = ChangeKind::Put { value: "new".into(), expiry: None };
        assert_eq!(found, [(Bytes::from(key), deletion), (Bytes::from(key), written)]);
        position = page.resume;
    }
    assert_eq!(position, None);
}

#[test]
fn garbage_collection_keeps_the_puts_with_the_version_of_a_tombstone() {
    let (mut store, transaction) = prewritten(10);
    store.end(&transaction, Some(COMMIT));
    let (tombstones, all) = (store.tombstones(), Span::all());
    let limits = GcLimits { versions_max: usize::MAX, removals_max: usize::MAX };
    let garbage = find_garbage(&*store.engine.snapshot(), &tombstones, &all, COMMIT, limits);
    store.write(&garbage.expect("a page").removals);
    store.write(&obsolete_tombstones(&tombstones, COMMIT));
    let (snapshot, tombstones) = (store.engine.snapshot(), store.tombstones());
    assert!(tombstones.is_empty());
    let page = scan(&*snapshot, &tombstones, &all, ReadContext::LATEST, &ScanOptions::default());
    let keys: Vec<_> = page.expect("a page").entries.into_iter().map(|it| it.key).collect();
    assert_eq!(keys, ["d/", "d/5"]);
}
