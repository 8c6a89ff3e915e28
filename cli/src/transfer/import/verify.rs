//! Reads all records of a file back and compares their values.
//!
//! Invariant: if a key occurs several times in the file, its last value is compared, because `import` leaves that one.

use super::source::Batches;
use crate::support::exit::Failure;
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _, stream};
use rangedb_cli_formats::{MapToVec as _, Record, excerpt};
use serde::Serialize;
use std::collections::HashMap;
use std::pin::pin;

/// Maximum number of concurrent reads.
const BATCHES_MAX: usize = 4;
/// The comparison is aborted if more records are missing or different.
const DIFFERENT_MAX: usize = 100_000;

/// The result of a comparison.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct Comparison {
    pub records: u64,
    pub bytes: u64,
    pub missing: u64,
    pub different: u64,
    /// Some of the missing or different keys, escaped and shortened.
    pub examples: Vec<String>,
}

/// Maximum number of examples.
const EXAMPLES_MAX: usize = 5;

/// The keys whose last record so far does not match, and whether they exist.
type Suspects = HashMap<Bytes, bool>;

/// The stored value of each key, in order.
pub type Values = Vec<Option<Bytes>>;

/// The batches of a file in their order, each with the values that `read` returns for its keys.
pub fn read_back<'a>(
    mut batches: Batches,
    read: &'a dyn Fn(Vec<Bytes>) -> LocalBoxFuture<'a, Result<Values, Failure>>,
) -> impl Stream<Item = Result<(Vec<Record>, Values), Failure>> {
    let reads =
        stream::poll_fn(move |context| batches.poll_recv(context)).map(move |batch| async move {
            let batch = batch?;
            let values = read(batch.iter().map_to_vec(|record| record.key.clone())).await?;
            Ok::<_, Failure>((batch, values))
        });
    reads.buffered(BATCHES_MAX)
}

/// Compares a file with the database. `read` returns a value for each key, in order.
pub async fn compare<R, F>(batches: Batches, read: R) -> Result<Comparison, Failure>
where
    R: Fn(Vec<Bytes>) -> F,
    F: Future<Output = Result<Values, Failure>>,
{
    let mut comparison = Comparison::default();
    let mut suspects = Suspects::new();
    let read = |keys: Vec<Bytes>| read(keys).boxed_local();
    let mut reads = pin!(read_back(batches, &read));
    while let Some((batch, values)) = reads.try_next().await? {
        check(&batch, &values, &mut comparison, &mut suspects)?;
    }
    comparison.different = suspects.values().filter(|&&exists| exists).count() as u64;
    comparison.missing = suspects.len() as u64 - comparison.different;
    comparison.examples = suspects.keys().take(EXAMPLES_MAX).map_to_vec(|key| excerpt(key));
    Ok(comparison)
}

fn check(
    records: &[Record],
    values: &[Option<Bytes>],
    comparison: &mut Comparison,
    suspects: &mut Suspects,
) -> Result<(), Failure> {
    if values.len() != records.len() {
        return Err(Failure::other("the number of values differs from the number of keys"));
    }
    for (record, value) in records.iter().zip(values) {
        comparison.records += 1;
        comparison.bytes += record.value.len() as u64;
        if value.as_ref() == Some(&record.value) {
            suspects.remove(&record.key);
        } else {
            suspects.insert(record.key.clone(), value.is_some());
        }
    }
    if suspects.len() > DIFFERENT_MAX {
        let message = format!("more than {DIFFERENT_MAX} records are missing or different");
        return Err(Failure::not_met(message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::import::source::Source;

    async fn of(file: &str, database: &[(&str, &str)]) -> Comparison {
        let read = |keys: Vec<Bytes>| async move {
            let value = |key: &Bytes| {
                let entry = database.iter().find(|(name, _)| name.as_bytes() == key)?;
                Some(Bytes::copy_from_slice(entry.1.as_bytes()))
            };
            Ok(keys.iter().map(value).collect())
        };
        compare(Source::of_text(file).read(), read).await.unwrap()
    }

    #[tokio::test]
    async fn equal_files_have_no_differences() {
        let comparison = of("a\t1\nb\t\n", &[("a", "1"), ("b", ""), ("c", "extra")]).await;
        assert_eq!(comparison, Comparison { records: 2, bytes: 1, ..Comparison::default() });
    }

    #[tokio::test]
    async fn every_difference_is_counted() {
        let comparison = of("a\t1\nb\t2\nc\t3\n", &[("a", "1"), ("b", "x")]).await;
        assert_eq!((comparison.missing, comparison.different), (1, 1));
        assert_eq!(comparison.examples.len(), 2);
    }

    #[tokio::test]
    async fn only_the_last_record_of_a_key_is_compared() {
        let file = "a\t1\na\t2\n";
        assert_eq!(of(file, &[("a", "2")]).await.different, 0);
        assert_eq!(of(file, &[("a", "1")]).await.different, 1);
        assert_eq!(of(file, &[]).await.missing, 1);
    }
}
