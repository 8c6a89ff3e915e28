//! Paced flushes of RocksDB. The whole process shares the pace, so this program has only one test.

#![allow(clippy::disallowed_methods, reason = "tests use the real machine")]

use rangedb_encryption::Keyring;
use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings, Family, WriteBatch, open};
use std::path::Path;
use std::time::{Duration, Instant};

const BUFFER_BYTES: u64 = 8 << 20;
const VALUE_BYTES: usize = 16 << 10;
/// The pause after one piece then lasts for minutes.
const TINY_SHARE: Option<Duration> = Some(Duration::from_micros(1));

/// Writes values that do not compress.
fn write(engine: &dyn Engine, random: &mut u64, bytes: u64) {
    let mut value = vec![0; VALUE_BYTES];
    for _ in 0..bytes / VALUE_BYTES as u64 {
        for bytes in value.chunks_mut(4) {
            *random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            bytes.copy_from_slice(&random.to_be_bytes()[..4]);
        }
        let mut batch = WriteBatch::new();
        batch.put(Family::Data, &value[..16], &value);
        engine.write(&batch, Durability::Buffered).expect("write");
    }
}

fn is_flushing(engine: &dyn Engine) -> bool {
    engine.stats().memtables > Family::ALL.len() as u64
}

fn newest_table_file(folder: &Path) -> Option<(String, u64)> {
    let files = std::fs::read_dir(folder).expect("the folder").flatten();
    let files = files
        .filter_map(|it| Some((it.file_name().into_string().ok()?, it.metadata().ok()?.len())));
    files.filter(|(name, _)| name.ends_with(".sst")).max()
}

fn wait_until(what: &str, is_true: impl Fn() -> bool) {
    let began = Instant::now();
    while !is_true() {
        assert!(began.elapsed() < Duration::from_secs(60), "{what}");
        // tidy: the pause between two looks at the condition
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn begin_paused_flush(engine: &dyn Engine, folder: &Path, random: &mut u64) {
    let earlier = newest_table_file(folder).unwrap_or_default().0;
    engine.pace_background_work(TINY_SHARE);
    while !is_flushing(engine) {
        write(engine, random, BUFFER_BYTES / 32);
    }
    let is_begun = |(name, bytes): (String, u64)| name > earlier && bytes > 64 << 10;
    wait_until("the flush begins", || newest_table_file(folder).is_some_and(is_begun));
    // tidy: a flush that did not pause would end in this time
    std::thread::sleep(Duration::from_millis(300));
    assert!(is_flushing(engine), "the flush did not pause");
}

#[test]
fn a_paced_flush_keeps_up_with_the_writes_and_never_holds_up_a_caller() {
    for keyring in [None, Some(Keyring::random())] {
        let dir = tempfile::tempdir().expect("a folder");
        let settings =
            EngineSettings { write_buffer_bytes: BUFFER_BYTES, keyring, ..Default::default() };
        let engine = open(EngineKind::RocksDb, dir.path(), &settings).expect("open");
        let (engine, random) = (&*engine, &mut 1);

        begin_paused_flush(engine, dir.path(), random);
        write(engine, random, BUFFER_BYTES * 5 / 8);
        wait_until("the flush ends", || !is_flushing(engine));

        begin_paused_flush(engine, dir.path(), random);
        engine.pace_background_work(None);
        wait_until("the flush ends", || !is_flushing(engine));

        begin_paused_flush(engine, dir.path(), random);
        engine.limit_compactions(1 << 40).expect("a limit");
        engine.pace_background_work(TINY_SHARE);
        wait_until("the flush ends", || !is_flushing(engine));
        engine.limit_compactions(u64::MAX).expect("no limit");

        begin_paused_flush(engine, dir.path(), random);
        engine.flush().expect("flush");
        assert!(!is_flushing(engine));

        begin_paused_flush(engine, dir.path(), random);
        engine.compact_family(Family::Data, &[], &[0xff]).expect("compact");
        assert!(!is_flushing(engine));

        begin_paused_flush(engine, dir.path(), random);
        engine.close().expect("close");
        assert_eq!(engine.stats().running_flushes, 0);
    }
}
