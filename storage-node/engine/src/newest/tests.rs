//! Compares all reads through the cache with those of plain iterators, which never use it.

use super::spans::UNREAD_CHANGES_MAX;
use super::*;
use crate::{Durability, Engine, EngineKind, EngineSettings, Iter, without_version};
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU8};

const KEYS: u8 = 48;
const END: &[u8] = b"l";

struct Random(u64);

impl Random {
    fn seeded() -> Self {
        let given = std::env::var("RANGEDB_TEST_SEED").ok().and_then(|seed| seed.parse().ok());
        let seed = given.unwrap_or_else(|| RandomState::new().hash_one(0));
        println!("RANGEDB_TEST_SEED={seed}");
        Self(seed)
    }

    fn number(&mut self) -> u32 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 32) as u32
    }

    fn below(&mut self, end: u8) -> u8 {
        ((self.number() >> 1) % u32::from(end)) as u8
    }

    fn prefix(&mut self) -> Vec<u8> {
        prefix(self.below(KEYS))
    }

    fn key(&mut self) -> Vec<u8> {
        key(self.below(KEYS), self.below(12))
    }

    /// Versions in any order, locks, and the removal of both.
    fn batch(&mut self) -> WriteBatch {
        let mut batch = WriteBatch::new();
        for _ in 0..=self.below(4) {
            match self.below(100) {
                0..55 => batch.put(Family::Write, &self.key(), &[self.below(255); 20]),
                55..75 => batch.delete(Family::Write, &self.key()),
                75..85 => batch.put(Family::Lock, &self.prefix(), b"lock"),
                85..98 => batch.delete(Family::Lock, &self.prefix()),
                98 => batch.delete_span(Family::Lock, &self.prefix(), &self.prefix()),
                _ => batch.delete_span(Family::Write, &self.key(), &self.key()),
            }
        }
        batch
    }
}

fn prefix(number: u8) -> Vec<u8> {
    vec![b'k', number]
}

fn key(number: u8, version: u8) -> Vec<u8> {
    [&prefix(number)[..], &[!version; VERSION_BYTES][..]].concat()
}

fn open(block_cache_bytes: u64) -> (tempfile::TempDir, Arc<dyn Engine>) {
    let folder = tempfile::tempdir().unwrap();
    let settings = EngineSettings { block_cache_bytes, ..EngineSettings::default() };
    let engine = crate::open(EngineKind::RocksDb, &folder.path().join("data"), &settings).unwrap();
    (folder, engine)
}

fn put(number: u8, version: u8) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(Family::Write, &key(number, version), &[version]);
    batch
}

fn stored_version(snapshot: &dyn Snapshot, seek: &[u8]) -> Option<VersionEntry> {
    let mut iter = snapshot.iterator(Family::Write, seek, END).unwrap();
    let is_found = iter.seek_to_first().unwrap() && without_version(iter.key()) == &seek[..2];
    is_found.then(|| VersionEntry {
        version: *iter.key().last_chunk().unwrap(),
        value: iter.value().to_vec().into(),
    })
}

fn has_stored_lock(snapshot: &dyn Snapshot, key: &[u8]) -> bool {
    let mut iter = snapshot.iterator(Family::Lock, key, END).unwrap();
    iter.seek_to_first().unwrap() && iter.key() == key
}

fn step_to_next_prefix(iter: &mut dyn Iter) -> Result<bool> {
    let prefix = without_version(iter.key()).to_vec();
    while iter.next()? && iter.key().starts_with(&prefix) {}
    Ok(iter.valid())
}

fn compare(snapshot: &dyn Snapshot, random: &mut Random) {
    let (seek, lock) = (random.key(), random.prefix());
    let expected = stored_version(snapshot, &seek);
    assert_eq!(snapshot.first_version(Family::Write, &seek).unwrap(), expected);
    assert_eq!(snapshot.first_versions(Family::Write, &[&seek[..]]).unwrap(), [expected]);
    let seeks = [random.key(), seek];
    assert_eq!(
        snapshot.first_versions_and_cache(&[&seeks[0], &seeks[1]]).unwrap(),
        seeks.each_ref().map(|seek| stored_version(snapshot, seek))
    );
    let is_locked = has_stored_lock(snapshot, &lock);
    assert_eq!(snapshot.get(Family::Lock, &lock).unwrap().is_some(), is_locked);
    assert_eq!(snapshot.multi_get(Family::Lock, &[&lock[..]]).unwrap()[0].is_some(), is_locked);

    let first = random.below(KEYS);
    let (lower, upper) = (prefix(first), prefix(first + 1 + random.below(KEYS)));
    if let Some(candidates) = snapshot.lock_candidates(&lower, &upper) {
        let mut locks = snapshot.iterator(Family::Lock, &lower, &upper).unwrap();
        let mut valid = locks.seek_to_first().unwrap();
        while valid {
            assert!(candidates.iter().any(|key| key == locks.key()));
            valid = locks.next().unwrap();
        }
    }
    let mut cached = snapshot.version_iterator(&lower, &upper).unwrap();
    let mut plain = snapshot.iterator(Family::Write, &lower, &upper).unwrap();
    assert_eq!(cached.seek_to_first().unwrap(), plain.seek_to_first().unwrap());
    for _ in 0..24 {
        assert_eq!((cached.key(), cached.value()), (plain.key(), plain.value()));
        let (seek, bare) = (random.key(), random.prefix());
        let (found, expected) = match random.below(16) {
            0 => (cached.seek(&bare), plain.seek(&bare)),
            choice if choice == 1 || !plain.valid() => (cached.seek(&seek), plain.seek(&seek)),
            2 | 3 => (cached.next(), plain.next()),
            4 => (cached.prev(), plain.prev()),
            _ => (cached.next_prefix(), step_to_next_prefix(&mut *plain)),
        };
        assert_eq!((found.unwrap(), cached.valid()), (expected.unwrap(), plain.valid()));
    }
}

#[test]
fn cached_reads_equal_plain_ones_under_all_changes() {
    let mut random = Random::seeded();
    // The smallest cache holds a part of the single keys and hardly the locks, the next one a part of the chunks.
    let sizes = [(32 << 10, false), (32 << 10, true), (112 << 10, true)];
    for (block_cache_bytes, scans) in sizes.into_iter().chain([(8 << 20, false), (8 << 20, true)]) {
        let (folder, engine) = open(block_cache_bytes);
        let (mut old, mut hits) = (engine.snapshot(), 0);
        for round in 0..1000 {
            match random.below(200) {
                0 => {
                    let mut batch = WriteBatch::new();
                    batch.delete_span(Family::Write, &random.prefix(), &random.prefix());
                    engine.write(&batch, Durability::Buffered).unwrap();
                }
                1 => {
                    let files = folder.path().join(round.to_string());
                    std::fs::create_dir(&files).unwrap();
                    let mut loader = engine.bulk_loader(&files).unwrap();
                    loader.add(Family::Write, &key(random.below(KEYS), 20), b"loaded").unwrap();
                    loader.add(Family::Lock, &random.prefix(), b"loaded").unwrap();
                    loader.ingest().unwrap();
                }
                2..20 => old = engine.snapshot(),
                _ => engine.write(&random.batch(), Durability::Buffered).unwrap(),
            }
            if scans {
                engine.cache_versions(&random.prefix(), END, 200).unwrap();
            }
            let (now, asked) = (engine.snapshot(), random.prefix());
            if let Some(newest) = engine.cached_version(&asked) {
                assert_eq!(newest, stored_version(&*now, &asked));
                assert!(!has_stored_lock(&*now, &asked));
                hits += 1;
            }
            compare(&*now, &mut random);
            compare(&*old, &mut random);
            assert!(engine.stats().version_cache_bytes <= block_cache_bytes / 4);
        }
        assert!(hits > 50 || block_cache_bytes == 32 << 10, "{hits}");
    }
}

#[test]
fn cached_reads_equal_plain_ones_beside_concurrent_writes_and_loads() {
    let (mut random, (_folder, engine)) = (Random::seeded(), open(8 << 20));
    let (mut writes, is_done) = (Random(!random.0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let written =
                (0..5000).try_for_each(|_| engine.write(&writes.batch(), Durability::Buffered));
            is_done.store(true, Ordering::Release);
            written.unwrap();
        });
        while !is_done.load(Ordering::Acquire) {
            engine.cache_versions(&random.prefix(), END, 200).unwrap();
            compare(&*engine.snapshot(), &mut random);
        }
    });
}

/// The cache holds few of the keys, so that most gets offer theirs. Each writer has keys of its own.
#[test]
fn gets_that_race_with_writes_leave_no_stale_key() {
    let (mut random, (_folder, engine)) = (Random::seeded(), open(8 << 10));
    let acknowledged = [const { AtomicU8::new(0) }; 8];
    let write = |numbers: Range<u8>| {
        for (version, number) in (1..=250).flat_map(|it| numbers.clone().map(move |n| (it, n))) {
            engine.write(&put(number, version), Durability::Buffered).unwrap();
            acknowledged[usize::from(number)].store(version, Ordering::Release);
        }
    };
    let read = |number: u8| {
        let least = acknowledged[usize::from(number)].load(Ordering::Acquire);
        if let Some(newest) = engine.cached_version(&prefix(number)) {
            assert!(newest.map_or(0, |it| it.value[0]) >= least);
        }
        let (snapshot, seek) = (engine.snapshot(), key(number, u8::MAX));
        std::thread::yield_now();
        let found = snapshot.first_versions_and_cache(&[&seek]).unwrap();
        assert_eq!(found, [stored_version(&*snapshot, &seek)]);
    };
    std::thread::scope(|scope| {
        let writers = [scope.spawn(|| write(0..4)), scope.spawn(|| write(4..8))];
        while !writers.iter().all(|writer| writer.is_finished()) {
            read(random.below(8));
        }
    });
    for number in 0..8 {
        read(number);
        assert_eq!(engine.cached_version(&prefix(number)).unwrap().unwrap().value, [250_u8][..]);
    }
}

#[test]
fn a_get_keeps_nothing_that_a_change_has_overtaken() {
    let (_folder, engine) = open(8 << 20);
    let (mut deletion, mut span_deletion) = (WriteBatch::new(), WriteBatch::new());
    deletion.delete(Family::Write, &key(1, 2));
    span_deletion.delete_span(Family::Write, &key(1, 1), END);
    let read = |cache: &VersionCache, settled, snapshot: &dyn Snapshot| {
        let stored = |seek: &[u8]| Ok(stored_version(snapshot, seek));
        CacheView { cache, settled }.first_version_and_cache(&key(1, u8::MAX), stored).unwrap()
    };
    for batch in [put(1, 1), put(1, 2), deletion, span_deletion] {
        let (cache, before) = (VersionCache::new(1 << 20), engine.snapshot());
        let write = || {
            read(&cache, 0, &*before);
            engine.write(&batch, Durability::Buffered)
        };
        cache.track(&batch, write).unwrap();
        let old = read(&cache, 0, &*before);
        assert_eq!(cache.bytes(), 0);
        let new = read(&cache, cache.settled(), &*engine.snapshot());
        assert!(cache.bytes() > 0 && new != old);
        assert_eq!(read(&cache, 0, &*before), old, "the entry is newer than the snapshot");
        cache.track(&put(1, 9), || Err(crate::EngineError::Closed)).unwrap_err();
        assert_eq!(cache.bytes(), 0, "the outcome of the write is unknown");
    }
}

#[test]
fn a_get_keeps_its_key_alone_even_if_that_is_absent_or_has_a_newer_version() {
    let (_folder, engine) = open(8 << 20);
    for (number, version) in [(1, 1), (1, 2), (3, 1)] {
        engine.write(&put(number, version), Durability::Buffered).unwrap();
    }
    let cached = |number| Some(engine.cached_version(&prefix(number))?.map(|it| it.value[0]));
    let found = engine.snapshot().first_versions_and_cache(&[&key(1, 1), &key(2, 1)]).unwrap();
    assert_eq!((found[0].as_ref().unwrap().value[0], &found[1]), (1, &None));
    assert_eq!([1, 2, 3].map(cached), [Some(Some(2)), Some(None), None]);
    engine.write(&put(2, 5), Durability::Buffered).unwrap();
    assert_eq!(cached(2), Some(Some(5)));
}

#[test]
fn a_cache_of_a_tenth_of_the_data_answers_half_of_zipfian_gets_and_a_miss_is_one_seek() {
    const RECORDS: u32 = 50_000;
    const GETS: u64 = 50_000;
    let newest = |number: u32| [&b"k"[..], &number.to_be_bytes(), &[0; VERSION_BYTES]].concat();
    let value = |number: u32| number.to_be_bytes().repeat(64);
    let cache_bytes = u64::from(RECORDS) * (newest(0).len() + value(0).len()) as u64 / 10;
    let (mut random, (_folder, engine)) = (Random::seeded(), open(4 * cache_bytes));
    let mut batch = WriteBatch::new();
    (0..RECORDS).for_each(|number| batch.put(Family::Write, &newest(number), &value(number)));
    engine.write(&batch, Durability::Buffered).unwrap();

    // The sums of the weights of the ranks, with the exponent of YCSB.
    let add = |sum: &mut f64, rank: u32| {
        *sum += f64::from(rank).powf(-0.99);
        Some(*sum)
    };
    let sums: Vec<f64> = (1..=RECORDS).scan(0.0, add).collect();
    let mut is_hit = || {
        let drawn = f64::from(random.number()) / f64::from(u32::MAX) * sums[sums.len() - 1];
        // A prime factor scatters the hot keys.
        let number = sums.partition_point(|sum| *sum < drawn) as u32 * 7_919 % RECORDS;
        let seek = newest(number);
        let cached = engine.cached_version(without_version(&seek));
        let read = || engine.snapshot().first_versions_and_cache(&[&seek]).unwrap().remove(0);
        assert_eq!(cached.clone().unwrap_or_else(read).unwrap().value, value(number));
        cached.is_some()
    };
    let mut count_hits = || (0..GETS).filter(|_| is_hit()).count() as u64;
    let (first_hits, full) = (count_hits(), engine.stats());
    let (hits, stats) = (count_hits(), engine.stats());
    println!("{first_hits}, then {hits} of {GETS} gets, with {} bytes", stats.version_cache_bytes);
    assert!(hits >= GETS / 2, "{hits}");
    assert!(stats.iterator_moves - full.iterator_moves <= GETS - hits);
    assert!(stats.version_cache_bytes <= cache_bytes);
}

#[test]
fn a_write_during_a_load_reaches_the_chunk() {
    let (cache, (_folder, engine)) = (VersionCache::new(1 << 20), open(8 << 20));
    cache.load_locks(1, || engine.snapshot()).unwrap();
    let snapshot = || {
        let (before, batch) = (engine.snapshot(), put(1, 7));
        cache.track(&batch, || engine.write(&batch, Durability::Buffered)).unwrap();
        before
    };
    cache.record_read((&prefix(0), END), MISSES_PER_LOAD, snapshot).unwrap();
    assert_eq!(cache.newest_now(&prefix(1)).unwrap().unwrap().value, [7_u8][..]);
}

#[test]
fn locks_that_change_during_a_load_are_known() {
    let (cache, (_folder, engine)) = (VersionCache::new(1 << 20), open(8 << 20));
    let replace = |old: u8, new: u8| {
        let mut batch = WriteBatch::new();
        batch.delete(Family::Lock, &prefix(old));
        batch.put(Family::Lock, &prefix(new), b"lock");
        cache.track(&batch, || engine.write(&batch, Durability::Buffered)).unwrap();
    };
    replace(0, 1);
    replace(0, 2);
    let snapshot = || {
        let before = engine.snapshot();
        replace(2, 3);
        before
    };
    cache.load_locks(1, snapshot).unwrap();
    let view = CacheView { cache: &cache, settled: cache.settled() };
    assert_eq!(view.lock_candidates(b"k", END), Some(vec![prefix(1), prefix(3)]));
}

#[test]
fn a_chunk_is_not_used_while_it_is_written() {
    let (cache, (_folder, engine)) = (VersionCache::new(1 << 20), open(8 << 20));
    cache.load_locks(1, || engine.snapshot()).unwrap();
    // The first write begins before the chunk exists.
    for version in [1, 2] {
        let batch = put(1, version);
        let write = || {
            cache.record_read((&prefix(0), END), MISSES_PER_LOAD, || engine.snapshot())?;
            engine.write(&batch, Durability::Buffered)?;
            assert_eq!(cache.newest_now(&prefix(1)), None);
            Ok(())
        };
        cache.track(&batch, write).unwrap();
        assert_eq!(cache.newest_now(&prefix(1)).unwrap().unwrap().value, [version][..]);
    }
    cache.track(&put(1, 3), || Err(crate::EngineError::Closed)).unwrap_err();
    assert_eq!(cache.bytes(), 0, "the outcome of the write is unknown");
}

#[test]
fn a_cached_scan_does_not_move_over_old_versions_and_unread_chunks_are_dropped() {
    let (_folder, engine) = open(8 << 20);
    for (number, version) in (0..KEYS).flat_map(|number| (0..20).map(move |it| (number, it))) {
        engine.write(&put(number, version), Durability::Buffered).unwrap();
    }
    for _ in 0..KEYS {
        engine.cache_versions(&prefix(0), END, KEYS.into()).unwrap();
    }
    let (before, snapshot) = (engine.stats().iterator_moves, engine.snapshot());
    let mut iter = snapshot.version_iterator(&prefix(0), END).unwrap();
    assert!(iter.seek_to_first().unwrap());
    for number in 0..KEYS {
        assert_eq!(iter.key(), key(number, 19));
        assert_eq!(iter.next_prefix().unwrap(), number + 1 < KEYS);
    }
    drop(iter);
    assert_eq!(engine.stats().iterator_moves, before);
    for _ in 0..=UNREAD_CHANGES_MAX {
        engine.write(&put(0, 20), Durability::Buffered).unwrap();
    }
    assert_eq!(engine.cached_version(&prefix(0)), None);
    assert!(engine.cached_version(&prefix(KEYS - 1)).is_some());
}
