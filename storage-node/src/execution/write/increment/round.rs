//! Executes the increments of one round under their latch.

use super::request::{Increment, IncrementResult, Incremented};
use super::sums::Sums;
use crate::execution::error::RequestError;
use crate::execution::latch::Scope;
use crate::execution::read::{RangeSnapshot, confirm_lease, needs_confirmation};
use crate::execution::state::{RangeMetadata, WriteGuards};
use crate::execution::write::request::WriteIdentity;
use crate::execution::write::writer::{Writer, check_intent, is_fenced};
use crate::execution::write_path::{Evaluated, Latched, Proposal, Timestamped, metrics};
use bytes::Bytes;
use rangedb_mvcc::counter::{EarlierAttempt, find_requests};
use rangedb_mvcc::record::Receipt;
use rangedb_mvcc::{ReadContext, Value};
use rangedb_types::Timestamp;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// An increment that waits for its result.
pub(super) struct Member {
    pub increment: Increment,
    pub reply: oneshot::Sender<IncrementResult>,
}

impl Member {
    pub(super) fn answer(self, result: IncrementResult) {
        // The caller may have timed out; the send error is ignored.
        let _ = self.reply.send(result);
    }
}

/// Increments of one key whose latch is held.
pub(super) struct Round<'a> {
    writer: &'a Writer,
    latched: Latched,
    key: Bytes,
    /// The increments that are not answered yet, in the order of their arrival.
    members: Vec<Member>,
}

/// What a round reads from the engine under its latch.
struct Stored {
    /// For each request that was looked up, its answer if its id was applied before.
    earlier: Vec<Option<IncrementResult>>,
    /// The latest value, also if it has expired.
    value: Result<Option<Value>, RequestError>,
    metadata: Arc<RangeMetadata>,
}

/// The counter's stored value, the range's metadata and the commit timestamp, from which a group of increments computes
/// its new version.
struct Prepared {
    value: Option<Value>,
    metadata: Arc<RangeMetadata>,
    timestamped: Timestamped,
}

impl Evaluated for Round<'_> {
    fn check_guards(&self, guards: &WriteGuards) -> Result<(), RequestError> {
        guards.check_key(&self.key, None)
    }
}

impl<'a> Round<'a> {
    /// Executes waiting increments of one key in at most one proposal, and answers each. Returns when this replica has
    /// applied the proposal or reported an error.
    pub(super) async fn run(
        writer: &'a Writer,
        key: Bytes,
        members: Vec<Member>,
        latched: Latched,
    ) {
        let (target, write) = (latched.target(), |it: &Member| it.increment.identity.request_id);
        members.iter().for_each(|it| target.state().waiters.end_claim(write(it)));
        let mut round = Self { writer, latched, key, members };
        while let Some(deadline) = round.members.iter().map(|it| it.increment.deadline).min() {
            match round.prepare(deadline).await {
                Ok(Some(prepared)) => return round.propose(prepared, deadline).await,
                Ok(None) => {}
                Err(error) => {
                    if let RequestError::KeyLocked { key, .. } = &error {
                        let target = round.latched.target();
                        round.members.iter().for_each(|it| target.claim(write(it), key));
                    }
                    // If the earliest deadline has passed, only the increments that have timed out fail, and the others
                    // try again. An error before that deadline fails all increments of the round.
                    let now = Instant::now();
                    let fails = |it: &Increment| now < deadline || it.deadline <= now;
                    round.answer_some(|it| fails(it).then(|| Err(error.clone())));
                }
            }
        }
    }

    /// Answers and removes the members for which `result` returns `Some`.
    fn answer_some(&mut self, mut result: impl FnMut(&Increment) -> Option<IncrementResult>) {
        for member in std::mem::take(&mut self.members) {
            match result(&member.increment) {
                Some(result) => member.answer(result),
                None => self.members.push(member),
            }
        }
    }

    /// Reads the key, answers repeated attempts, and fetches the timestamp. `None` if no member is left.
    async fn prepare(&mut self, deadline: Instant) -> Result<Option<Prepared>, RequestError> {
        let needs_lookup = |it: &Increment| {
            it.identity.needs_lookup(self.latched.target()).then_some((it.identity, it.delta))
        };
        let lookups: Vec<_> = self.members.iter().map(|it| needs_lookup(&it.increment)).collect();
        let requests: Vec<_> = lookups.iter().flatten().copied().collect();
        let key = self.key.clone();
        let read = move |view: &RangeSnapshot| read_stored(view, &key, &requests);
        let Stored { earlier, value, metadata } =
            self.writer.reader.read_leased(self.latched.target(), deadline, read).await?;
        if (value.is_err() && needs_confirmation(&value)) || !earlier.is_empty() {
            confirm_lease(self.latched.target(), deadline).await?;
        }
        if !earlier.is_empty() {
            let safe_point = Scope::Key(self.key.clone()).safe_point(&metadata.safe_points);
            let (mut lookups, mut earlier) = (lookups.into_iter(), earlier.into_iter());
            self.answer_some(|increment| {
                match lookups.next().flatten().and_then(|_| earlier.next())? {
                    Some(answer) => Some(answer.inspect(|_| metrics::ALREADY_APPLIED.inc())),
                    None => increment.identity.check_searched(safe_point).err().map(Err),
                }
            });
        }
        if self.members.is_empty() {
            return Ok(None);
        }
        let value = value?;
        let oracle = &*self.writer.reader.timestamps;
        let timestamped = self.latched.timestamp(oracle, &*self, deadline).await?;
        Ok(Some(Prepared { value, metadata, timestamped }))
    }

    async fn propose(self, prepared: Prepared, deadline: Instant) {
        let Self { latched, key, members, .. } = self;
        let Prepared { value, metadata, timestamped } = prepared;
        let (target, version) = (latched.target(), timestamped.version());
        let mut sums = Sums::new(value.as_ref(), version);
        let results: Vec<_> =
            members.iter().map(|it| add(&mut sums, &it.increment, &metadata, version)).collect();
        let outcome = if let Some(mutation) = sums.mutation(&key) {
            target.state().timestamp_gate.init_lookup_floor(target.leadership, version);
            let proposal = Proposal::new(latched, timestamped, vec![mutation])
                .expect("a key and the receipts of a round are far smaller than an entry");
            metrics::INCREMENT_ROUNDS.inc();
            proposal.send().await.map(drop)
        } else {
            confirm_lease(target, deadline).await
        };
        for (member, result) in members.into_iter().zip(results) {
            member.answer(match (result, &outcome) {
                (Ok(value), Ok(())) => Ok(Incremented { value, version }),
                (Ok(_), Err(error)) => Err(error.clone()),
                // The proposal has failed. This increment may have overflowed only because of preceding ones that were
                // never applied, so it gets a retryable error instead of the refusal.
                (Err(RequestError::IncrementRefused(_)), Err(_)) => {
                    Err(RequestError::NotReady("the increments before this one have failed"))
                }
                (Err(error), _) => Err(error),
            });
        }
    }
}

/// Reads the latest value of the key, and searches for earlier attempts of `requests`, which have their deltas. Blocks
/// on the engine.
fn read_stored(
    view: &RangeSnapshot,
    key: &Bytes,
    requests: &[(WriteIdentity, i64)],
) -> Result<Stored, RequestError> {
    let (snapshot, tombstones) = (&*view.snapshot, &view.metadata.tombstones);
    let value = check_intent(snapshot, tombstones, key).and_then(|()| {
        rangedb_mvcc::get(snapshot, tombstones, key, ReadContext::LATEST).map_err(Into::into)
    });
    let ids: Vec<_> = requests.iter().map(|(it, _)| (it.request_id, it.search_floor())).collect();
    let repeated = |found: EarlierAttempt, delta: i64| -> IncrementResult {
        let safe_point = Scope::Key(key.clone()).safe_point(&view.metadata.safe_points);
        let sum = found.sum_of(snapshot, tombstones, (&key[..], delta), safe_point)?;
        Ok(Incremented { value: sum.ok_or(RequestError::RequestIdReused)?, version: found.version })
    };
    let found = find_requests(snapshot, key, &ids)?.into_iter().zip(requests);
    let earlier = found.map(|(found, (_, delta))| found.map(|it| repeated(it, *delta))).collect();
    Ok(Stored { earlier, value, metadata: Arc::clone(&view.metadata) })
}

/// Checks an increment, and applies it to the sums.
fn add(
    sums: &mut Sums,
    increment: &Increment,
    metadata: &RangeMetadata,
    version: Timestamp,
) -> Result<i64, RequestError> {
    let Increment { target, delta, ttl_ms, identity, .. } = increment;
    let request_id = identity.request_id;
    if let Some(value) = sums.of_request(request_id) {
        return Ok(value);
    }
    identity.check_version(version)?;
    // The sum is checked before the fence. Refusing a retry writes a fence for its request. If that response is lost,
    // the next retry should get the same refusal, and not `Fenced`.
    let value = sums.with(*delta).map_err(RequestError::IncrementRefused)?;
    if is_fenced(metadata, request_id) {
        return Err(RequestError::Fenced);
    }
    target.confirm_room(0)?;
    target.state().recent_requests.add(request_id, version);
    sums.push(Receipt { request_id, value }, *ttl_ms);
    Ok(value)
}
