//! Writes the windows of a source.
//!
//! Invariant: a window is written completely before the next one begins, so the last record of a key wins.

use super::resume::StateFile;
use super::window::{Window, Windows};
use crate::data::keys::Database;
use crate::support::exit::Failure;
use crate::support::user_file::try_blocking;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use rangedb_cli_formats::Record;
use rangedb_client::Error;
use std::future::Future;

/// Limits of the records of one call. A single value may be larger.
const RUN_RECORDS_MAX: usize = 4_096;
const RUN_BYTES_MAX: usize = 1 << 20;
const CONCURRENT_RUNS_MAX: usize = 4;
/// Fewer records are written one by one.
const RUN_RECORDS_MIN: usize = 32;
/// Number of concurrent writes for records that are not written as a run.
const IN_FLIGHT: usize = 64;

/// Passes the records of each window to `write`, and saves the progress after it. `done` is the number of acknowledged
/// records from the start of the file.
pub async fn write_all<W, F>(
    mut windows: Windows,
    done: &mut u64,
    state: Option<&StateFile>,
    write: W,
) -> Result<(), Failure>
where
    W: Fn(Vec<Record>) -> F,
    F: Future<Output = Result<(), Failure>>,
{
    let mut next = windows.next().await;
    while let Some(Window { records, progress }) = next? {
        let written = async {
            write(records).await?;
            *done = progress.records;
            let Some(state) = state.cloned() else { return Ok(()) };
            try_blocking(move || state.save(progress)).await
        };
        // An error of the source waits for the window before it.
        let read = async { Ok::<_, Failure>(windows.next().await) };
        ((), next) = tokio::try_join!(written, read)?;
    }
    Ok(())
}

/// Writes sorted records with distinct keys: as runs, or one by one with `in_flight` at a time.
pub async fn write_window(
    database: &Database,
    records: Vec<Record>,
    in_flight: Option<usize>,
) -> Result<(), Failure> {
    if in_flight.is_some() || records.len() < RUN_RECORDS_MIN {
        return write_singly(database, &records, in_flight.unwrap_or(IN_FLIGHT)).await;
    }
    let written = stream::iter(runs(&records)).map(|run| write_run(database, run));
    written.buffer_unordered(CONCURRENT_RUNS_MAX).try_collect().await
}

fn runs(mut records: &[Record]) -> impl Iterator<Item = &[Record]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |record: &&Record| {
            bytes += record.key.len() + record.value.len();
            bytes <= RUN_BYTES_MAX
        };
        let count = records.iter().take(RUN_RECORDS_MAX).take_while(fits).count();
        records.split_off(..count.max(1))
    })
}

async fn write_run(database: &Database, run: &[Record]) -> Result<(), Failure> {
    let entries = run.iter().map(|it| (it.key.clone(), it.value.clone(), it.ttl));
    match database.client().put_many(entries).await {
        Ok(_) => Ok(()),
        Err(error @ Error::NoGateway { .. }) => Err(error.into()),
        // Single writes do not conflict, fit into smaller quotas, and wait out an overload. If they fail too, their
        // error is that of one record.
        Err(_) => write_singly(database, run, IN_FLIGHT).await,
    }
}

async fn write_singly(
    database: &Database,
    records: &[Record],
    in_flight: usize,
) -> Result<(), Failure> {
    let put = |Record { key, value, ttl }| database.put_pipelined(key, value, ttl);
    stream::iter(records.iter().cloned()).map(put).buffer_unordered(in_flight).try_collect().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::exit::Exit;
    use crate::transfer::import::source::Source;
    use bytes::Bytes;
    use std::cell::RefCell;
    use std::collections::HashMap;
    use std::path::Path;

    type Stored = RefCell<HashMap<String, String>>;

    /// Imports a file into a map, in windows of one batch of the source. Writes of the key `refused` fail.
    async fn import(
        path: &Path,
        database: &Stored,
        refused: Option<&str>,
    ) -> (u64, Result<(), Failure>) {
        let state = StateFile::default_for(path, None).unwrap();
        let done = state.load().unwrap().unwrap_or_default();
        let source = Source::of_text(&std::fs::read_to_string(path).unwrap());
        let (source, skipped) = source.skip(done.clone()).await.unwrap();
        let windows = Windows::new(source.read(), done.records, skipped.unwrap().digest, 1);
        let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        let write = |records: Vec<Record>| async move {
            assert!(records.is_sorted_by(|a, b| a.key < b.key));
            for record in records {
                if refused == Some(text(&record.key).as_str()) {
                    return Err(Failure::new(Exit::Unavailable, "refused"));
                }
                database.borrow_mut().insert(text(&record.key), text(&record.value));
            }
            Ok(())
        };
        let mut count = done.records;
        let result = write_all(windows, &mut count, Some(&state), write).await;
        (count, result)
    }

    #[tokio::test]
    async fn an_import_that_failed_is_resumed_and_nothing_is_lost() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("f");
        let lines: String = (0..2000).map(|n| format!("key{n}\tvalue{n}\n")).collect();
        std::fs::write(&path, lines).unwrap();
        let database = Stored::default();
        let (count, result) = import(&path, &database, Some("key700")).await;
        assert_eq!((count, result.unwrap_err().exit), (512, Exit::Unavailable));
        assert_eq!(
            StateFile::default_for(&path, None).unwrap().load().unwrap().unwrap().records,
            512
        );
        assert!((0..512).all(|n| database.borrow().contains_key(&format!("key{n}"))));
        database.borrow_mut().clear();
        let (count, result) = import(&path, &database, None).await;
        assert_eq!((count, result), (2000, Ok(())));
        let database = database.borrow();
        assert!((512..2000).all(|n| database[&format!("key{n}")] == format!("value{n}")));
        assert_eq!(database.len(), 1488, "windows that were acknowledged are not sent again");
    }

    #[tokio::test]
    async fn an_invalid_line_ends_the_import_after_the_previous_records() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("f");
        std::fs::write(&path, "a\t1\nb\t2\nbad\nc\t3\n").unwrap();
        let database = Stored::default();
        let (count, result) = import(&path, &database, None).await;
        let failure = result.unwrap_err();
        assert_eq!((count, failure.exit), (2, Exit::Usage));
        assert!(failure.message.starts_with("line 3: "));
        std::fs::write(&path, "a\t1\nb\t2\nmended\t0\nc\t3\n").unwrap();
        assert_eq!(import(&path, &database, None).await, (4, Ok(())));
        assert_eq!(database.borrow().len(), 4);
    }

    #[tokio::test]
    async fn the_last_record_of_a_key_wins() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("f");
        let lines: String = (0..300).map(|n| format!("k{}\t{n}\n", "x".repeat(n % 4))).collect();
        std::fs::write(&path, lines).unwrap();
        let database = Stored::default();
        assert_eq!(import(&path, &database, None).await, (300, Ok(())));
        assert_eq!(database.borrow()["k"], "296");
        assert_eq!(database.borrow()["kxxx"], "299");
    }

    #[test]
    fn runs_are_limited_and_have_every_record() {
        let lengths = |count, value_bytes| {
            let record = Record { key: "k".into(), value: vec![0; value_bytes].into(), ttl: None };
            runs(&vec![record; count]).map(<[Record]>::len).collect::<Vec<_>>()
        };
        assert_eq!(lengths(5_000, 1), [4_096, 904]);
        assert_eq!(lengths(4, 300 << 10), [3, 1]);
        assert_eq!(lengths(2, 2 << 20), [1, 1]);
    }
}
