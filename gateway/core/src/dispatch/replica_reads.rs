//! Stale reads and follower reads, which go to the nearest replica that can answer
//! (`docs/internals/closed-timestamps.md`).

use super::operation::{Operation, ReadOptions, ReadPolicy};
use super::request::{attempt_span, is_in_range};
use super::{Dispatcher, Execution};
use crate::metrics;
use crate::nodes::{RequestOutcome, is_as_near};
use crate::routing::Route;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::node_error::Kind;
use rangedb_proto::internal::v1::{NodeError, ReplicaRead};
use rangedb_types::{NodeId, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Why a replica has not answered a read.
enum Unanswered {
    /// The answer needs this many bytes, which exceeds its limit.
    TooLarge(u64),
    /// The read has met an intent, or its version is too old or too new.
    Refused,
    Unavailable,
}

impl Dispatcher {
    /// Asks each replica once, if the read allows it. `None`: the read must go to the leader at the same version, with
    /// retries and the resolution of intents.
    pub async fn read_from_replica(
        &self,
        operation: &Operation,
        execution: &mut Execution,
    ) -> Option<(Answer, Arc<Route>)> {
        let at = operation.read_options().filter(|at| !at.policy.needs_leader())?;
        let answered = Box::pin(self.try_replicas(operation, at, execution)).await;
        let is_follower =
            answered.as_ref().is_some_and(|(_, route, by)| route.leader() != Some(*by));
        let answered_by = if is_follower { "replica" } else { "leader" };
        metrics::REPLICA_READS.with_label_values(&[answered_by]).inc();
        answered.map(|(answer, route, _)| (answer, route))
    }

    async fn try_replicas(
        &self,
        operation: &Operation,
        at: &ReadOptions,
        execution: &mut Execution,
    ) -> Option<(Answer, Arc<Route>, NodeId)> {
        let deadline = execution.budget.deadline;
        let route = self.routes.find(&operation.position(), deadline).await.ok()?;
        if !is_in_range(operation, &route) {
            return None;
        }
        let measured = |node| (self.nodes.round_trip(node).unwrap_or(Duration::MAX), node);
        let replicas = route.descriptor.replicas.iter().map(|it| measured(it.node_id)).collect();
        let leader = route.leader();
        let nodes = nearest_first(replicas, leader, route.next_replica_read());
        let mut index = 0;
        if at.policy == ReadPolicy::FollowerRead {
            if nodes.first().copied() == leader {
                return None;
            }
            index = self.close_timestamp(operation, &route, at.version, deadline).await?;
        }
        for node in nodes {
            let mut answered = self.ask_replica(operation, &route, node, index, execution).await;
            if let Err(Unanswered::TooLarge(bytes)) = answered
                && self.try_reserve_answer(execution, bytes)
            {
                answered = self.ask_replica(operation, &route, node, index, execution).await;
            }
            match answered {
                Ok(answer) => return Some((answer, route, node)),
                // Only a read from the leader waits for memory.
                Err(Unanswered::TooLarge(_)) => break,
                // No follower knows more than the leader.
                Err(Unanswered::Refused) if Some(node) == leader => break,
                Err(_) => {}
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

    async fn ask_replica(
        &self,
        operation: &Operation,
        route: &Route,
        node: NodeId,
        index: u64,
        execution: &Execution,
    ) -> Result<Answer, Unanswered> {
        let (span, replica) = (attempt_span(route, node), Some(ReplicaRead { index }));
        let outcome = self.send(operation, (route, node), execution, &span, replica).await;
        let Ok(RequestOutcome::Answered(Some(answer))) = outcome else {
            return Err(Unanswered::Unavailable);
        };
        match answer {
            Answer::Get(_) | Answer::Scan(_) | Answer::History(_) | Answer::Query(_) => {
                self.record_cost(operation, execution, Some(&answer));
                Ok(answer)
            }
            Answer::Error(NodeError { kind: Some(Kind::AnswerTooLarge(it)), .. }) => {
                Err(Unanswered::TooLarge(it.bytes))
            }
            Answer::Error(error) => {
                tracing::debug!(%node, error = error.message, "a replica did not answer a read");
                let is_refused = matches!(error.kind, Some(Kind::KeyLocked(_) | Kind::Invalid(_)));
                Err(if is_refused { Unanswered::Refused } else { Unanswered::Unavailable })
            }
            _ => Err(Unanswered::Unavailable),
        }
    }
}

/// The order in which replicas with these round trips are asked. The nearest followers take turns at being first, which
/// relieves the leader. After a refusal the leader precedes equally near followers, which would probably refuse too.
fn nearest_first(
    mut replicas: Vec<(Duration, NodeId)>,
    leader: Option<NodeId>,
    turn: usize,
) -> Vec<NodeId> {
    replicas.sort_unstable();
    let nearest = replicas.first().map_or(Duration::ZERO, |it| it.0);
    let leader = replicas.iter().position(|it| Some(it.1) == leader).map(|at| replicas.remove(at));
    let near = replicas.partition_point(|it| is_as_near(it.0, nearest));
    replicas[..near].rotate_left(turn % near.max(1));
    if let Some(leader) = leader {
        let nearer = replicas.iter().filter(|it| !is_as_near(leader.0, it.0)).count();
        replicas.insert(nearer.max(near.min(1)), leader);
    }
    replicas.into_iter().map(|(_, node)| node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOWN: u64 = u64::MAX;

    /// The nodes are numbered from 1, and the first one leads.
    fn order(millis: &[u64], turn: usize) -> Vec<u64> {
        let round_trips = millis.iter().map(|it| Duration::from_millis(*it));
        let replicas = round_trips.zip((1..).map(NodeId)).collect();
        nearest_first(replicas, Some(NodeId(1)), turn).into_iter().map(NodeId::get).collect()
    }

    #[test]
    fn all_replicas_are_asked_by_distance_and_equally_near_followers_take_turns() {
        assert_eq!(order(&[0, 40, 40], 1), [1, 2, 3]);
        assert_eq!(order(&[42, 40, 0], 1), [3, 1, 2]);
        assert_eq!(order(&[80, DOWN, 150, 20, 0], 1), [5, 4, 1, 3, 2]);
        assert_eq!(order(&[DOWN, 40, 42], 1), [3, 2, 1]);
        assert_eq!([0, 1].map(|turn| order(&[0, 1, 1], turn)), [[2, 1, 3], [3, 1, 2]]);
        assert_eq!(order(&[0], 1), [1]);
    }
}
