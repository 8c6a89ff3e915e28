//! Executes the writes of one message concurrently, in one task.

use super::request::{CommitStatusQuery, Write};
use super::writer::Writer;
use crate::execution::error::RequestError;
use crate::execution::latch::{Mode, Scope};
use crate::execution::write_path::{
    Group, GroupMember, Latched, PROPOSAL_TIMED_OUT, Proposal, metrics,
};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use rangedb_types::Timestamp;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// How long after its deadline an unanswered write is reported as "outcome unknown". The delay lets a write that was
/// never proposed fail first, with a definite error.
pub(super) const DEADLINE_GRACE: Duration = Duration::from_millis(20);
/// How many of the latest proposals of a batch are searched for one that a write can join.
const OPEN_PROPOSALS_MAX: usize = 16;

/// One request of a batch.
pub enum WriteRequest {
    Write(Write),
    CommitStatus(CommitStatusQuery),
}

/// The version at which a write was committed. `None` answers a commit status query: the write was not committed.
pub type WriteResult = Result<Option<Timestamp>, RequestError>;

/// The state of one request.
struct RequestSlot<Id> {
    id: Id,
    deadline: Instant,
    answered: bool,
}

/// Requests whose latches are queued. `Id` identifies a request to the caller.
pub struct Batch<Id> {
    writer: Arc<Writer>,
    slots: Vec<RequestSlot<Id>>,
    /// The writes that hold their latches and need no read of the engine. They fetch their timestamps together.
    plain: Vec<GroupMember<Write>>,
    running: FuturesUnordered<BoxFuture<'static, Event>>,
    /// Results that have not been sent.
    answers: Vec<(Id, WriteResult)>,
}

/// The result of one future of the batch.
enum Event {
    Done { slot: usize, result: WriteResult },
    Settled { slots: Vec<(usize, Timestamp)>, outcome: Result<(), RequestError> },
    Fetched(Group<Write>),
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
        let (latch, deadline) = match &request {
            WriteRequest::Write(write) => {
                let latch = write.enqueue_latch();
                write.target.state().waiters.end_claim(write.identity.request_id);
                (latch, write.deadline)
            }
            WriteRequest::CommitStatus(query) => {
                let scope = Scope::Key(query.key.clone());
                (query.target.state().latches.enqueue(scope, Mode::Exclusive), query.deadline)
            }
        };
        let latch = match latch {
            Ok(latch) => latch,
            Err(error) => return self.answers.push((id, Err(error))),
        };
        let slot = self.slots.len();
        let deadline = deadline + DEADLINE_GRACE;
        self.slots.push(RequestSlot { id, deadline, answered: false });
        let writer = Arc::clone(&self.writer);
        let running = match request {
            WriteRequest::Write(write) if latch.is_held() && self.writer.is_plain(&write) => {
                let latched = Latched::new(&write.target, latch);
                return self.plain.push(GroupMember { slot, write, latched });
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

    /// Executes the batch. It returns when every write is committed or has failed at this leader, but every request is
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

    fn fetch_timestamps(&mut self) {
        let plain = std::mem::take(&mut self.plain);
        let Some(deadline) = plain.iter().map(|plain| plain.write.deadline).min() else { return };
        metrics::PATHS.with_label_values(&["plain"]).inc_by(plain.len() as u64);
        let writer = Arc::clone(&self.writer);
        let fetch = async move {
            let key_of = |write: &Write| write.operation.first_key_and_size().0;
            Event::Fetched(Group::fetch(plain, &*writer.reader.timestamps, key_of, deadline).await)
        };
        self.running.push(fetch.boxed());
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Done { slot, result } => self.answer(slot, result),
            Event::Settled { slots, outcome } => {
                self.answers.reserve(slots.len());
                for (slot, version) in slots {
                    self.answer(slot, outcome.clone().map(|()| Some(version)));
                }
            }
            Event::Fetched(plain) => self.propose(plain),
        }
    }

    /// Queues the answer to a request, unless the request was already answered, for example at its deadline.
    fn answer(&mut self, slot: usize, result: WriteResult) {
        let slot = &mut self.slots[slot];
        if !std::mem::replace(&mut slot.answered, true) {
            self.answers.push((slot.id, result));
        }
    }

    /// Proposes writes that have fetched their timestamps together, in as few Raft commands as possible. A write whose
    /// timestamp a read has overtaken fetches another one, and is proposed separately.
    fn propose(&mut self, plain: Group<Write>) {
        let mut proposals: Vec<(Vec<(usize, Timestamp)>, Proposal)> = Vec::new();
        for (GroupMember { slot, write, latched }, admitted) in plain.admit() {
            let Some(admitted) = admitted.transpose() else {
                let writer = Arc::clone(&self.writer);
                let retry = async move {
                    let result = writer.timestamp_and_propose(write, latched, None).await;
                    Event::Done { slot, result: result.map(Some) }
                };
                self.running.push(retry.boxed());
                continue;
            };
            let mut recent = proposals.iter_mut().rev().take(OPEN_PROPOSALS_MAX);
            match admitted.and_then(|timestamped| write.into_proposal(latched, timestamped)) {
                Ok(new) => match recent.find(|(_, it)| it.accepts(&new)) {
                    Some((slots, proposal)) => {
                        slots.push((slot, new.version()));
                        proposal.append(new);
                    }
                    None => proposals.push((vec![(slot, new.version())], new)),
                },
                Err(error) => self.answer(slot, Err(error)),
            }
        }
        for (slots, proposal) in proposals {
            let settled = proposal
                .send_until_committed()
                .map(|it| Event::Settled { slots, outcome: it.map(drop) });
            self.running.push(settled.boxed());
        }
    }

    /// Answers overdue requests with "outcome unknown", and returns the next deadline. A write that was not proposed
    /// has failed by itself at its deadline, so the remaining ones may be in a Raft log.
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
