//! Reads, puts, comparisons and deletions, in one range and in several.

use super::history::{Call, Entry, Outcome, Read};
use super::store::{Caller, Failure, entry, prefix_range, revision_between};
use crate::{journal, pace};
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use rangedb_etcd::wire::compare::{CompareResult, CompareTarget, TargetUnion};
use rangedb_etcd::wire::{self, request_op::Request};
use rangedb_sim_world::{now, random};
use std::time::Duration;
use tokio::time::sleep;

/// No key is the prefix of another.
pub const GROUPS: [&str; 4] = ["key/a", "key/b", "key/c", "key/d"];
const KEYS_PER_GROUP: usize = 2;
/// Keys outside the groups, which are read and deleted without a `range_end`.
const SINGLE_KEYS: [&str; 2] = ["key/e0", "key/e1"];
/// Two Txns, each of which compares the key that the other one writes.
const WRITE_SKEW: [[&str; 2]; 2] = [["key/a0", "key/c0"], ["key/c0", "key/a0"]];

pub async fn use_keys(caller: Caller<'_>) -> Result<()> {
    while caller.store.goes_on(5).await {
        let is_single = next_burst().await % 2 == 1;
        for _ in 0..random::number(0..=3) {
            if is_single { use_single_key(caller).await? } else { call_once(caller).await? }
        }
    }
    Ok(())
}

/// All clients begin their bursts at the same times, so that their calls overlap. Returns the number of the burst.
async fn next_burst() -> u64 {
    let period_ms = 1000 / pace::load();
    let number = now().as_millis() as u64 / period_ms + 1;
    sleep(Duration::from_millis(number * period_ms).saturating_sub(now())).await;
    number
}

pub async fn call_once(caller: Caller<'_>) -> Result<()> {
    let first = random::below(GROUPS.len());
    let group = |offset: usize| GROUPS[(first + offset) % GROUPS.len()].to_owned();
    let [key, other] = [0, 1].map(|it| format!("{}{}", group(it), random::below(KEYS_PER_GROUP)));
    let value = format!("{:x}", random::number(0..=u64::MAX));
    let put = Call { puts: vec![key.clone()], value, ..Call::default() };
    match random::below(12) {
        0 => write(caller, put).await,
        1..=2 => write(caller, Call { puts: vec![key, other], ..put }).await,
        3 => write(caller, Call { deleted: Some(group(2)), ..put }).await,
        4 => write(caller, Call { deleted: Some(group(0)), ..Call::default() }).await,
        5 => write_if_unchanged(caller, &key, put).await,
        6..=8 => {
            let [compared, written] = *random::pick(&WRITE_SKEW);
            write_if_unchanged(caller, compared, Call { puts: vec![written.into()], ..put }).await
        }
        9 => {
            let past = revision_between(caller.store.first, caller.store.newest.get());
            read(caller, "key/", past).await.map(drop)
        }
        _ => read(caller, "", 0).await.map(drop),
    }
}

/// The calls that become conditional writes, and a transaction that they meet.
pub async fn use_single_key(caller: Caller<'_>) -> Result<()> {
    let key = *random::pick(&SINGLE_KEYS);
    let value = format!("{:x}", random::number(0..=u64::MAX));
    let put = Call { puts: vec![key.into()], value, ..Call::default() };
    match random::below(10) {
        0..=1 => write(caller, put).await,
        2 => {
            let chained =
                (0..4).map(|at| Call { value: format!("{}/{at}", put.value), ..put.clone() });
            try_join_all(chained.map(|put| write(caller, put))).await.map(drop)
        }
        3..=4 => write(caller, Call { condition: Some((key.into(), 0)), ..put }).await,
        5..=6 => write_if_unchanged(caller, key, put).await,
        7..=8 => write(caller, Call { deleted: Some(key.into()), ..Call::default() }).await,
        _ => write(caller, Call { puts: vec!["key/b0".into(), key.into()], ..put }).await,
    }
}

async fn write_if_unchanged(caller: Caller<'_>, key: &str, call: Call) -> Result<()> {
    let Some(found) = read(caller, key, 0).await? else { return Ok(()) };
    let condition = Some((key.to_owned(), found.first().map_or(0, |it| it.modified)));
    write(caller, Call { condition, ..call }).await
}

async fn write(caller: Caller<'_>, mut call: Call) -> Result<()> {
    call.begun = now();
    match send(caller, &mut call).await {
        Ok(outcome) => call.outcome = outcome,
        Err(Failure::Unknown) => journal::reached("etcd: a write has an unknown outcome"),
        Err(Failure::Refused) => {
            journal::reached("etcd: a write is refused");
            call.puts
                .iter()
                .for_each(|key| journal::record(key, format_args!("refused: {call:?}")));
            return Ok(());
        }
        Err(failure) => bail!("{failure:?}: {call:?}"),
    }
    caller.store.record(call);
    Ok(())
}

/// Uses the simplest of Put, DeleteRange and Txn. A DeleteRange that finds no key becomes a read.
async fn send(caller: Caller<'_>, call: &mut Call) -> Result<Outcome, Failure> {
    let puts = call.puts.iter().map(|key| put(key, &call.value, 0));
    let requests: Vec<_> = puts.chain(call.deleted.as_deref().map(delete)).collect();
    let (store, mut kv) = (caller.store, caller.kv());
    match (&requests[..], &call.condition) {
        ([Request::RequestPut(request)], None) => {
            let prev_kv = random::one_in(2);
            let request = wire::PutRequest { prev_kv, ..request.clone() };
            let answer = caller.attempt(kv.put(request)).await?;
            call.read = answer.header.filter(|_| prev_kv).map(|header| Read {
                prefix: call.puts[0].clone(),
                revision: header.revision - 1,
                entries: answer.prev_kv.into_iter().map(entry).collect(),
            });
            Ok(store.answered(answer.header, true))
        }
        ([Request::RequestDeleteRange(request)], None) => {
            let answer = caller.attempt(kv.delete_range(request.clone())).await?;
            call.read = call.deleted.take_if(|_| answer.deleted == 0).map(Read::of_nothing);
            Ok(store.answered(answer.header, true))
        }
        (_, condition) => {
            let compare = condition.iter().map(|(key, modified)| is_modified_at(key, *modified));
            let answer = caller.attempt(kv.txn(txn(compare.collect(), requests))).await?;
            if !answer.succeeded {
                journal::reached("etcd: a comparison fails");
            }
            Ok(store.answered(answer.header, answer.succeeded))
        }
    }
}

/// Reads the keys with a prefix at a revision; with 0, at the present one.
pub async fn read(caller: Caller<'_>, prefix: &str, revision: i64) -> Result<Option<Vec<Entry>>> {
    let (store, (key, range_end)) = (caller.store, key_or_prefix(prefix));
    let (begun, compacted) = (now(), store.compacted.get());
    let request = wire::RangeRequest { key, range_end, revision, ..Default::default() };
    let answer = match caller.attempt(caller.kv().range(request)).await {
        Ok(answer) => answer,
        Err(Failure::Unknown | Failure::Refused) => return Ok(None),
        Err(Failure::Compacted) if (1..store.maybe_compacted.get()).contains(&revision) => {
            journal::reached("etcd: a read is compacted");
            return Ok(None);
        }
        Err(failure) => bail!("{failure:?}: a read of `{prefix}` at revision {revision}"),
    };
    ensure!(
        !(1..compacted).contains(&revision),
        "{revision} was read after Compact of {compacted}"
    );
    let entries: Vec<Entry> = answer.kvs.into_iter().map(entry).collect();
    let read = Some(Read { prefix: prefix.to_owned(), revision, entries: entries.clone() });
    store.record(Call {
        begun,
        outcome: store.answered(answer.header, true),
        read,
        ..Call::default()
    });
    Ok(Some(entries))
}

pub fn txn(compare: Vec<wire::Compare>, requests: Vec<Request>) -> wire::TxnRequest {
    let success = requests.into_iter().map(|it| wire::RequestOp { request: Some(it) }).collect();
    wire::TxnRequest { compare, success, failure: Vec::new() }
}

pub fn put(key: &str, value: &str, lease: i64) -> Request {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    Request::RequestPut(wire::PutRequest { key, value, lease, ..Default::default() })
}

fn delete(prefix: &str) -> Request {
    let (key, range_end) = key_or_prefix(prefix);
    Request::RequestDeleteRange(wire::DeleteRangeRequest { key, range_end, prev_kv: false })
}

/// `key` and `range_end` of a request.
fn key_or_prefix(prefix: &str) -> (Bytes, Bytes) {
    let (key, range_end) = prefix_range(prefix);
    (key, if SINGLE_KEYS.contains(&prefix) { Bytes::new() } else { range_end })
}

fn is_modified_at(key: &str, revision: i64) -> wire::Compare {
    wire::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.to_owned().into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    }
}
