//! Executes gets of the latest state, which usually need no timestamp.
//!
//! Invariant: a get (each key of an independent one) returns the state of one version,
//! which is not below any that was allocated before the get began.
//! So gets have one order with all other reads and writes, on any keys
//! (`docs/internals/consistency.md`).

use super::confirmation::{GetConfirmations, confirm_by_quorum};
use super::intent_wait::waiting_for_intents;
use super::metrics;
use super::reader::{DEADLINE_PASSED, Get, ReadAt, Reader};
use super::source::ReadSource;
use super::values::{GetResult, values};
use super::view::RangeSnapshot;
use crate::execution::error::RequestError;
use crate::execution::latch::{ReadKeys, Writers};
use crate::execution::target::Target;
use rangedb_host::{boxed, fault_point};
use rangedb_mvcc::state::{AppliedState, RangeRecord as _};
use rangedb_mvcc::{ReadContext, Value};
use rangedb_service::traces;
use std::sync::Arc;
use tokio::time::Instant;

/// Keys that one job of the pool reads, unless a single request asks for more. A longer job would delay other requests.
pub(super) const KEYS_PER_JOB_MAX: usize = 256;
/// Bytes of values after which a job sends its results so far.
const JOB_BYTES_MAX: usize = 8 << 20;

/// One range's data and metadata in the engine snapshot that a batch of gets shares. `None` if neither the lease nor a
/// ReadIndex round has confirmed that this node leads the range.
type ConfirmedView = Option<Result<RangeSnapshot, RequestError>>;

/// The value of each key of a get.
type Found = Vec<Option<Value>>;

/// Receives the results of gets, with their tags.
pub trait AnswerGets: Fn(Vec<(u64, GetResult)>) + Clone + Send + 'static {}

impl<A: Fn(Vec<(u64, GetResult)>) + Clone + Send + 'static> AnswerGets for A {}

impl Reader {
    /// Executes many gets with as few jobs and snapshots as possible. `answer` receives the result of every tag once,
    /// in one or more calls.
    pub fn get_batch(self: &Arc<Self>, gets: Vec<Get>, answer: impl AnswerGets) {
        let confirmations =
            GetConfirmations::request(gets.iter().map(|get| (get.tag, &get.target, get.deadline)));
        let waiting =
            (!confirmations.is_empty()).then(|| (Arc::new(confirmations), Arc::clone(self)));
        self.read_leased_gets(gets, move |results| {
            let Some((confirmations, reader)) = &waiting else { return answer(results) };
            let (confirmations, answer) = (Arc::clone(confirmations), answer.clone());
            let release = async move { confirmations.release(results, answer).await };
            reader.tasks.spawn_on(boxed(release), &reader.runtime);
        });
    }

    /// Reads while the confirmations are under way.
    fn read_leased_gets(self: &Arc<Self>, mut gets: Vec<Get>, answer: impl AnswerGets) {
        let cached = self.take_cached(&mut gets);
        if !cached.is_empty() {
            answer(cached);
        }
        self.submit_gets(gets, false, &answer);
    }

    fn submit_gets(
        self: &Arc<Self>,
        mut gets: Vec<Get>,
        is_confirmed: bool,
        answer: &impl AnswerGets,
    ) {
        while !gets.is_empty() {
            let mut keys = 0;
            let fits = gets.iter().take_while(|get| {
                keys += get.keys.len();
                keys <= KEYS_PER_JOB_MAX
            });
            let rest = gets.split_off(fits.count().max(1));
            let job = std::mem::replace(&mut gets, rest);
            let tags: Vec<u64> = job.iter().map(|get| get.tag).collect();
            let (reader, sink) = (Arc::clone(self), answer.clone());
            if let Err(error) = self.pool.submit(move || reader.read_gets(job, is_confirmed, sink))
            {
                answer(tags.into_iter().map(|tag| (tag, Err(error.clone()))).collect());
            }
        }
    }

    /// One job of `get_batch`. All of its gets read the same snapshot. `is_confirmed`: an earlier job has found no
    /// writers of their keys and no lease, and a ReadIndex round has confirmed the leadership since.
    fn read_gets(self: &Arc<Self>, gets: Vec<Get>, is_confirmed: bool, answer: impl AnswerGets) {
        let now = Instant::now();
        let writers =
            gets.iter().map(|get| get.target.state().latches.writers(ReadKeys::Listed(&get.keys)));
        let writers: Vec<Writers> = writers.collect();
        let (views, at) = self.views(&gets, is_confirmed);
        // Writes of different keys may be applied out of version order, so a get of several keys needs a snapshot
        // without concurrent writers.
        let is_ordered = gets.iter().zip(&writers).zip(&at).map(|((get, writers), at)| {
            let latches = &get.target.state().latches;
            if get.independent || get.keys.len() == 1 {
                return is_confirmed || writers.is_empty();
            }
            views[*at].is_some() && latches.had_no_writers_since(*writers)
        });
        let is_ordered: Vec<bool> = is_ordered.collect();
        let mut answers = Vec::with_capacity(gets.len());
        let (mut unconfirmed, mut expiring) = (Vec::new(), Vec::new());
        let (mut bytes, by_lease) = (0, metrics::CONFIRMED.with_label_values(&["lease"]));
        for (((get, at), writers), is_ordered) in
            gets.into_iter().zip(at).zip(writers).zip(is_ordered)
        {
            let result = match &views[at] {
                _ if get.deadline <= now => Err(DEADLINE_PASSED),
                _ if !is_ordered => {
                    self.get_after_writers(get, writers, &answer);
                    continue;
                }
                Some(Ok(view)) => values(view, &get.keys, ReadContext::LATEST, get.bytes_max),
                Some(Err(error)) => Err(error.clone()),
                None => {
                    unconfirmed.push(get);
                    continue;
                }
            };
            if let Err(RequestError::KeyLocked { .. }) = result {
                self.get_after_writers(get, writers, &answer);
                continue;
            }
            if has_expiring(&result) {
                expiring.push((get, result.ok()));
                continue;
            }
            bytes += found_values(&result).map(|it| it.bytes.len()).sum::<usize>();
            answers.push((get.tag, result));
            by_lease.inc_by((!is_confirmed).into());
            if bytes >= JOB_BYTES_MAX {
                bytes = 0;
                answer(std::mem::take(&mut answers));
            }
        }
        if !answers.is_empty() {
            answer(answers);
        }
        self.get_after_read_index(unconfirmed, &answer);
        self.get_at_present(expiring, &answer);
    }

    /// Takes one engine snapshot for all gets. Returns a view of that snapshot for each range, and for each get the
    /// index of its range's view.
    fn views(&self, gets: &[Get], is_confirmed: bool) -> (Vec<ConfirmedView>, Vec<usize>) {
        let holds = |target: &Target| is_confirmed || target.replica().lease_holds(target.term());
        let mut ranges: Vec<(&Target, _, _, bool)> = Vec::new();
        let mut at = Vec::with_capacity(gets.len());
        for Get { target, .. } in gets {
            let known = ranges.iter().position(|(known, ..)| known.is_same(target));
            at.push(known.unwrap_or(ranges.len()));
            if known.is_none() {
                let generation = target.replica().metadata_generation();
                ranges.push((target, generation, target.replica().index_cursor(), holds(target)));
            }
        }
        fault_point!(thread "between the lease check and the read");
        let snapshot = self.engine.snapshot();
        let views = ranges.into_iter().map(|(target, generation, cursor, was_leased)| {
            let view =
                || RangeSnapshot::from_snapshot(snapshot.clone(), target, generation, &cursor);
            (was_leased && holds(target)).then(view)
        });
        (views.collect(), at)
    }

    /// Answers a get in a task of its own, after `writers` have ended. The get may also wait for intents.
    fn get_after_writers(self: &Arc<Self>, get: Get, writers: Writers, answer: &impl AnswerGets) {
        let (reader, answer) = (Arc::clone(self), answer.clone());
        let read = async move {
            let read = || reader.read_after_writers(&get, writers);
            match waiting_for_intents(Some(&get.target), get.deadline, read).await {
                // The safe point has passed the version that was chosen for the get, so a fresh timestamp is needed.
                Err(RequestError::TooOld { .. }) => {
                    reader.get_at_present(vec![(get, None)], &answer)
                }
                result if has_expiring(&result) => {
                    reader.get_at_present(vec![(get, result.ok())], &answer)
                }
                result => answer(vec![(get.tag, result)]),
            }
        };
        self.tasks.spawn_on(traces::follow(boxed(read)), &self.runtime);
    }

    async fn read_after_writers(&self, get: &Get, writers: Writers) -> GetResult {
        let (target, bytes_max, deadline) = (&get.target, get.bytes_max, get.deadline);
        self.await_writers(target, ReadKeys::Listed(&get.keys), writers, deadline).await?;
        let (keys, range) = (get.keys.clone(), target.clone());
        let later = target.state().latches.writers(ReadKeys::Listed(&keys));
        let is_single = get.independent || keys.len() == 1;
        let latest = self.read_leased(target, deadline, move |view| {
            let is_ordered = is_single || range.state().latches.had_no_writers_since(later);
            // Read the values even if concurrent writes force a second read at a fixed version. This read fails at any
            // intent, whose commit may already be acknowledged above the version that is chosen below.
            let found = values(view, &keys, ReadContext::LATEST, bytes_max)?;
            if is_ordered {
                return Ok(Ok(found));
            }
            let applied =
                AppliedState::load(&*view.snapshot, range.range_id())?.unwrap_or_default();
            let version = applied.max_version.max(view.metadata.safe_points.of_keys(&keys));
            Ok(Err((keys, version)))
        });
        let (keys, version) = match latest.await? {
            Ok(found) => return Ok(found),
            Err(unordered) => unordered,
        };
        self.close_and_await(target, version, Some(ReadKeys::Listed(&keys)), deadline).await?;
        let at = ReadAt { version, ..ReadAt::default() };
        self.get_at_closed(&ReadSource::Leader(target.clone()), keys, bytes_max, at, deadline).await
    }

    /// Repeats gets at a fresh timestamp, unless the values that they have found outlast it. The time must come from the
    /// oracle: a local clock that is late could bring back an expired value.
    fn get_at_present(self: &Arc<Self>, gets: Vec<(Get, Option<Found>)>, answer: &impl AnswerGets) {
        for (get, found) in gets {
            let (reader, answer, tag) = (Arc::clone(self), answer.clone(), get.tag);
            let read = async move {
                let result = async {
                    let version = reader.timestamps.get(get.deadline).await?;
                    let lasts = |it: &Value| it.expiry.is_none_or(|expiry| expiry > version);
                    if let Some(found) = found.filter(|it| it.iter().flatten().all(lasts)) {
                        return Ok(found);
                    }
                    let at = ReadAt { version, independent: get.independent, ..ReadAt::default() };
                    let source = ReadSource::Leader(get.target);
                    reader.get_at(&source, get.keys, get.bytes_max, at, get.deadline).await
                }
                .await;
                answer(vec![(tag, result)]);
            };
            self.tasks.spawn_on(traces::follow(boxed(read)), &self.runtime);
        }
    }

    /// Confirms the leadership of each range by one ReadIndex round for all of its gets.
    fn get_after_read_index(self: &Arc<Self>, mut gets: Vec<Get>, answer: &impl AnswerGets) {
        while let Some(first) = gets.first() {
            let target = first.target.clone();
            let same: Vec<Get> = gets.extract_if(.., |get| get.target.is_same(&target)).collect();
            let (reader, answer) = (Arc::clone(self), answer.clone());
            let read = async move {
                let deadline = same.iter().map(|get| get.deadline).max();
                let deadline = deadline.expect("the first get has its own target");
                metrics::CONFIRMED.with_label_values(&["read_index"]).inc();
                match confirm_by_quorum(&target, deadline).await {
                    Ok(()) => reader.submit_gets(same, true, &answer),
                    Err(error) => {
                        answer(same.iter().map(|it| (it.tag, Err(error.clone()))).collect())
                    }
                }
            };
            self.tasks.spawn_on(traces::follow(boxed(read)), &self.runtime);
        }
    }
}

fn has_expiring(result: &GetResult) -> bool {
    found_values(result).any(|value| value.expiry.is_some())
}

fn found_values(result: &GetResult) -> impl Iterator<Item = &Value> {
    result.as_deref().unwrap_or_default().iter().flatten()
}
