//! Writes the records of a source concurrently.
//!
//! Owns: the order of writes, and saving the progress. Must not know: file formats, gRPC. Invariant: after a failure no
//! more writes start, but those in flight complete, so that the saved progress is as high as possible.

use super::ack_tracker::AckTracker;
use super::resume::{Progress, StateFile};
use super::source::Batches;
use crate::exit::Failure;
use crate::formats::Record;
use futures::stream::{FuturesUnordered, StreamExt as _};
use std::collections::VecDeque;
use std::future::Future;
use std::time::Duration;

/// Interval between saving the progress.
const SAVE_INTERVAL: Duration = Duration::from_millis(250);

/// Passes all records to `write`. Returns the number of acknowledged records from the start of the file, and the error
/// that ended the import early.
pub async fn write_all<W, F>(
    mut source: Batches,
    mut ack_tracker: AckTracker,
    state: Option<&StateFile>,
    write: W,
) -> (u64, Result<(), Failure>)
where
    W: Fn(Record) -> F,
    F: Future<Output = Result<(), Failure>>,
{
    let mut in_flight = FuturesUnordered::new();
    let mut waiting: VecDeque<Record> = VecDeque::new();
    let mut save = ProgressSaver::new(state);
    let mut ended = false;
    let mut failure = None;
    loop {
        if failure.is_some() {
            waiting.clear();
        }
        while let Some(record) = waiting.pop_front_if(|record| ack_tracker.admits(record)) {
            let number = ack_tracker.sent(&record);
            let response = write(record.clone());
            in_flight.push(async move { (number, record, response.await) });
        }
        let read = waiting.is_empty() && !ended && failure.is_none();
        if !read && waiting.is_empty() && in_flight.is_empty() {
            break;
        }
        tokio::select! {
            batch = source.recv(), if read => match batch {
                Some(Ok(batch)) => waiting.extend(batch),
                Some(Err(why)) => failure = Some(why),
                None => ended = true,
            },
            Some((number, record, result)) = in_flight.next(), if !in_flight.is_empty() => {
                ack_tracker.completed(number, &record, result.is_ok());
                if let Err(why) = result {
                    failure.get_or_insert(why);
                }
            }
            () = save.due() => {
                if let Err(why) = save.save(ack_tracker.progress()).await {
                    failure.get_or_insert(why);
                }
            }
        }
    }
    if let Err(why) = save.save(ack_tracker.progress()).await {
        failure.get_or_insert(why);
    }
    (ack_tracker.acknowledged(), failure.map_or(Ok(()), Err))
}

/// Saves the progress periodically.
struct ProgressSaver {
    state: Option<StateFile>,
    saved: Option<Progress>,
    next: tokio::time::Instant,
}

impl ProgressSaver {
    fn new(state: Option<&StateFile>) -> Self {
        let next = tokio::time::Instant::now() + SAVE_INTERVAL;
        Self { state: state.cloned(), saved: None, next }
    }

    async fn due(&self) {
        if self.state.is_none() {
            return std::future::pending().await;
        }
        tokio::time::sleep_until(self.next).await;
    }

    async fn save(&mut self, progress: Option<Progress>) -> Result<(), Failure> {
        self.next = tokio::time::Instant::now() + SAVE_INTERVAL;
        let (Some(state), Some(progress)) = (self.state.clone(), progress) else { return Ok(()) };
        if self.saved.as_ref() == Some(&progress) {
            return Ok(());
        }
        let saved = progress.clone();
        tokio::task::spawn_blocking(move || state.save(progress))
            .await
            .map_err(|error| Failure::other(format!("could not save the progress: {error}")))??;
        self.saved = Some(saved);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Exit;
    use crate::import::source::Source;
    use std::cell::RefCell;
    use std::collections::HashMap;
    use std::path::Path;

    type Database = RefCell<HashMap<String, String>>;

    /// Imports a file into a map. Writes of the key `refused` fail.
    async fn import(
        path: &Path,
        database: &Database,
        refused: Option<&str>,
    ) -> (u64, Result<(), Failure>) {
        let state = StateFile::default_for(path, None).unwrap();
        let done = state.load().unwrap().unwrap_or_default();
        let source = Source::of_text(&std::fs::read_to_string(path).unwrap());
        let (source, skipped) = source.skip(done.clone()).await.unwrap();
        let ack_tracker = AckTracker::new(done.records, skipped.unwrap().digest, 16);
        let text = |bytes: &bytes::Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        let write = |record: Record| async move {
            // Responses arrive in a different order than requests.
            for _ in 0..record.key.len() % 3 {
                tokio::task::yield_now().await;
            }
            if refused == Some(text(&record.key).as_str()) {
                return Err(Failure::new(Exit::Unavailable, "refused"));
            }
            database.borrow_mut().insert(text(&record.key), text(&record.value));
            Ok(())
        };
        write_all(source.read(), ack_tracker, Some(&state), write).await
    }

    #[tokio::test]
    async fn an_import_that_failed_is_resumed_and_nothing_is_lost() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("f");
        let lines: String = (0..2000).map(|n| format!("key{n}\tvalue{n}\n")).collect();
        std::fs::write(&path, lines).unwrap();
        let database = Database::default();
        let (count, result) = import(&path, &database, Some("key700")).await;
        assert_eq!((count, result.unwrap_err().exit), (700, Exit::Unavailable));
        assert_eq!(
            StateFile::default_for(&path, None).unwrap().load().unwrap().unwrap().records,
            700
        );
        database.borrow_mut().retain(|key, _| key.as_str() == "key0");
        let (count, result) = import(&path, &database, None).await;
        assert_eq!((count, result), (2000, Ok(())));
        let database = database.borrow();
        assert!((700..2000).all(|n| database[&format!("key{n}")] == format!("value{n}")));
        assert_eq!(database.len(), 1301, "records that were acknowledged are not sent again");
    }

    #[tokio::test]
    async fn an_invalid_line_ends_the_import_after_the_previous_records() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("f");
        std::fs::write(&path, "a\t1\nb\t2\nbad\nc\t3\n").unwrap();
        let database = Database::default();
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
        let database = Database::default();
        assert_eq!(import(&path, &database, None).await, (300, Ok(())));
        assert_eq!(database.borrow()["k"], "296");
        assert_eq!(database.borrow()["kxxx"], "299");
    }
}
