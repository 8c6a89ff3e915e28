//! The rows that are stored where a table is about to be imported.
//!
//! Invariant: an import writes its first and its last numbered row atomically before all others, if both are absent. So
//! concurrent imports never share a number: two that begin at the same one collide there, and a later one sees the last row.

use super::checked::CheckedFile;
use super::resume::{Progress, StateFile};
use super::verify::{Values, read_back};
use crate::support::exit::Failure;
use crate::support::user_file::try_blocking;
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use rangedb_cli_formats::{MapToVec as _, Record, excerpt, of_row_number, row_number};
use rangedb_client::{Client, Conditional, Error, Operations, RangeQuery};
use std::pin::pin;

/// The keys of one read, and of one deletion.
const PAGE_KEYS_MAX: u32 = 10_000;
/// Each attempt but the last has lost its numbers to another import.
const NUMBERING_ATTEMPTS_MAX: usize = 1000;
const NUMBERED_REMEDY: &str =
    "give --append to add the rows to the stored ones, --replace to put them in their place";

/// Chooses the numbers of the rows, and refuses a file that would mix with the stored table unasked.
pub async fn number(
    database: &Client,
    file: &mut CheckedFile,
    prefix: &[u8],
    appends: bool,
    state: Option<&mut StateFile>,
) -> Result<(), Failure> {
    let earlier = state.as_deref().map_or(Ok(None), StateFile::load)?;
    let mut state = state.filter(|_| appends);
    if let Some(earlier) = earlier {
        if let Some(state) = state {
            let rows_before = earlier.rows_before.unwrap_or(0);
            state.rows_before = Some(rows_before);
            file.number_after(prefix, rows_before);
        }
        return check_none_is_replaced(database, file).await;
    }
    for _ in 0..NUMBERING_ATTEMPTS_MAX {
        let stored = last_number(database, prefix).await?;
        if stored > 0 && !appends {
            return check_is_same_table(database, file, stored).await;
        }
        file.number_after(prefix, stored);
        let ends = first_and_last(file).await?;
        // A run that is interrupted in its first window must not be appended again.
        if let Some(state) = state.as_deref_mut() {
            state.rows_before = Some(stored);
            let state = state.clone();
            try_blocking(move || state.save(Progress::default())).await?;
        }
        if put_if_absent(database, ends).await? {
            return Ok(());
        }
        if let Some(state) = &state {
            state.remove()?;
        }
    }
    Err(Failure::not_met("other imports keep adding rows to the prefix; nothing was written"))
}

async fn first_and_last(file: &CheckedFile) -> Result<Vec<Record>, Failure> {
    let (mut batches, mut ends) = (file.source().await?.read(), Vec::new());
    while let Some(batch) = batches.recv().await {
        ends.extend(batch?);
        if ends.len() > 2 {
            ends.drain(1..ends.len() - 1);
        }
    }
    Ok(ends)
}

async fn put_if_absent(database: &Client, records: Vec<Record>) -> Result<bool, Failure> {
    let (mut call, mut puts) = (Conditional::new(), Operations::new());
    for Record { key, value, ttl } in records {
        call = call.absent(key.clone());
        puts = match ttl {
            Some(ttl) => puts.put_with_ttl(key, value, ttl),
            None => puts.put(key, value),
        };
    }
    Ok(database.conditional(call.then(puts)).await?.succeeded)
}

/// Refuses a file that changes one of the `stored` rows, or that would leave some behind its own.
async fn check_is_same_table(
    database: &Client,
    file: &CheckedFile,
    stored: u64,
) -> Result<(), Failure> {
    if stored > file.records {
        return Err(Failure::usage(format!(
            "rows are stored up to the number {stored}; {NUMBERED_REMEDY}, or another --prefix"
        )));
    }
    check_none_is_replaced(database, file).await
}

/// Refuses a file that would change a stored value. An equal one is harmless, and is what an interrupted run leaves.
pub async fn check_none_is_replaced(database: &Client, file: &CheckedFile) -> Result<(), Failure> {
    let Some((first, last)) = file.keys.clone() else { return Ok(()) };
    if is_unused(database, first, last).await {
        return Ok(());
    }
    let read = |keys: Vec<Bytes>| stored_values(database, keys).boxed_local();
    let mut reads = pin!(read_back(file.source().await?.read(), &read));
    while let Some((records, values)) = reads.try_next().await? {
        let differs = |(record, stored): &(&Record, &Option<Bytes>)| {
            stored.as_ref().is_some_and(|value| *value != record.value)
        };
        let Some((Record { key, .. }, _)) = records.iter().zip(&values).find(differs) else {
            continue;
        };
        let remedy = match file.kind.are_numbered {
            true => NUMBERED_REMEDY,
            false => {
                "give --replace to replace such rows, --append with --key-row-number to keep both"
            }
        };
        return Err(Failure::usage(format!(
            "the key `{}` is stored with another value; {remedy}, or another --prefix",
            excerpt(key)
        )));
    }
    Ok(())
}

/// True if surely no key lies between two others. The user may lack the permission for the whole span.
async fn is_unused(database: &Client, first: Bytes, last: Bytes) -> bool {
    let span = RangeQuery::between(first, [&last[..], &[0]].concat()).keys_only().limit(1);
    let Ok(mut entries) = database.range(span).await else { return false };
    entries.next().await.is_none()
}

async fn stored_values(database: &Client, keys: Vec<Bytes>) -> Result<Values, Failure> {
    let stored = database.batch_get(keys).await.map_err(read_failure)?;
    Ok(stored.into_iter().map_to_vec(|found| found.map(|it| it.value)))
}

fn read_failure(error: Error) -> Failure {
    let is_denied = matches!(error, Error::PermissionDenied { .. });
    let mut failure = Failure::from(error);
    if is_denied {
        failure.message += "; an import reads the keys of a table first, unless --replace is given";
    }
    failure
}

/// The keys from the row after `number` to the last possible one. Other keys may lie between them.
fn rows_after(prefix: &[u8], number: u64) -> (Bytes, Bytes) {
    let key = |suffix: &[u8]| Bytes::from([prefix, suffix].concat());
    // The colon follows the digit 9.
    (key(&of_row_number(number + 1)), key(b":"))
}

/// The highest number of a stored row, or 0.
async fn last_number(database: &Client, prefix: &[u8]) -> Result<u64, Failure> {
    let (start, end) = rows_after(prefix, 0);
    let rows = RangeQuery::between(start, end).keys_only().reverse();
    let mut entries = database.range(rows).await.map_err(read_failure)?;
    while let Some(entry) = entries.try_next().await? {
        if let Some(number) = row_number(&entry.key[prefix.len()..]) {
            return Ok(number);
        }
    }
    Ok(0)
}

/// Deletes the rows with higher numbers, and no other key.
pub async fn delete_after(database: &Client, prefix: &[u8], number: u64) -> Result<(), Failure> {
    let (mut start, end) = rows_after(prefix, number);
    loop {
        let page = RangeQuery::between(start, end.clone()).keys_only().limit(PAGE_KEYS_MAX);
        let (mut entries, mut keys) = (database.range(page).await?, Vec::<Bytes>::new());
        while let Some(entry) = entries.try_next().await? {
            keys.push(entry.key);
        }
        let Some(last) = keys.last() else { return Ok(()) };
        start = [&last[..], &[0]].concat().into();
        keys.retain(|key| row_number(&key[prefix.len()..]).is_some());
        if !keys.is_empty() {
            database.batch(keys.into_iter().map(|key| (key, None::<Bytes>))).await?;
        }
    }
}
