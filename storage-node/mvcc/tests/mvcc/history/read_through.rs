//! A read that knows the outcome of a transaction returns what it would return if the intents were resolved.

use super::*;
use rangedb_mvcc::txn::{FinalOutcome, Increment, resolve_keys};
use rangedb_mvcc::{Entry, ScanOptions, get, multi_get, scan};

const START: Timestamp = Timestamp::new(STEPS_MAX, 0);
const COMMIT: Timestamp = Timestamp::new(STEPS_MAX, 5);
const ID: TransactionId = TransactionId::new(START);

fn through(read_ts: Timestamp) -> ReadContext<'static> {
    ReadContext { committed: &[(ID, COMMIT)], ..ReadContext::at(read_ts) }
}

impl Store {
    /// The entries and the count of all pages, for every kind of scan.
    fn scans(&self, span: &Span, context: ReadContext<'_>) -> Vec<(Vec<Entry>, usize)> {
        let all = ScanOptions::default();
        let kinds = [
            all,
            ScanOptions { count_only: true, bytes_max: 1, ..all },
            ScanOptions { keys_only: true, limit: 1_100, ..all },
            ScanOptions { limit: 97, ..all },
            ScanOptions { bytes_max: 1_500, ..all },
            ScanOptions { bytes_max: 7_000, ..all },
        ];
        let both = kinds.into_iter().flat_map(|it| [it, ScanOptions { reverse: true, ..it }]);
        both.map(|options| self.pages(span.clone(), context, &options)).collect()
    }

    fn pages(
        &self,
        mut rest: Span,
        context: ReadContext<'_>,
        options: &ScanOptions,
    ) -> (Vec<Entry>, usize) {
        let (snapshot, tombstones) = (self.engine.snapshot(), self.tombstones());
        let (mut entries, mut count) = (Vec::new(), 0);
        loop {
            let page = scan(&*snapshot, &tombstones, &rest, context, options).expect("not blocked");
            let bytes: usize = page.entries.iter().map(|it| it.key.len() + it.value.len()).sum();
            assert!(
                bytes <= options.bytes_max && (options.limit == 0 || page.count <= options.limit)
            );
            count += page.count;
            entries.extend(page.entries);
            let Some(resume) = page.resume else { return (entries, count) };
            *(if options.reverse { &mut rest.end } else { &mut rest.start }) = resume.to_vec();
        }
    }

    fn gets(&self, keys: &[&[u8]], context: ReadContext<'_>) -> Vec<Option<Value>> {
        let (snapshot, tombstones) = (self.engine.snapshot(), self.tombstones());
        let values = multi_get(&*snapshot, &tombstones, keys, context).expect("not blocked");
        for (key, value) in keys.iter().zip(&values) {
            assert_eq!(get(&*snapshot, &tombstones, key, context).as_ref(), Ok(value));
        }
        values
    }
}

fn write_op() -> impl Strategy<Value = WriteOp> {
    let put = |it: Content| WriteOp::Put { value: vec![0xee; it.length].into(), ttl_ms: it.ttl_ms };
    prop_oneof![4 => content().prop_map(put), 2 => Just(WriteOp::Delete), 1 => Just(WriteOp::Check)]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn committed_intents_read_like_their_versions(
        steps in prop::collection::vec(step(), 1..STEPS_MAX as usize),
        writes in prop::collection::btree_map(key(), write_op(), 1..16),
        resolved in prop::collection::vec(key(), 0..6),
        span in span(),
        later_ms in 0u64..25,
    ) {
        let mut store = Store::open();
        for (number, step) in (1u64..).zip(&steps) {
            apply(&mut store, &mut Model::default(), number, step);
        }
        let keys: Vec<_> = writes.keys().map(Vec::as_slice).collect();
        let batch = transaction(START, keys[0]);
        store.prewrite(&batch, writes.clone().into_iter().collect());
        let snapshot = store.engine.snapshot();
        let final_outcome = FinalOutcome { id: ID, primary: None, commit_ts: Some(COMMIT) };
        store.write(&resolve_keys(&*snapshot, &final_outcome, &resolved).expect("resolve"));
        let read_ts = Timestamp::new(STEPS_MAX + later_ms, 5);
        let read = |store: &Store, context| (store.scans(&span, context), store.gets(&keys, context));
        let unresolved = read(&store, through(read_ts));
        store.end(&batch, Some(COMMIT));
        prop_assert_eq!(unresolved, read(&store, ReadContext::at(read_ts)));
    }
}

#[test]
fn pages_over_thousands_of_intents_keep_their_limits_and_lose_no_key() {
    let key = |number: u32| format!("{number:04}").into_bytes();
    let mut store = Store::open();
    for number in (0..4_000).step_by(3) {
        store.write(&put(&key(number), b"old", 0, Timestamp(1), RequestId(1)));
    }
    let write = |number| match number {
        900..3_100 => (key(number), WriteOp::Delete),
        _ => (key(number), WriteOp::Put { value: "new".into(), ttl_ms: 0 }),
    };
    let (batch, all) = (transaction(START, &key(0)), Span::all());
    let before = store.scans(&all, ReadContext::at(START));
    store.prewrite(&batch, (0..4_500).map(write).collect());
    assert!(before == store.scans(&all, ReadContext { bypass: &[ID], ..ReadContext::at(START) }));
    let unresolved = store.scans(&all, through(COMMIT));
    assert!(unresolved.iter().all(|(_, count)| *count == 2_300));
    let (deleted, first) = (
        Span { start: key(900), ..Span::all() },
        ScanOptions { limit: 1, ..ScanOptions::default() },
    );
    let page =
        scan(&*store.engine.snapshot(), &store.tombstones(), &deleted, through(COMMIT), &first);
    assert_eq!(page.unwrap().count, 1, "one page passes all deletions");
    store.end(&batch, Some(COMMIT));
    assert!(unresolved == store.scans(&all, ReadContext::at(COMMIT)));
}

#[test]
fn an_increment_reads_as_the_sum_at_its_commit() {
    for (ttl_ms, expected) in [(1, "1"), (2 * STEPS_MAX, "8")] {
        let (mut store, batch) = (Store::open(), transaction(START, b"k"));
        store.write(&put(b"k", b"7", ttl_ms, Timestamp(1), RequestId(1)));
        let one = Increment { delta: 1, ttl_ms: 0, is_checked: false };
        store.prewrite(&batch, vec![(b"k".to_vec(), WriteOp::Increment(one))]);
        let unresolved = store.gets(&[b"k"], through(COMMIT));
        assert_eq!(unresolved[0].as_ref().expect("a sum").bytes, expected);
        store.end(&batch, Some(COMMIT));
        assert_eq!(unresolved, store.gets(&[b"k"], ReadContext::at(COMMIT)));
    }
}
