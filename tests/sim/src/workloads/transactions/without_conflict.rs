//! Reads that do not conflict. The history has them as a transaction without writes, so the checker of isolation requires
//! one snapshot. Their real transaction also writes a key outside the table, and must commit although the table has changed.

use super::history::Recorder;
use super::single_calls::READ;
use super::table::Kind;
use crate::excuses::{calls_may_fail, is_refusal, is_unknown, may_be_collected};
use crate::journal;
use anyhow::Result;
use rangedb_client::{Client, Error, TransactionOptions};

/// `rivals` runs between the reads, and writes some of their keys.
pub async fn run(
    recorder: &Recorder<'_>,
    client: &Client,
    rivals: impl Future<Output = ()>,
) -> Result<()> {
    let table = recorder.table;
    let options = TransactionOptions { isolation: table.isolation, ..Default::default() };
    let txn = client.begin(options).await?;
    let (pair, span) =
        ([Kind::Register.key(1, 0), Kind::Register.key(2, 1)], Kind::Register.span(1));
    recorder.read(pair[0], txn.get_without_conflict(table.name(pair[0])).await?.as_deref())?;
    rivals.await;
    let values = txn.get_many_without_conflict(pair.map(|key| table.name(key))).await?;
    for (key, value) in pair.into_iter().zip(values) {
        recorder.read(key, value.as_deref())?;
    }
    let entries = txn.range_without_conflict(table.query(&span)).await?;
    recorder.read_span(span, entries.into_iter().map(|entry| (entry.key, entry.value)))?;
    recorder.end(READ);

    let id = txn.id();
    txn.put(format!("transactions/unshared/{id}"), "");
    match txn.commit().await {
        Ok(_) => journal::reached("transactions: committed after reads without conflict"),
        // Whatever may abort a transaction, a key of the table must not.
        Err(Error::Conflict { message }) if message.contains(&table.prefix) => {
            recorder.fail(format_args!("a read without conflict has one: {message}"))
        }
        Err(error) if calls_may_fail() && (is_refusal(&error) || is_unknown(&error)) => {}
        Err(_) if may_be_collected(id) => {}
        Err(error) => recorder.fail(format_args!("after reads without conflict: {error}")),
    }
    Ok(())
}
