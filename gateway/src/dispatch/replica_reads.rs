//! Stale reads and follower reads, which replicas other than the leader can answer (`docs/closed-timestamps.md`).
//!
//! Owns: the choice of replicas, and the fallback to the leader. Must not know: how replicas close timestamps.

use super::operation::{Operation, ReadPolicy};
use super::request::{attempt_span, data_request, operation_in_range, out_of_range};
use super::{Dispatcher, Execution};
use crate::nodes::{RequestOutcome, Submission, oneshot_waiter};
use crate::routing::Route;
use rangedb_proto::internal::v1::ReplicaRead;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::node_error::Kind;
use rangedb_types::{NodeId, Timestamp};
use std::sync::Arc;
use tokio::time::Instant;

/// Replicas that are tried before the read goes to the leader.
const REPLICAS_ASKED_MAX: usize = 2;

/// What a replica answered.
enum ReplicaAnswer {
    Read(Box<Answer>),
    /// The answer needs this much memory.
    TooLarge(u64),
    Refused,
}

impl Dispatcher {
    /// Tries to read from replicas that do not lead, if the read allows it. `None`: the leader must answer, at the
    /// same version.
    pub async fn read_from_replica(
        &self,
        operation: &Operation,
        execution: &mut Execution,
    ) -> Option<(Answer, Arc<Route>)> {
        let (version, policy) = operation.read_policy()?;
        if matches!(policy, ReadPolicy::Leader | ReadPolicy::LeaderAtSnapshot) {
            return None;
        }
        let answered = self.try_replicas(operation, version, policy, execution).await;
        let answered_by = if answered.is_some() { "replica" } else { "leader" };
        self.metrics.replica_reads.with_label_values(&[answered_by]).inc();
        answered
    }

    async fn try_replicas(
        &self,
        operation: &Operation,
        version: Timestamp,
        policy: ReadPolicy,
        execution: &mut Execution,
    ) -> Option<(Answer, Arc<Route>)> {
        let deadline = execution.deadline;
        let route = self.routes.find(&operation.position(), deadline).await.ok()?;
        if out_of_range(operation, &route).is_some() {
            return None;
        }
        let index = match policy {
            ReadPolicy::FollowerRead => {
                self.close_timestamp(operation, &route, version, deadline).await?
            }
            ReadPolicy::Leader | ReadPolicy::LeaderAtSnapshot | ReadPolicy::StaleRead => 0,
        };
        for node in route.followers().into_iter().take(REPLICAS_ASKED_MAX) {
            let mut answered = self.ask_replica(operation, &route, node, index, execution).await;
            // If the memory is not available immediately, the read goes to the leader, which can wait for it.
            if let ReplicaAnswer::TooLarge(bytes) = answered
                && self.memory.try_grow(&mut execution.reservation, bytes).is_ok()
            {
                answered = self.ask_replica(operation, &route, node, index, execution).await;
            }
            if let ReplicaAnswer::Read(answer) = answered {
                return Some((*answer, route));
            }
        }
        None
    }

    /// The log index that a replica must have applied to answer at this version, according to the leader.
    async fn close_timestamp(
        &self,
        operation: &Operation,
        route: &Route,
        version: Timestamp,
        deadline: Instant,
    ) -> Option<u64> {
        let close = Operation::CloseTimestamp { position: operation.position(), version };
        let answered =
            Box::pin(self.execute(&close, Execution::new(Instant::now(), deadline, false)))
                .await
                .ok()?;
        let (here, there) = (&route.descriptor, &answered.route.descriptor);
        let same = here.range_id == there.range_id && here.epoch.version == there.epoch.version;
        match answered.answer {
            Answer::CloseTimestamp(closed) if same => Some(closed.index),
            _ => None,
        }
    }

    /// Sends the read to one replica. Any failure leads to a fallback, so its reason does not matter.
    async fn ask_replica(
        &self,
        operation: &Operation,
        route: &Route,
        node: NodeId,
        index: u64,
        execution: &Execution,
    ) -> ReplicaAnswer {
        let Some(link) = self.link(node) else { return ReplicaAnswer::Refused };
        let Some(_admitted) = self.admit_large_answer(execution).await else {
            return ReplicaAnswer::Refused;
        };
        let now = Instant::now();
        let expires = self.attempt_end(now, execution.deadline);
        let mut request =
            data_request(route, operation_in_range(operation, route, false), expires - now);
        let span = attempt_span(route, node);
        request.trace = span.encoded_context();
        request.replica = Some(ReplicaRead { index });
        request.answer_bytes_max = execution.answer_bytes_max();
        let (waiter, answer) = oneshot_waiter();
        let cost_bytes = operation.cost_bytes();
        let Execution { caller, priority, .. } = *execution;
        link.submit([Submission { caller, priority, request, waiter, expires, cost_bytes }]);
        match answer.await {
            Ok(RequestOutcome::Answered(Some(
                answer @ (Answer::Get(_) | Answer::Scan(_) | Answer::History(_)),
            ))) => ReplicaAnswer::Read(Box::new(answer)),
            Ok(RequestOutcome::Answered(Some(Answer::Error(error)))) => {
                if let Some(Kind::AnswerTooLarge(answer)) = error.kind {
                    return ReplicaAnswer::TooLarge(answer.bytes);
                }
                tracing::debug!(%node, error = error.message, "a replica did not answer a read");
                ReplicaAnswer::Refused
            }
            _ => ReplicaAnswer::Refused,
        }
    }
}
