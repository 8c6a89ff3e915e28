//! Executes the writes of one message concurrently, in one task.

use super::metrics;
use super::proposal::{Proposal, admit};
use super::request::{CommitStatusQuery, Write};
use super::writer::Writer;
use crate::execution::error::RequestError;
use crate::execution::latch::{Latch, Mode, Scope};
use bytes::Bytes;
use foldhash::{HashMap, HashMapExt as _};
use futures::future::{BoxFuture, try_join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use rangedb_types::Timestamp;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Steps before the proposal end at the deadline with an error of their own. Only what is still open this much later is
/// answered as unknown.
pub(super) const DEADLINE_GRACE: Duration = Duration::from_millis(20);
pub(crate) const PROPOSAL_TIMED_OUT: RequestError =
    RequestError::OutcomeUnknown("the deadline passed during the proposal");
/// How many of the latest proposals of a batch are searched for one that a write can join.
const OPEN_PROPOSALS_MAX: usize = 16;

/// One request of a batch.
pub enum WriteRequest {
    Write(Write),
    CommitStatus(CommitStatusQuery),
}

/// The version of a write, or the commit status of a write.
pub type WriteResult = Result<Option<Timestamp>, RequestError>;

/// The state of one request.
struct RequestSlot<Id> {
    id: Id,
    deadline: Instant,
    answered: bool,
}

/// A write that needs nothing but a timestamp.
struct PlainWrite {
    slot: usize,
    /// The index of its timestamp: writes of the same key get different ones.
    timestamp_index: usize,
    write: Write,
    latch: Latch,
}

/// Requests whose latches are queued. `Id` identifies a request to the caller.
pub struct Batch<Id> {
    writer: Arc<Writer>,
    slots: Vec<RequestSlot<Id>>,
    plain: Vec<PlainWrite>,
    running: FuturesUnordered<BoxFuture<'static, Event>>,
    /// Results that have not been sent.
    answers: Vec<(Id, WriteResult)>,
}

/// The result of one future of the batch.
enum Event {
    Done { slot: usize, result: WriteResult },
    Settled { slots: Vec<usize>, result: WriteResult },
    Timestamped { plain: Vec<PlainWrite>, versions: Result<Vec<Timestamp>, RequestError> },
}

impl<Id: Copy> Batch<Id> {
    /// Queues a latch for every request, in their order.
    pub fn new(writer: &Arc<Writer>, requests: Vec<(Id, WriteRequest)>) -> Self {
        let mut batch = Self {
            writer: Arc::clone(writer),
            slots: Vec::with_capacity(requests.len()),
            plain: Vec::with_capacity(requests.len()),
            running: FuturesUnordered::new(),
            answers: Vec::new(),
        };
        for (id, request) in requests {
            batch.add(id, request);
        }
        batch
    }

    fn add(&mut self, id: Id, request: WriteRequest) {
        let (target, scope, mode, deadline) = match &request {
            WriteRequest::Write(write) => {
                (&write.target, write.operation.scope(), write.mode(), write.deadline)
            }
            WriteRequest::CommitStatus(query) => {
                let scope = Scope::Key(query.key.clone());
                (&query.target, scope, Mode::Exclusive, query.deadline)
            }
        };
        let latch = match target.state().latches.enqueue(scope, mode) {
            Ok(latch) => latch,
            Err(error) => return self.answers.push((id, Err(error))),
        };
        let slot = self.slots.len();
        let deadline = deadline + DEADLINE_GRACE;
        self.slots.push(RequestSlot { id, deadline, answered: false });
        let writer = Arc::clone(&self.writer);
        let running = match request {
            WriteRequest::Write(write) if latch.is_held() && self.writer.is_plain(&write) => {
                self.plain.push(PlainWrite { slot, timestamp_index: 0, write, latch });
                return;
            }
            WriteRequest::Write(write) => async move {
                let result = writer.write(write, latch).await;
                Event::Done { slot, result: result.map(Some) }
            }
            .boxed(),
            WriteRequest::CommitStatus(query) => async move {
                Event::Done { slot, result: writer.commit_status(query, latch).await }
            }
            .boxed(),
        };
        metrics::PATHS.with_label_values(&["checked"]).inc();
        self.running.push(running);
    }

    /// Executes the batch. It returns when the outcome of every write is settled at this leader, but every request is
    /// answered by its deadline. `answer` receives every id once.
    pub async fn run(mut self, mut answer: impl FnMut(Vec<(Id, WriteResult)>)) {
        let unsettled = i64::try_from(self.slots.len()).unwrap_or(i64::MAX);
        metrics::UNSETTLED.add(unsettled);
        self.fetch_timestamps();
        let now = Instant::now();
        let first = self.slots.iter().map(|slot| slot.deadline).min().unwrap_or(now);
        let timer = sleep_until(first);
        tokio::pin!(timer);
        let mut timer_needed = true;
        loop {
            if !self.answers.is_empty() {
                answer(std::mem::take(&mut self.answers));
            }
            tokio::select! {
                biased;
                event = self.running.next() => {
                    let Some(event) = event else { break };
                    self.handle(event);
                    // The proposals of one Raft entry complete together, so they are answered together.
                    while let Some(Some(event)) = self.running.next().now_or_never() {
                        self.handle(event);
                    }
                }
                () = &mut timer, if timer_needed => match self.expire() {
                    Some(next) => timer.as_mut().reset(next),
                    None => timer_needed = false,
                }
            }
        }
        metrics::UNSETTLED.sub(unsettled);
    }

    /// The latches of all plain writes are held now. So a timestamp that is fetched from here on is valid for all of
    /// them that write different keys. The number of timestamps is the largest number of writes of one key.
    fn fetch_timestamps(&mut self) {
        let mut plain = std::mem::take(&mut self.plain);
        let Some(deadline) = plain.iter().map(|plain| plain.write.deadline).min() else { return };
        metrics::PATHS.with_label_values(&["plain"]).inc_by(plain.len() as u64);
        plain.iter().for_each(|write| write.latch.assert_held());
        let count = assign_timestamp_indexes(&mut plain);
        let writer = Arc::clone(&self.writer);
        let fetch = async move {
            let versions = try_join_all((0..count).map(|_| writer.timestamp(deadline))).await;
            Event::Timestamped { plain, versions }
        };
        self.running.push(fetch.boxed());
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Done { slot, result } => self.answer(slot, result),
            Event::Settled { slots, result } => {
                self.answers.reserve(slots.len());
                slots.into_iter().for_each(|slot| self.answer(slot, result.clone()));
            }
            Event::Timestamped { plain, versions: Ok(versions) } => self.propose(plain, &versions),
            Event::Timestamped { plain, versions: Err(error) } => {
                plain.into_iter().for_each(|write| self.answer(write.slot, Err(error.clone())));
            }
        }
    }

    /// Keeps the first result of a request.
    fn answer(&mut self, slot: usize, result: WriteResult) {
        let slot = &mut self.slots[slot];
        if !std::mem::replace(&mut slot.answered, true) {
            self.answers.push((slot.id, result));
        }
    }

    /// Proposes the plain writes, in as few commands as possible.
    fn propose(&mut self, plain: Vec<PlainWrite>, versions: &[Timestamp]) {
        let mut proposals: Vec<(Proposal, Vec<usize>)> = Vec::new();
        for PlainWrite { slot, timestamp_index, write, latch } in plain {
            match admit(&write, versions[timestamp_index]) {
                Ok(Some(admitted)) => {
                    let mut recent = proposals.iter_mut().rev().take(OPEN_PROPOSALS_MAX);
                    match recent.find(|(it, _)| it.accepts(&admitted, &write.target)) {
                        Some((proposal, slots)) => {
                            proposal.add(admitted, latch, write.target);
                            slots.push(slot);
                        }
                        None => {
                            let proposal = Proposal::new(admitted, latch, write.target);
                            proposals.push((proposal, vec![slot]));
                        }
                    }
                }
                Ok(None) => {
                    let writer = Arc::clone(&self.writer);
                    let retry = async move {
                        let result = writer.timestamp_and_propose(write, latch, None).await;
                        Event::Done { slot, result: result.map(Some) }
                    };
                    self.running.push(retry.boxed());
                }
                Err(error) => self.answer(slot, Err(error)),
            }
        }
        for (proposal, slots) in proposals {
            let settled = proposal.send().map(|it| Event::Settled { slots, result: it.map(Some) });
            self.running.push(settled.boxed());
        }
    }

    /// Answers the requests whose deadline has passed, and returns the next deadline. Steps before the proposal end by
    /// themselves at the deadline, so the remaining writes may be in a log.
    fn expire(&mut self) -> Option<Instant> {
        let now = Instant::now();
        for slot in 0..self.slots.len() {
            if self.slots[slot].deadline <= now {
                self.answer(slot, Err(PROPOSAL_TIMED_OUT));
            }
        }
        self.slots.iter().filter(|slot| !slot.answered).map(|slot| slot.deadline).min()
    }
}

/// Assigns different timestamps to the writes of one key, in their order. Returns the number of timestamps needed.
fn assign_timestamp_indexes(plain: &mut [PlainWrite]) -> usize {
    if plain.len() < 2 {
        return plain.len();
    }
    let mut writes_of_key: HashMap<Bytes, usize> = HashMap::with_capacity(plain.len());
    for plain in plain.iter_mut() {
        let count = writes_of_key.entry(plain.write.operation.first_key_and_size().0).or_default();
        plain.timestamp_index = *count;
        *count += 1;
    }
    writes_of_key.into_values().max().unwrap_or(0)
}
