//! Imports into a map, in windows of one batch of the source.

use super::*;
use crate::support::exit::Exit;
use bytes::Bytes;
use rangedb_cli_formats::Record;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

const KEYS: usize = 1_000;
const ALL: usize = usize::MAX;

struct Fixture {
    folder: tempfile::TempDir,
    stored: RefCell<BTreeMap<Bytes, Bytes>>,
    /// The keys that the last import has written, in their order.
    written: RefCell<Vec<Bytes>>,
    writes_max: Cell<usize>,
}

impl RecordStore for &Fixture {
    async fn write(&self, records: Vec<Record>) -> Result<(), Failure> {
        assert!(records.is_sorted_by(|a, b| a.key < b.key));
        for Record { key, value, .. } in records {
            if self.written.borrow().len() == self.writes_max.get() {
                return Err(Failure::new(Exit::Unavailable, "refused"));
            }
            self.written.borrow_mut().push(key.clone());
            self.stored.borrow_mut().insert(key, value);
        }
        Ok(())
    }

    async fn get(&self, key: Bytes) -> Result<Option<Bytes>, Failure> {
        Ok(self.stored.borrow().get(&key).cloned())
    }
}

impl Fixture {
    fn new() -> Self {
        let (stored, written, writes_max) = Default::default();
        Self { folder: tempfile::tempdir().unwrap(), stored, written, writes_max }
    }

    fn space(&self) -> SortSpace {
        SortSpace { folder: self.folder.path().to_owned(), ..SortSpace::from_environment() }
    }

    /// No sorting, enough space, several sections, a disk that fills up, a full one, and a missing folder.
    fn spaces(&self) -> [Option<SortSpace>; 6] {
        [
            None,
            Some(self.space()),
            Some(SortSpace { windows_max: 3, ..self.space() }),
            Some(SortSpace { bytes_max: 20_000, ..self.space() }),
            Some(SortSpace { bytes_max: 0, ..self.space() }),
            Some(SortSpace { folder: self.folder.path().join("missing"), ..self.space() }),
        ]
    }

    /// Fails after `writes_max` records. Returns the numbers of imported and of resumed records.
    async fn import(
        &self,
        text: &str,
        sort_space: Option<SortSpace>,
        writes_max: usize,
    ) -> Result<(u64, u64), Failure> {
        self.written.take();
        self.writes_max.set(writes_max);
        let mut importer = Importer {
            store: self,
            state: Some(StateFile::at(&self.folder.path().join("state"), "file".as_ref())?),
            bar: ProgressBar::hidden(),
            window_bytes: 1,
            sort_space,
            done: Progress::default(),
            resumed: 0,
        };
        let windows = importer.resume(Source::of_text(text)).await?;
        importer.write_all(windows).await?;
        Ok((importer.done.records, importer.resumed))
    }

    fn has_all_with(&self, value: &str) -> bool {
        let stored = self.stored.borrow();
        stored.len() == KEYS && stored.values().all(|it| it == value)
    }
}

/// All keys: in order with a step of 1.
fn lines(step: usize, value: &str) -> String {
    (0..KEYS).map(|at| format!("k{:03}\t{value}\n", at * step % KEYS)).collect()
}

fn shuffled_twice() -> String {
    lines(919, "first") + &lines(377, "last")
}

#[tokio::test]
async fn a_sorted_import_writes_each_key_once_and_in_order() {
    let it = Fixture::new();
    assert_eq!(it.import(&shuffled_twice(), Some(it.space()), ALL).await, Ok((2_000, 0)));
    assert!(it.has_all_with("last") && it.written.take().is_sorted_by(|a, b| a < b));
}

#[tokio::test]
async fn acknowledged_windows_are_not_sent_again() {
    for space in [0, 1] {
        let it = Fixture::new();
        let (text, space) = (lines(919, "last"), &it.spaces()[space]);
        assert_eq!(it.import(&text, space.clone(), 700).await.unwrap_err().exit, Exit::Unavailable);
        assert_eq!(it.import(&text, space.clone(), ALL).await, Ok((1_000, 512)));
        assert_eq!(it.written.take().len(), KEYS - 512);
        assert!(it.has_all_with("last"));
    }
}

#[tokio::test]
async fn sorting_begins_with_the_first_window_that_is_out_of_order() {
    let (it, text) = (Fixture::new(), lines(1, "first") + &lines(1, "last"));
    it.import(&text, Some(it.space()), 768 + 600).await.unwrap_err();
    assert_eq!(it.import(&text, Some(it.space()), ALL).await, Ok((2_000, 768 + 512)));
    assert!(it.has_all_with("last"));
}

#[tokio::test]
async fn the_last_record_wins_if_the_temporary_space_changes_between_runs() {
    for space in 0..6 {
        let (it, text) = (Fixture::new(), shuffled_twice());
        it.import(&text, Some(it.space()), 700).await.unwrap_err();
        it.import(&text, it.spaces()[space].clone(), 100).await.unwrap_err();
        assert_eq!(it.import(&text, Some(it.space()), ALL).await.unwrap().0, 2_000);
        assert!(it.has_all_with("last"), "{space}");
    }
}

#[tokio::test]
async fn an_invalid_line_ends_the_import_after_the_previous_records() {
    for space in 0..6 {
        let (it, text) = (Fixture::new(), shuffled_twice() + "bad\nc\t3\n");
        let space = &it.spaces()[space];
        let failure = it.import(&text, space.clone(), ALL).await.unwrap_err();
        assert!(failure.exit == Exit::Usage && failure.message.starts_with("line 2001: "));
        assert!(it.has_all_with("last"));
        let mended = text.replace("bad", "mended\t0");
        assert_eq!(it.import(&mended, space.clone(), ALL).await, Ok((2_002, 2_000)));
        assert_eq!(it.written.take(), ["c", "mended"]);
    }
}

#[tokio::test]
async fn a_section_resumes_only_with_its_written_records_and_its_cluster() {
    let (it, text) = (Fixture::new(), shuffled_twice());
    it.import(&text, Some(it.space()), 700).await.unwrap_err();
    let resume = async |text: &str| it.import(text, Some(it.space()), ALL).await;
    let changed = resume(&text.replace("k007\tlast", "k007\tchanged")).await;
    assert!(changed.unwrap_err().message.contains("another file"));
    let stored = it.stored.take();
    assert!(resume(&text).await.unwrap_err().message.contains("another cluster"));
    it.stored.replace(stored);
    assert_eq!(resume(&text.replace("k900\tlast", "k900\tmended")).await, Ok((2_000, 512)));
}
