//! Whatever happens to a node, the candidates of a lookup include every key that has a matching version.

use super::{Node, PREFIX, add_put, key, query, source, span};
use crate::Plan;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_engine::{BatchOp, Durability, EngineKind, Family, Snapshot, WriteBatch};
use rangedb_types::{Span, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

const KEYS: usize = 120;
const VALUES: u32 = 80;
/// A history has at least so many events, and so many lookups.
const EVENTS: usize = 1_200;
const LOOKUPS: usize = 300;
/// So a replica soon has several builds.
const SLICE_BYTES: u64 = 512 << 10;
const INDEXES: [&[&str]; 4] = [&["a"], &["a", "a,b"], &["a,b"], &[]];

/// The field `a` of every version in the engine, by the number of its key and its version.
type Model = BTreeMap<(usize, u64), u32>;

struct History {
    node: Node,
    random: StdRng,
    model: Model,
    /// An earlier snapshot, as a slow query has one.
    held: (Arc<dyn Snapshot>, Model),
    defined: &'static [&'static str],
    lookups: usize,
}

impl History {
    /// A version with a short value, a long one, or one that is too long to be parsed.
    fn new_version(&mut self) -> WriteBatch {
        let (number, a) = (self.random.random_range(0..KEYS), self.random.random_range(0..VALUES));
        let length = match self.random.random_range(0..100) {
            0 => 300_000,
            1..30 => 2_000,
            _ => 0,
        };
        self.node.version += 1;
        self.model.insert((number, self.node.version), a);
        let value = format!(r#"{{"pad":"{}","a":{a},"b":"x"}}"#, "p".repeat(length));
        let mut batch = WriteBatch::new();
        add_put(&mut batch, &key(number), &value, self.node.version);
        batch
    }

    /// As a transaction does: the long value in one batch, and its write record in a later one.
    fn write_in_two_phases(&mut self) {
        for op in self.new_version().iter() {
            let BatchOp::Put { family, key, value } = op else { unreachable!() };
            let mut phase = WriteBatch::new();
            phase.put(family, key, value);
            self.node.write(&phase);
        }
    }

    /// As the installation of a snapshot does.
    fn load(&mut self) {
        let folder = tempfile::tempdir_in(self.node.folder.path()).unwrap();
        let mut loader = self.node.engine.bulk_loader(folder.path()).unwrap();
        for op in self.new_version().iter() {
            let BatchOp::Put { family, key, value } = op else { unreachable!() };
            loader.add(family, key, value).unwrap();
        }
        loader.ingest().unwrap();
    }

    fn change_bounds(&mut self) {
        let mut bounds = vec![Vec::new()];
        let splits = [30, 60, 90].into_iter().filter(|_| self.random.random_bool(0.5));
        bounds.extend(splits.map(|number| key(number).into_bytes()));
        bounds.push(Vec::new());
        let span = |pair: &[Vec<u8>]| Span { start: pair[0].clone(), end: pair[1].clone() };
        self.node.replicas = bounds.windows(2).map(span).collect();
    }

    fn hold_snapshot(&mut self) {
        self.held = (self.node.engine.snapshot(), self.model.clone());
    }

    /// Snapshots end with their process, which lets the next one use the ids of removed builds again.
    fn restart(&mut self) {
        self.node.restart();
        self.hold_snapshot();
    }

    fn event(&mut self) {
        match self.random.random_range(0..100) {
            0..25 => {
                let batch = self.new_version();
                self.node.write(&batch);
            }
            25..35 => self.write_in_two_phases(),
            35..45 => {
                if let Some(((number, version), _)) = self.model.pop_first() {
                    // The key keeps a record, so that no entry becomes outdated for the held snapshot.
                    let (mut batch, at) = (WriteBatch::new(), Timestamp(u64::from(u32::MAX)));
                    rangedb_mvcc::expire(key(number).as_bytes(), at).add_to(&mut batch);
                    self.node.write(&batch);
                    self.node.collect(number..number + 1, version);
                }
            }
            45 => self.load(),
            46 => self.node.indexes.reclaim(&*self.node.engine, &Span::all()).unwrap(),
            47..50 => self.change_bounds(),
            50..52 => self.restart(),
            52..54 => self.defined = INDEXES[self.random.random_range(0..INDEXES.len())],
            54..60 => self.hold_snapshot(),
            60..72 => {
                self.node.define(self.defined);
                self.node.review(true);
            }
            _ => {
                self.node.builder.step().unwrap();
            }
        }
    }

    fn check(&mut self) {
        let start = self.random.random_range(0..KEYS);
        let span = match self.random.random_bool(0.5) {
            true => span(start, self.random.random_range(start + 1..=KEYS)),
            false => Span::of_prefix(PREFIX.as_bytes()),
        };
        let low = self.random.random_range(0..VALUES);
        let (filter, high) = match self.random.random_bool(0.5) {
            true => (format!("a = {low} AND b = 'x'"), low),
            false => (format!("a >= {low} AND a < {}", low + 2), low + 1),
        };
        let now = self.node.engine.snapshot();
        for (snapshot, model) in [(&now, &self.model), (&self.held.0, &self.held.1)] {
            let plan =
                self.node.indexes.plan(source(&**snapshot, &span), &query(&filter), None).unwrap();
            let Plan::Index { keys, .. } = plan else { continue };
            self.lookups += 1;
            assert!(keys.is_sorted_by(|a, b| a < b) && keys.iter().all(|key| span.contains(key)));
            for ((number, version), _) in model.iter().filter(|(_, a)| (low..=high).contains(*a)) {
                let key = key(*number).into_bytes();
                let is_found = keys.iter().any(|candidate| candidate[..] == key[..]);
                assert!(is_found || !span.contains(&key), "{filter}: {number} at {version}");
            }
        }
    }
}

#[test]
fn every_matching_version_is_a_candidate_in_random_histories() {
    let given = std::env::var("RANGEDB_TEST_SEED").ok().and_then(|text| text.parse().ok());
    let seed: u64 = given.unwrap_or_else(rand::random);
    eprintln!("seed: RANGEDB_TEST_SEED={seed}");
    for (offset, kind) in (0..).zip(EngineKind::ALL) {
        let node = Node::with_slices(kind, SLICE_BYTES);
        let random = StdRng::seed_from_u64(seed.wrapping_add(offset));
        let held = (node.engine.snapshot(), Model::new());
        let mut history =
            History { node, random, model: Model::new(), held, defined: INDEXES[1], lookups: 0 };
        for event in 0..EVENTS * 20 {
            history.event();
            history.check();
            if event >= EVENTS && history.lookups >= LOOKUPS {
                break;
            }
        }
        assert!(history.lookups >= LOOKUPS, "{kind}: {} lookups", history.lookups);
    }
}

#[test]
fn a_write_that_overlaps_the_start_of_a_build_gets_its_entry() {
    const BUILDS: usize = 40;
    const WRITES_MAX: usize = 4_000;
    let mut node = Node::new(EngineKind::RocksDb);
    let (engine, written, stop) =
        (Arc::clone(&node.engine), AtomicUsize::new(0), AtomicBool::new(false));
    let mut missing = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in (0..WRITES_MAX).take_while(|_| !stop.load(Ordering::Relaxed)) {
                let mut batch = WriteBatch::new();
                add_put(&mut batch, &key(number), r#"{"a":1}"#, 1);
                engine.write(&batch, Durability::Buffered).unwrap();
                written.store(number + 1, Ordering::Release);
            }
        });
        for _ in 0..BUILDS {
            node.remove_builds();
            node.define(&["a"]);
            node.settle();
            let versions = written.load(Ordering::Acquire);
            missing.push(versions.saturating_sub(node.entries().len()));
        }
        stop.store(true, Ordering::Relaxed);
    });
    assert_eq!(missing, [0; BUILDS]);
}

#[test]
fn a_version_that_cannot_be_read_is_written_and_is_a_candidate_of_every_lookup() {
    let mut node = Node::new(EngineKind::Memory);
    node.define(&["a"]);
    node.settle();
    let (mut complete, mut batch) = (WriteBatch::new(), WriteBatch::new());
    add_put(&mut complete, &key(1), &"v".repeat(2_000), 1);
    for op in complete.iter() {
        if let BatchOp::Put { family: Family::Write, key, value } = op {
            batch.put(Family::Write, key, value);
        }
    }
    node.write(&batch);
    assert_eq!(node.explain("a = 7"), "a: 1");
}
