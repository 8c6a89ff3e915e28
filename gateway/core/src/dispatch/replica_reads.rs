//! Stale reads and follower reads, which replicas other than the leader can answer
//! (`docs/internals/closed-timestamps.md`).

use super::operation::{Operation, ReadOptions, ReadPolicy};
use super::request::{attempt_span, out_of_range};
use super::{Dispatcher, Execution};
use crate::metrics;
use crate::nodes::RequestOutcome;
use crate::routing::Route;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::node_error::Kind;
use rangedb_proto::internal::v1::{NodeError, ReplicaRead};
use rangedb_types::{NodeId, Timestamp};
use std::sync::Arc;
use tokio::time::Instant;

/// Replicas that are tried before the read goes to the leader.
const REPLICAS_ASKED_MAX: usize = 2;

impl Dispatcher {
    /// Tries to read from replicas that do not lead, if the read allows it. `None`: the leader must answer, at the
    /// same version.
    pub async fn read_from_replica(
        &self,
        operation: &Operation,
        execution: &mut Execution,
    ) -> Option<(Answer, Arc<Route>)> {
        let at = operation.read_options().filter(|at| !at.policy.needs_leader())?;
        let answered = Box::pin(self.try_replicas(operation, at, execution)).await;
        let answered_by = if answered.is_some() { "replica" } else { "leader" };
        metrics::REPLICA_READS.with_label_values(&[answered_by]).inc();
        answered
    }

    async fn try_replicas(
        &self,
        operation: &Operation,
        at: &ReadOptions,
        execution: &mut Execution,
    ) -> Option<(Answer, Arc<Route>)> {
        let deadline = execution.deadline;
        let route = self.routes.find(&operation.position(), deadline).await.ok()?;
        if out_of_range(operation, &route).is_some() {
            return None;
        }
        let mut index = 0;
        if at.policy == ReadPolicy::FollowerRead {
            index = self.close_timestamp(operation, &route, at.version, deadline).await?;
        }
        for node in route.followers().into_iter().take(REPLICAS_ASKED_MAX) {
            let mut answered = self.ask_replica(operation, &route, node, index, execution).await;
            // If the memory is not available immediately, the read goes to the leader, which can wait for it.
            if let Err(Some(bytes)) = answered
                && self.try_reserve_answer(execution, bytes)
            {
                answered = self.ask_replica(operation, &route, node, index, execution).await;
            }
            if let Ok(answer) = answered {
                return Some((answer, route));
            }
        }
        None
    }

    /// Asks the leader to close `version`, and returns the log index that a replica must have applied to read at that
    /// version. `None` after a failure, or if the range's bounds no longer match `route`.
    async fn close_timestamp(
        &self,
        operation: &Operation,
        route: &Route,
        version: Timestamp,
        deadline: Instant,
    ) -> Option<u64> {
        let close = Operation::CloseTimestamp { position: operation.position(), version };
        let answered =
            self.execute(&close, Execution::new(Instant::now(), deadline, false)).await.ok()?;
        let (here, there) = (&route.descriptor, &answered.route.descriptor);
        let same = here.range_id == there.range_id && here.epoch.version == there.epoch.version;
        match answered.answer {
            Answer::CloseTimestamp(closed) if same => Some(closed.index),
            _ => None,
        }
    }

    /// Sends the read to one replica. The error is `Some` with the required bytes if the answer exceeds its size limit,
    /// and `None` after any other failure.
    async fn ask_replica(
        &self,
        operation: &Operation,
        route: &Route,
        node: NodeId,
        index: u64,
        execution: &Execution,
    ) -> Result<Answer, Option<u64>> {
        let (span, replica) = (attempt_span(route, node), Some(ReplicaRead { index }));
        let outcome = self.send(operation, (route, node), execution, &span, replica).await;
        let Ok(RequestOutcome::Answered(Some(answer))) = outcome else { return Err(None) };
        match answer {
            Answer::Get(_) | Answer::Scan(_) | Answer::History(_) | Answer::Query(_) => Ok(answer),
            Answer::Error(NodeError { kind: Some(Kind::AnswerTooLarge(it)), .. }) => {
                Err(Some(it.bytes))
            }
            Answer::Error(error) => {
                tracing::debug!(%node, error = error.message, "a replica did not answer a read");
                Err(None)
            }
            _ => Err(None),
        }
    }
}
