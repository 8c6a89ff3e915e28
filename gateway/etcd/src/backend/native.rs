//! Timestamps, reads and commits for one store.

use crate::{
    Backend, Call, ChangeStream, Commit, ConditionalWrite, Error, Expected, Follow, KeySpan,
    Record, Scan,
};
use bytes::Bytes;
use rangedb_gateway_core::dispatch::{
    Dispatcher, Execution, Operation, ReadOptions, first_attempt,
};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::reads::{PageDeadline, RangeQuery, RangeReader, batch_get};
use rangedb_gateway_core::transaction::{
    self, CommitPlan, ReadSet, ReservationGuard, ReservationPlan, Setback, Write, WriteOp,
    begin_attempt,
};
use rangedb_gateway_core::watch::Hub;
use rangedb_host::SystemRandom;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::write_condition::Predicate;
use rangedb_proto::internal::v1::{NodeDelete, NodeEntry, NodePut, NodeValue, WriteCondition};
use rangedb_service::calls::CallMemory;
use rangedb_types::limits::BATCH_BYTES_MAX;
use rangedb_types::{Random as _, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

/// The largest page that a scan asks a node for.
const PAGE_BYTES: u64 = 1 << 20;
/// The first page of a scan with a limit has this much room for each key, so that it is usually the only one.
const EXPECTED_RECORD_BYTES: u64 = 2 << 10;
/// Memory of a record on its way into an answer, besides its key and value.
const RECORD_OVERHEAD_BYTES: u64 = 256;
/// Keys that are read together. Memory for the answers is reserved for each of them, whether it exists or not.
const PART_KEYS_MAX: usize = 4096;
/// As in a native transaction.
const WRITES_MAX: usize = 1_000_000;
/// After this time without placement, the store may have changed unnoticed, so every write begins with a timestamp.
const PLACEMENT_SILENCE_MAX: Duration = Duration::from_secs(2);

pub struct NativeBackend {
    pub dispatcher: Arc<Dispatcher>,
    pub hub: Arc<Hub>,
    pub prefix: Bytes,
}

impl NativeBackend {
    fn at(&self, version: Timestamp) -> ReadOptions {
        ReadOptions { version, ..ReadOptions::default() }
    }

    async fn get_one(
        &self,
        call: &Call,
        key: &Bytes,
        version: Timestamp,
    ) -> Result<Vec<NodeValue>, Failure> {
        let operation = Operation::Get { keys: vec![key.clone()], at: self.at(version) };
        let execution = Execution::new(Instant::now(), call.deadline, false);
        let answered = self.dispatcher.execute(&operation, execution).await?;
        call.hold(answered.reservation);
        match answered.answer {
            Answer::Get(page) if page.values.len() == 1 => Ok(page.values),
            _ => Err(Failure::unexpected_answer()),
        }
    }

    async fn get_many(
        &self,
        call: &Call,
        keys: &[Bytes],
        version: Timestamp,
    ) -> Result<Vec<NodeValue>, Failure> {
        // Parts show one state only at a given version.
        let mut part_keys = if version.is_zero() { keys.len() } else { PART_KEYS_MAX };
        let mut values = Vec::new();
        while values.len() < keys.len() {
            let part = &keys[values.len()..keys.len().min(values.len() + part_keys)];
            match batch_get(&self.dispatcher, part, self.at(version), call.deadline, false).await {
                Ok((mut found, reservation)) => {
                    call.hold(reservation);
                    values.append(&mut found);
                }
                // The values exceed one message.
                Err(Failure::TooLarge { .. }) if part.len() > 1 && !version.is_zero() => {
                    part_keys = part.len() / 2;
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(values)
    }

    fn reader(&self, call: &Call, query: RangeQuery, version: Timestamp) -> RangeReader {
        let dispatcher = Arc::clone(&self.dispatcher);
        RangeReader::new(dispatcher, query, self.at(version), PageDeadline::Until(call.deadline))
    }
}

#[tonic::async_trait]
impl Backend for NativeBackend {
    fn store_id(&self) -> Result<u64, Error> {
        let store = self.dispatcher.cluster.closed.store(&self.prefix)?;
        store.map(|store| store.id).ok_or(Error::NoStore)
    }

    async fn timestamp(&self, call: &Call) -> Result<Timestamp, Error> {
        self.dispatcher.timestamp(call.deadline).await.map_err(Error::from)
    }

    async fn reserve(
        &self,
        call: &Call,
        plan: ReservationPlan,
    ) -> Result<(Timestamp, ReservationGuard), Error> {
        Ok(begin_attempt(&self.dispatcher, Some(plan), call.deadline).await?)
    }

    fn newest_timestamp(&self) -> Timestamp {
        self.dispatcher.timestamps.latest_seen()
    }

    async fn get(
        &self,
        call: &Call,
        keys: &[Bytes],
        version: Timestamp,
    ) -> Result<Vec<Option<Record>>, Error> {
        let values = match keys {
            [key] => self.get_one(call, key, version).await,
            keys => Box::pin(self.get_many(call, keys, version)).await,
        }?;
        let records = keys.iter().zip(values).map(|(key, it)| {
            let version = Timestamp(it.version);
            it.found.then(|| Record { key: key.clone(), value: it.value, version })
        });
        Ok(records.collect())
    }

    async fn scan(&self, call: &Call, scan: Scan) -> Result<Vec<Record>, Error> {
        let Scan { span, version, limit, reverse, value_bytes_max } = scan;
        let keys_only = value_bytes_max == Some(0);
        let query =
            RangeQuery { limit, reverse, keys_only, ..RangeQuery::of_span(span, PAGE_BYTES) };
        let expected_bytes = limit.unwrap_or(0).saturating_mul(EXPECTED_RECORD_BYTES);
        let begin = || self.reader(call, query.clone(), version).with_first_page(expected_bytes);
        let (memory, before) = (&self.dispatcher.memory, call.held_bytes());
        let (mut reader, mut records, mut bytes) = (begin(), Vec::new(), before);
        while let Some((page, reservation)) = reader.next_page().await? {
            let first = records.len();
            records.extend(page.entries.into_iter().map(|it| record(it, value_bytes_max)));
            let size = |it: &Record| (it.key.len() + it.value.len()) as u64;
            bytes +=
                records[first..].iter().map(|it| size(it) + RECORD_OVERHEAD_BYTES).sum::<u64>();
            call.hold(reservation);
            call.shrink_to(bytes);
            if reader.is_finished() || call.may_grow(memory) {
                call.reserve(memory, bytes.saturating_sub(call.held_bytes())).await?;
            } else {
                (reader, records, bytes) = (begin(), Vec::new(), before);
                call.shrink_to(before);
                call.wait_for_turn(memory).await?;
            }
        }
        Ok(records)
    }

    async fn first_page(
        &self,
        call: &Call,
        span: KeySpan,
        version: Timestamp,
    ) -> Result<Vec<Record>, Error> {
        let query = RangeQuery::of_span(span, PAGE_BYTES);
        let mut reader = self.reader(call, query, version).with_first_page(PAGE_BYTES);
        let (page, reservation) = reader.next_page().await?.unwrap_or_default();
        call.hold(reservation);
        Ok(page.entries.into_iter().map(|it| record(it, None)).collect())
    }

    async fn count(&self, call: &Call, span: KeySpan, version: Timestamp) -> Result<u64, Error> {
        let all = RangeQuery::of_span(span, PAGE_BYTES);
        let query = RangeQuery { keys_only: true, count_only: true, ..all };
        let page = self.reader(call, query, version).next_page().await?;
        Ok(page.map_or(0, |(page, _)| page.count))
    }

    async fn commit(&self, call: &Call, commit: Commit) -> Result<Timestamp, Error> {
        let Commit { snapshot, writes, read_keys: mut keys, read_spans } = commit;
        let writes = to_writes(writes)?;
        keys.sort_unstable();
        keys.dedup();
        let reads = ReadSet { keys, spans: read_spans };
        let is_one_key = writes.len() == 1
            && reads.spans.is_empty()
            && reads.keys.iter().all(|key| *key == writes[0].key);
        let (dispatcher, budget) = (Arc::clone(&self.dispatcher), call.budget());
        let plan = CommitPlan::aligned(&dispatcher, snapshot, writes, reads);
        let commit = async move { Ok(transaction::commit(&dispatcher, plan, budget).await) };
        // A commit of several keys may have intents, which would block others if it were dropped with its call.
        let committed =
            if is_one_key { commit.await } else { self.dispatcher.run_to_completion(commit).await };
        let version = committed?.map_err(|Setback { failure, loser }| {
            *call.loser.lock() = loser;
            match failure {
                // The safe point has passed the snapshot.
                Failure::VersionTooOld { .. } => Error::Conflict,
                failure => Error::from(failure),
            }
        })?;
        self.dispatcher.timestamps.observe(version);
        Ok(version)
    }

    fn has_conditional_writes(&self) -> bool {
        self.placement_silence() < PLACEMENT_SILENCE_MAX
    }

    async fn write_if(
        &self,
        call: &Call,
        write: ConditionalWrite,
    ) -> Result<Option<Timestamp>, Error> {
        let execution = Execution::new(Instant::now(), call.budget(), false);
        let answered = self.dispatcher.execute(&to_operation(write), execution).await;
        let version = match answered.map(|it| it.answer) {
            Ok(Answer::Write(written)) => Timestamp(written.version),
            Ok(_) => return Err(Failure::unexpected_answer().into()),
            // Before a node refuses a retry in these ways, it fences off the earlier attempts.
            Err(Failure::ConditionFailed { .. } | Failure::Fenced { .. }) => return Ok(None),
            // The condition was not checked, and a creation of a key that exists needs no space.
            Err(Failure::StorageFull { .. }) => return Ok(None),
            Err(failure) => return Err(failure.into()),
        };
        self.dispatcher.timestamps.observe(version);
        Ok(Some(version))
    }

    fn follow(&self, follow: Follow) -> ChangeStream {
        super::changes::follow(&self.hub, self.memory().clone(), follow)
    }

    fn placement_silence(&self) -> Duration {
        self.dispatcher.cluster.contact_age()
    }

    fn memory(&self) -> &CallMemory {
        &self.dispatcher.memory
    }
}

/// The dispatcher repeats the operation with this identity, so it is applied at most once.
fn to_operation(ConditionalWrite { write, expected, seen }: ConditionalWrite) -> Operation {
    let request_id = Bytes::copy_from_slice(&SystemRandom.next_id().to_be_bytes());
    let (key, identity) = (write.key, first_attempt(request_id, seen));
    let predicate = match expected {
        Expected::Absent => Predicate::Absent(true),
        Expected::Version(version) => Predicate::VersionIs(version.0),
        Expected::SameLease(revisions) => Predicate::ChainBase(revisions.base.0),
    };
    let condition = Some(WriteCondition { predicate: Some(predicate), aligned: true });
    match write.value {
        Some(value) => {
            Operation::Put(NodePut { key, value, condition, ..NodePut::default() }, identity)
        }
        None => Operation::Delete(NodeDelete { key, condition, identity: None }, identity),
    }
}

/// A record whose value is cut is copied, so that it does not keep its page in memory.
fn record(entry: NodeEntry, value_bytes_max: Option<usize>) -> Record {
    let version = Timestamp(entry.version);
    match value_bytes_max {
        None | Some(0) => Record { key: entry.key, value: entry.value, version },
        Some(bytes_max) => {
            let kept = &entry.value[..entry.value.len().min(bytes_max)];
            let mut value = Bytes::from([&entry.key[..], kept].concat());
            Record { key: value.split_to(entry.key.len()), value, version }
        }
    }
}

/// Sorts the writes, and checks the limits of a transaction.
fn to_writes(writes: Vec<crate::Write>) -> Result<Vec<Write>, Error> {
    let size = |it: &crate::Write| it.key.len() + it.value.as_ref().map_or(0, Bytes::len);
    if writes.len() > WRITES_MAX || writes.iter().map(size).sum::<usize>() > BATCH_BYTES_MAX {
        let mebibytes = BATCH_BYTES_MAX >> 20;
        let why = format!(
            "a call may change at most {WRITES_MAX} keys and {mebibytes} MiB; delete the keys in parts"
        );
        return Err(Error::other(Code::ResourceExhausted, why));
    }
    let convert = |it: crate::Write| Write {
        key: it.key,
        write_op: it.value.map_or(WriteOp::Delete, WriteOp::Put),
        ttl_ms: 0,
    };
    let mut writes: Vec<Write> = writes.into_iter().map(convert).collect();
    writes.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    Ok(writes)
}
