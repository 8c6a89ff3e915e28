//! The index against a list of tombstones, and the work of lookups and scans as tombstones add up.

use super::*;
use crate::history::{HistoryQuery, Position, history_by_scan};
use crate::live_size::{RangeContents, live_size};
use crate::state::{AppliedState, RangeRecord as _};
use crate::tree::VISITED;
use crate::txn::{check_reads, roll_back};
use crate::{
    DeadRunPool, ReadContext, ScanOptions, delete_range, find_delete_range, get, put, scan,
};
use bytes::Bytes;
use proptest::prelude::*;
use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings, WriteBatch};
use rangedb_types::{RangeId, TransactionId};

fn span(start: &str, end: &str) -> Span {
    Span { start: start.into(), end: end.into() }
}

fn add(set: &mut TombstoneSet, span: &Span, at: u64) {
    for mutation in delete_range(span, Timestamp(at), RequestId(at.into())) {
        set.apply(&mutation.key, mutation.value.as_deref()).unwrap();
    }
}

#[test]
fn a_tombstone_hides_what_is_older() {
    let mut set = TombstoneSet::empty();
    add(&mut set, &span("b", "d"), 10);
    let hides = |key: &str, commit_ts, read_ts| {
        set.hides(key.as_bytes(), Timestamp(commit_ts), Timestamp(read_ts))
    };
    assert!(hides("b", 9, 10) && hides("c", 9, u64::MAX));
    assert!(!hides("b", 9, 9), "a read below it does not see it");
    assert!(!hides("b", 10, 20) && !hides("b", 11, 20), "a put at or after it is visible");
    assert!(!hides("a", 9, 20) && !hides("d", 9, 20), "outside of it");
    assert!(!TombstoneSet::empty().hides(b"a", Timestamp(1), Timestamp::MAX));
}

/// An engine, and the set that has followed its changes.
struct TrackedEngine {
    engine: Arc<dyn Engine>,
    set: TombstoneSet,
    now: u64,
    _folder: tempfile::TempDir,
}

impl TrackedEngine {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (path, settings) = (folder.path().join("data"), EngineSettings::default());
        let engine = rangedb_engine::open(EngineKind::RocksDb, &path, &settings).unwrap();
        let (mut set, pool) = (TombstoneSet::empty(), DeadRunPool::new(4, || ()));
        set.track(DeadRuns::new(&*engine.snapshot(), RangeId(1), &pool).unwrap());
        Self { engine, set, now: 0, _folder: folder }
    }

    fn write(&mut self, mutations: impl FnOnce(Timestamp, RequestId) -> Vec<Mutation>) {
        self.now += 1;
        let mut batch = WriteBatch::new();
        let mutations = mutations(Timestamp(self.now), RequestId(self.now.into()));
        mutations.iter().for_each(|mutation| mutation.add_to(&mut batch));
        self.set.stage(self.now, batch.iter());
        for mutation in mutations.iter().filter(|it| it.family == Family::RangeTombstone) {
            self.set.apply(&mutation.key, mutation.value.as_deref()).unwrap();
        }
        AppliedState { index: self.now, ..AppliedState::default() }.put(&mut batch, RangeId(1));
        self.engine.write(&batch, Durability::Buffered).unwrap();
    }
}

/// The first keys of a span.
fn keys(contents: RangeContents<'_>, span: &Span, at: u64, options: ScanOptions) -> Vec<Bytes> {
    let (mut rest, mut found) = (span.clone(), Vec::new());
    loop {
        let read = ReadContext::at(Timestamp(at));
        let page = scan(contents.snapshot, contents.tombstones, &rest, read, &options).unwrap();
        found.extend(page.entries.into_iter().map(|entry| entry.key));
        let Some(resume) = page.resume.filter(|_| options.limit == 0 || found.is_empty()) else {
            return found;
        };
        *(if options.reverse { &mut rest.end } else { &mut rest.start }) = resume.to_vec();
    }
}

/// The results of everything that seeks past deleted keys.
fn reads(contents: RangeContents<'_>, span: &Span, at: u64, limit: usize) -> String {
    let RangeContents { snapshot, tombstones } = contents;
    let scans = [false, true].map(|reverse| {
        keys(contents, span, at, ScanOptions { reverse, limit, ..Default::default() })
    });
    let spans = std::slice::from_ref(span);
    let query = HistoryQuery {
        spans,
        position: &Position::after(Timestamp(at)),
        until: Timestamp::MAX,
        previous_values: false,
        bytes_max: usize::MAX,
        records_max: usize::MAX,
        time_left: &|| std::time::Duration::MAX,
    };
    let (id, times) = (TransactionId::new(Timestamp::MAX), (Timestamp(at), Timestamp::MAX));
    let checked = check_reads(snapshot, tombstones, id, times, &[[0_u8; 0]; 0], spans, usize::MAX);
    let history = history_by_scan(snapshot, tombstones, &query).unwrap();
    format!("{scans:?} {:?} {checked:?} {history:?}", live_size(contents, span).unwrap())
}

fn any_key() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(vec![0_u8, 1, 6, 7, 0x80, 0xff]), 1..3)
}

fn any_span() -> impl Strategy<Value = Span> {
    (any_key(), any_key(), 0..12).prop_map(|(a, b, kind)| match kind {
        0 => Span { start: Vec::new(), end: a },
        _ if kind == 1 || a == b => Span { start: a, end: Vec::new() },
        _ => Span { start: a.clone().min(b.clone()), end: a.max(b) },
    })
}

proptest! {
    #[test]
    fn the_index_answers_like_a_list_of_tombstones(
        changes in prop::collection::vec((any_span(), 1..12_u64, 0..4), 0..40),
        key in any_key(), asked in any_span(), read_ts in 0..13_u64,
    ) {
        let (mut set, mut list) = (TombstoneSet::empty(), Vec::<(Span, u64)>::new());
        for (span, at, kind) in changes {
            let removed = list.get(at as usize).filter(|_| kind == 0).cloned();
            let (span, at) = removed.clone().unwrap_or((span, at));
            list.retain(|(other, other_at)| (&other.start, *other_at) != (&span.start, at));
            if removed.is_some() {
                set.apply(&versioned_key(&span.start, Timestamp(at)), None).unwrap();
            } else {
                add(&mut set, &span, at);
                list.push((span, at));
            }
            let newest = |holds: &dyn Fn(&Span, u64) -> bool| {
                list.iter().filter(|(span, at)| holds(span, *at)).map(|it| Timestamp(it.1)).max()
            };
            let covering = newest(&|span, at| span.contains(&key) && at <= read_ts);
            prop_assert_eq!(set.newest(&key, Timestamp(read_ts)), covering);
            prop_assert_eq!(set.newest_over(&asked), newest(&|span, _| span.overlaps(&asked)));
            let since = list.iter().filter(|(_, at)| *at >= read_ts).count();
            prop_assert_eq!(set.since(Timestamp(read_ts)).count(), since);
        }
    }
}

fn item(number: u64) -> String {
    format!("q/{number:07}")
}

/// The span of a deletion, by its number from 1 on.
type Pattern = fn(u64) -> Span;

const GROWING: Pattern = |n| span("q/", &item(n));
const IDENTICAL: Pattern = |_| span("q/", "q0");
const SIBLINGS: [(&str, Pattern); 8] = [
    ("identical", IDENTICAL),
    ("shrinking", |n| span("q/", &item(1_000_000 - n))),
    ("nested inwards", |n| span(&item(n), &item(1_000_000 - n))),
    ("nested outwards", |n| span(&item(500_000 - n), &item(500_000 + n))),
    ("disjoint", |n| span(&item(n), &item(n + 1))),
    ("scattered", |n| Span::of_key(item(n * 618_033 % 1_000_003).as_bytes())),
    ("sliding", |n| span(&item(n), &item(n + 50))),
    ("two queues", |n| {
        let prefix = ["a/", "z/"][n as usize % 2];
        span(prefix, &format!("{prefix}{n:07}"))
    }),
];

/// The tree nodes that the first and the last 1,000 of 100,000 deletions visit, with the lookups of requests between.
fn visited_nodes(pattern: Pattern) -> [u64; 2] {
    let (mut set, mut visited) = (TombstoneSet::empty(), [0; 2]);
    for n in 1..=100_000 {
        let (before, span) = (VISITED.get(), pattern(n));
        add(&mut set, &span, n);
        let window = match n {
            ..=1_000 => &mut visited[0],
            99_001.. => &mut visited[1],
            _ => continue,
        };
        let (now, old) = (Timestamp(n), n / 2 + 1);
        assert_eq!(set.newest(b"other", now), None);
        assert_eq!(set.newest(&span.start, now), Some(now));
        assert_eq!(set.newest(&pattern(old).start, Timestamp(old)), Some(Timestamp(old)));
        assert_eq!(set.newest_over(&Span::all()), Some(now));
        assert_eq!(set.since(now).count(), 1);
        assert!(find_delete_range(&set, &span, RequestId(n.into()), Timestamp::ZERO).is_some());
        *window += VISITED.get() - before;
    }
    visited
}

#[test]
fn the_index_needs_at_most_twice_the_work_after_100_000_trims() {
    let [first, last] = visited_nodes(GROWING);
    println!("{first} nodes, then {last}");
    assert!(last <= 2 * first, "{first} nodes, then {last}");
}

#[test]
fn the_index_needs_at_most_twice_the_work_after_100_000_deletions_of_any_pattern() {
    let visited = SIBLINGS.map(|(name, pattern)| (name, visited_nodes(pattern)));
    println!("{visited:?}");
    assert!(visited.iter().all(|(_, [first, last])| *last <= 2 * first), "{visited:?}");
}

#[test]
fn reads_of_a_queue_do_not_visit_the_keys_that_were_trimmed() {
    const ROUNDS: u64 = 1_500;
    const WINDOW: u64 = 50;
    for (pattern, puts) in [(GROWING, 1), (IDENTICAL, 1), (IDENTICAL, 3)] {
        let (mut tracked, mut moves) = (TrackedEngine::new(), [0; 2]);
        for n in 1..=ROUNDS {
            tracked.write(|now, id| delete_range(&pattern(n * puts), now, id));
            // Like the primary of a deletion of several ranges, a record of the first key that is no version.
            let snapshot = tracked.engine.snapshot();
            tracked.write(|now, _| roll_back(&*snapshot, TransactionId::new(now), b"q/").unwrap());
            for number in n * puts..(n + 1) * puts {
                tracked.write(|now, id| put(item(number).as_bytes(), b"v", 0, now, id));
            }
            if n > WINDOW && n <= ROUNDS - WINDOW {
                continue;
            }
            let before = tracked.engine.stats().iterator_moves;
            let (snapshot, queue) = (tracked.engine.snapshot(), span("p", "q0"));
            let contents = RangeContents { snapshot: &*snapshot, tombstones: &tracked.set };
            let head = keys(contents, &queue, tracked.now, ScanOptions::default());
            assert_eq!((head.len() as u64, &head[0]), (puts, &Bytes::from(item(n * puts))));
            assert_eq!(get(&*snapshot, &tracked.set, b"q/", ReadContext::LATEST), Ok(None));
            for age in [0, 8] {
                reads(contents, &queue, tracked.now.saturating_sub(age), 1);
            }
            moves[usize::from(n > WINDOW)] += tracked.engine.stats().iterator_moves - before;
        }
        println!("{moves:?} moves");
        assert!(moves[0] > 0 && moves[1] <= 2 * moves[0], "{moves:?} moves with {puts} puts");
    }
}

#[test]
fn a_tombstone_makes_no_dead_run_over_the_writes_of_its_transaction() {
    let (mut tracked, version) = (TrackedEngine::new(), Timestamp(2));
    tracked.write(|now, id| put(b"c", b"old", 0, now, id));
    // Like a primary, the key is resolved before the span.
    tracked.write(|_, id| put(b"b", b"new", 0, version, id));
    tracked.write(|_, request_id| {
        let record = TombstoneRecord { request_id, intent: None, has_writes: true, end: b"z" };
        vec![Mutation::put(Family::RangeTombstone, versioned_key(b"a", version), record.encode())]
    });
    let snapshot = tracked.engine.snapshot();
    let contents = RangeContents { snapshot: &*snapshot, tombstones: &tracked.set };
    assert_eq!(keys(contents, &span("a", "z"), tracked.now, ScanOptions::default()), ["b"]);
}
