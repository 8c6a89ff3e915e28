//! Calls that are transactions by themselves: batches, conditional batches, puts, and reads of many keys.

use super::history::Recorder;
use super::table::{Kind, ZONES, below};
use crate::excuses::{Cause, calls_may_fail, outcomes_may_be_unknown};
use crate::workloads::callers::{Callers, Outcome};
use crate::{journal, pace};
use anyhow::{Result, bail, ensure};
use futures::TryStreamExt as _;
use rangedb_checkers::isolation::Key;
use rangedb_client::proto::conditional_operation::Operation;
use rangedb_client::proto::error_detail::Kind as ErrorKind;
use rangedb_client::proto::key_condition::{Absent, Predicate};
use rangedb_client::proto::transaction_write::WriteOp;
use rangedb_client::proto::{
    BatchRequest, ConditionalOperation, ConditionalRequest, KeyCondition, RetryAdvice,
    TransactionWrite,
};
use rangedb_client::{Client, Consistency, Query, Value, Version};
use rangedb_proto::error::detail_of;
use rangedb_sim_world::random;
use std::collections::BTreeSet;
use std::ops::Range;
use tonic::{Code, Request, Status};

/// The outcome of a call that only reads.
pub const READ: Outcome = Outcome::Applied(Version::ZERO);

/// An error of the client means that nothing was written.
pub async fn run(recorder: &Recorder<'_>, callers: &Callers, client: &Client) -> Result<()> {
    let registers = Kind::Register.span(below(ZONES));
    let outcome = match random::below(9) {
        0..2 => batch(recorder, client).await?,
        2..4 => conditional(recorder, client).await?,
        4 => put(recorder, callers, client).await?,
        5 => scan(recorder, client, registers).await.map(|()| READ)?,
        6 => query(recorder, client, registers).await.map(|()| READ)?,
        _ => {
            get_many(recorder, client, &recorder.table.registers().collect()).await.map(|_| READ)?
        }
    };
    recorder.end(outcome);
    Ok(())
}

pub async fn get_many(
    recorder: &Recorder<'_>,
    client: &Client,
    keys: &BTreeSet<Key>,
) -> Result<Vec<Option<Value>>> {
    let names = keys.iter().map(|key| recorder.table.name(*key));
    let values = client.batch_get_with(names, fresh_consistency()).await?;
    for (key, value) in keys.iter().zip(&values) {
        recorder.read(*key, value.as_ref().map(|found| &found.value[..]))?;
    }
    Ok(values)
}

pub async fn scan(recorder: &Recorder<'_>, client: &Client, span: Range<Key>) -> Result<()> {
    let entries =
        client.range(recorder.table.query(&span).consistency(fresh_consistency())).await?;
    let entries: Vec<_> = entries.map_ok(|entry| (entry.key, entry.value)).try_collect().await?;
    recorder.read_span(span, entries).map(drop)
}

async fn query(recorder: &Recorder<'_>, client: &Client, span: Range<Key>) -> Result<()> {
    let table = recorder.table;
    let sql = format!("SELECT * FROM '{}' WHERE _key >= $1 AND _key < $2", table.prefix);
    let query = Query::new(sql).bind(table.name(span.start)).bind(table.name(span.end));
    let (mut rows, mut entries) = (client.query(query).await?, Vec::new());
    while let Some(row) = rows.try_next().await? {
        entries.push((row.get::<String>("_key")?.into(), row.json("_value")?.to_owned().into()));
    }
    recorder.read_span(span, entries).map(drop)
}

async fn put(recorder: &Recorder<'_>, callers: &Callers, client: &Client) -> Result<Outcome> {
    let (key, value) = recorder.write(recorder.table.pick_register(below(ZONES)));
    match client.put(key.clone(), value).await {
        Ok(version) => Ok(Outcome::Applied(version)),
        Err(error) => {
            recorder.check_not_overtaken(client.options().timeout);
            callers.outcome_after(&key, error).await
        }
    }
}

async fn batch(recorder: &Recorder<'_>, client: &Client) -> Result<Outcome> {
    let request = BatchRequest { writes: choose_writes(recorder).collect() };
    match client.key_value().batch(timed(client, request)).await {
        Ok(answer) => Ok(Outcome::Applied(Version(answer.into_inner().version))),
        Err(status) => outcome_of(recorder, client, &status),
    }
}

/// Reads registers, and writes others on the condition that these have not changed.
async fn conditional(recorder: &Recorder<'_>, client: &Client) -> Result<Outcome> {
    let keys = pick_registers(recorder);
    let values = get_many(recorder, client, &keys).await?;
    let conditions = keys.iter().zip(&values).map(|(key, value)| {
        let predicate = match value {
            Some(found) if random::one_in(2) => Predicate::VersionIs(found.version.0),
            Some(found) => Predicate::ValueIs(found.value.clone()),
            None => Predicate::Absent(Absent {}),
        };
        KeyCondition { key: recorder.table.name(*key).into(), predicate: Some(predicate) }
    });
    let operation = |write| ConditionalOperation { operation: Some(Operation::Write(write)) };
    let (conditions, then) =
        (conditions.collect(), choose_writes(recorder).map(operation).collect());
    let request = ConditionalRequest { conditions, then, otherwise: Vec::new() };
    let answer = match client.key_value().conditional(timed(client, request)).await {
        Ok(answer) => answer.into_inner(),
        Err(status) => return outcome_of(recorder, client, &status),
    };
    let expected = values.iter().map(|value| value.as_ref().map_or(0, |found| found.version.0));
    let is_unchanged = expected.eq(answer.current.iter().map(|current| current.version));
    ensure!(answer.succeeded == is_unchanged, "conditions on {values:?} gave {answer:?}");
    if !answer.succeeded {
        journal::reached("transactions: a condition failed");
        return Ok(Outcome::Refused);
    }
    Ok(Outcome::Applied(Version(answer.version)))
}

fn fresh_consistency() -> Consistency {
    if random::one_in(4) { Consistency::Follower } else { Consistency::Linearizable }
}

fn pick_registers(recorder: &Recorder<'_>) -> BTreeSet<Key> {
    (0..random::number(1..=3)).map(|_| recorder.table.pick_register(below(ZONES))).collect()
}

fn choose_writes(recorder: &Recorder<'_>) -> impl Iterator<Item = TransactionWrite> {
    let writes: Vec<_> =
        pick_registers(recorder).into_iter().map(|key| recorder.write(key)).collect();
    writes.into_iter().chain(recorder.receipts()).map(|(key, value)| TransactionWrite {
        key: key.into(),
        write_op: Some(WriteOp::Put(value.into())),
        ttl_ms: 0,
    })
}

pub fn timed<T>(client: &Client, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(client.options().timeout);
    request
}

/// A status without a detail comes from the transport.
fn outcome_of(recorder: &Recorder<'_>, client: &Client, status: &Status) -> Result<Outcome> {
    recorder.note(status.message());
    recorder.check_not_overtaken(client.options().timeout);
    Ok(match detail_of(status).map(|detail| (detail.retry(), detail.kind)) {
        Some((RetryAdvice::Safe, _)) if calls_may_fail() => Outcome::Refused,
        Some((RetryAdvice::Safe, _)) if status.code() == Code::Aborted && pace::is_stress() => {
            Outcome::Refused
        }
        Some((_, Some(ErrorKind::StorageFull(_)))) if Cause::FullDisk.is_recent() => {
            Outcome::Refused
        }
        None | Some((RetryAdvice::OutcomeUnknown, _)) if outcomes_may_be_unknown() => {
            Outcome::Unknown
        }
        _ => bail!("a batch failed with {status}"),
    })
}
