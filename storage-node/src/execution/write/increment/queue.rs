//! Collects the increments of a key while their round waits for the latch.

use super::request::{Increment, IncrementResult};
use super::round::{Member, Round};
use crate::execution::error::RequestError;
use crate::execution::latch::{Latch, Mode, NOT_GRANTED_IN_TIME, Scope};
use crate::execution::target::Target;
use crate::execution::write::batch::DEADLINE_GRACE;
use crate::execution::write::request::CommitStatusQuery;
use crate::execution::write::writer::Writer;
use crate::execution::write_path::{Latched, PROPOSAL_TIMED_OUT};
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_host::boxed;
use rangedb_service::traces;
use rangedb_types::{RangeId, ReplicaId};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::TaskTracker;

/// Maximum number of increments in one round. Each stores its result in the version's record, which every read of the
/// key loads.
const MEMBERS_MAX: usize = 256;
/// How long a round waits for its latch: the longest timeout of a request. Its members leave at their own deadlines.
const LATCH_WAIT_MAX: Duration = Duration::from_secs(60);

/// The increments of a round that waits for its latch. An entry is `None` if its increment has timed out. The list is
/// empty once the round has begun.
type Members = Arc<Mutex<Vec<Option<Member>>>>;

/// Increments can be written together, in one round, only if they agree in all of these fields.
#[derive(Clone, PartialEq, Eq, Hash)]
struct RoundKey {
    range_id: RangeId,
    replica_id: ReplicaId,
    bounds_version: u64,
    key: Bytes,
}

/// An increment's place in a round.
struct RoundPosition {
    members: Members,
    at: usize,
    result: oneshot::Receiver<IncrementResult>,
}

/// Executes the increments of a node.
pub struct Incrementer {
    writer: Arc<Writer>,
    /// Tracks the task of each round.
    tasks: TaskTracker,
    /// The newest round of each key, which increments can join until it holds its latch. Lock this map before any
    /// `Members`.
    open: Mutex<HashMap<RoundKey, Members>>,
}

impl Incrementer {
    pub fn new(writer: Arc<Writer>, tasks: TaskTracker) -> Arc<Self> {
        Arc::new(Self { writer, tasks, open: Mutex::default() })
    }

    /// Adds an increment to a round at once. The future resolves by its deadline; dropping it withdraws nothing.
    pub fn submit(
        self: &Arc<Self>,
        increment: Increment,
    ) -> impl Future<Output = IncrementResult> + Send + use<> {
        let deadline = increment.deadline;
        let retry = increment.identity.retry.then(|| (Arc::clone(self), increment.clone()));
        let place = self.join(increment);
        async move {
            match (place?.wait(deadline).await, retry) {
                (
                    Err(
                        refusal @ (RequestError::IncrementRefused(_)
                        | RequestError::Fenced
                        | RequestError::ReadOnly(_)
                        | RequestError::Closed { .. }),
                    ),
                    Some((this, increment)),
                ) => Box::pin(this.fence_and_refuse(increment, refusal)).await,
                (result, _) => result,
            }
        }
    }

    /// Adds an increment to the round (a group of increments that are written together) that waits for the key's latch.
    /// Begins a new round if none waits, or if the waiting one is full.
    fn join(self: &Arc<Self>, increment: Increment) -> Result<RoundPosition, RequestError> {
        let target = &increment.target;
        let key = RoundKey {
            range_id: target.range_id(),
            replica_id: target.state().replica_id,
            bounds_version: target.leadership.epoch.version,
            key: increment.key.clone(),
        };
        let mut open = self.open.lock();
        let waiting = open.get(&key).filter(|members| members.lock().len() < MEMBERS_MAX).cloned();
        let (members, latch) = match waiting {
            Some(members) => (members, None),
            None => {
                let scope = Scope::Key(key.key.clone());
                let latch = target.state().latches.enqueue(scope, Mode::Exclusive)?;
                let members = Members::default();
                open.insert(key.clone(), Arc::clone(&members));
                (members, Some((latch, target.clone())))
            }
        };
        let (reply, result) = oneshot::channel();
        let mut joined = members.lock();
        let at = joined.len();
        joined.push(Some(Member { increment, reply }));
        drop((joined, open));
        if let Some((latch, target)) = latch {
            let round = Arc::clone(self).run_round(key, Arc::clone(&members), target, latch);
            self.tasks.spawn(traces::follow(boxed(round)));
        }
        Ok(RoundPosition { members, at, result })
    }

    async fn run_round(
        self: Arc<Self>,
        key: RoundKey,
        members: Members,
        mut target: Target,
        latch: Latch,
    ) {
        // The round must not keep its first member's reservation in a key space: each member holds its own, and may
        // leave early.
        target.keyspaces = None;
        let granted = Latched::wait(&mut target, latch, Instant::now() + LATCH_WAIT_MAX).await;
        let members = self.close(&key, &members);
        match granted {
            Ok(latched) => Round::run(&self.writer, key.key, members, latched).await,
            Err(error) => members.into_iter().for_each(|member| member.answer(Err(error.clone()))),
        }
    }

    /// Takes the members of a round. Later increments begin the next one.
    fn close(&self, key: &RoundKey, members: &Members) -> Vec<Member> {
        let mut open = self.open.lock();
        if open.get(key).is_some_and(|last| Arc::ptr_eq(last, members)) {
            open.remove(key);
        }
        drop(open);
        let taken = std::mem::take(&mut *members.lock());
        taken.into_iter().flatten().collect()
    }

    /// Refuses a retry. An earlier attempt may still arrive and find a value that it can increment, so the request is
    /// fenced off first. That includes a retry that has met a fence, which may name another key.
    async fn fence_and_refuse(
        self: Arc<Self>,
        increment: Increment,
        refusal: RequestError,
    ) -> IncrementResult {
        let Increment { target, key, identity, deadline, .. } = increment.clone();
        let latch = target.state().latches.enqueue(Scope::Key(key.clone()), Mode::Exclusive)?;
        let query = CommitStatusQuery { target, key, identity, deadline };
        if self.writer.commit_status(query, latch).await?.is_none() {
            return Err(refusal);
        }
        // An earlier attempt was applied after the refusal. Another round finds the result of that attempt.
        self.join(increment)?.wait(deadline).await
    }
}

impl RoundPosition {
    async fn wait(mut self, deadline: Instant) -> IncrementResult {
        let mut result = timeout_at(deadline, &mut self.result).await;
        if result.is_err() {
            if self.members.lock().get_mut(self.at).and_then(Option::take).is_some() {
                return Err(NOT_GRANTED_IN_TIME);
            }
            result = timeout_at(deadline + DEADLINE_GRACE, &mut self.result).await;
        }
        match result {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(RequestError::OutcomeUnknown("the node is stopping")),
            Err(_) => Err(PROPOSAL_TIMED_OUT),
        }
    }
}
