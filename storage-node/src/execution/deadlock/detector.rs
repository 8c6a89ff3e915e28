//! The deadlock detector, which runs on the node that leads the first range.
//!
//! Each node reports its wait-for edges on a stream. When this node no longer leads the first range, all streams end
//! and the graph is dropped.

use super::first_range;
use super::graph::WaitForGraph;
use crate::execution::LocalReplicas;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use rangedb_host::Tasks;
use rangedb_proto::internal::v1::{DeadlockFound, WaitForEdge, WaitForReport};
use rangedb_types::{NodeId, Timestamp};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// Maximum number of deadlocks that wait to be sent to one node.
const FOUND_MAX: usize = 1_024;
/// How often a stream checks that this node still leads the first range. While some nodes report to an old leader and
/// some to the new one, deadlocks between them are not found.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(20);

type DeadlockSender = mpsc::Sender<Result<DeadlockFound, Status>>;

/// Keeps the cluster's wait-for graph, and reports each deadlock to the nodes on which its victim waits.
pub struct Detector {
    replicas: Arc<dyn LocalReplicas>,
    state: Mutex<State>,
    tasks: Tasks,
}

#[derive(Default)]
struct State {
    graph: WaitForGraph,
    /// The latest stream of each node.
    streams: HashMap<NodeId, (u64, DeadlockSender)>,
    next: u64,
}

impl Detector {
    pub fn new(replicas: Arc<dyn LocalReplicas>, tasks: Tasks) -> Arc<Self> {
        Arc::new(Self { replicas, state: Mutex::default(), tasks })
    }

    fn leads_first_range(&self) -> bool {
        first_range(&*self.replicas).is_some_and(|range| range.leadership().is_some())
    }

    /// Receives the wait-for edges of one node, and returns the stream of deadlocks whose victims wait there. Fails
    /// with `FAILED_PRECONDITION` if this node does not lead the first range.
    pub fn serve(
        self: &Arc<Self>,
        reports: Streaming<WaitForReport>,
    ) -> Result<BoxStream<'static, Result<DeadlockFound, Status>>, Status> {
        if !self.leads_first_range() {
            return Err(not_leader());
        }
        let (sender, deadlocks) = mpsc::channel(FOUND_MAX);
        let detector = Arc::clone(self);
        self.tasks.spawn(|_| async move { detector.receive_reports(reports, sender).await });
        Ok(ReceiverStream::new(deadlocks).boxed())
    }

    async fn receive_reports(
        &self,
        mut reports: Streaming<WaitForReport>,
        deadlocks: DeadlockSender,
    ) {
        let mut registered: Option<(NodeId, u64)> = None;
        let mut leader_checks = tokio::time::interval(LEADER_CHECK_INTERVAL);
        loop {
            let report = tokio::select! {
                // On shutdown, leave the loop rather than return: the stream of deadlocks to the node ends only when
                // the cleanup after the loop drops its sender.
                () = self.tasks.cancel.cancelled() => break,
                () = deadlocks.closed() => break,
                _ = leader_checks.tick() => {
                    if self.leads_first_range() {
                        continue;
                    }
                    let _gone = deadlocks.try_send(Err(not_leader()));
                    break;
                }
                report = reports.message() => match report {
                    Ok(Some(report)) => report,
                    Ok(None) | Err(_) => break,
                },
            };
            let node = NodeId(report.node_id);
            if registered.is_none() {
                registered = Some((node, self.register_stream(node, deadlocks.clone())));
            }
            self.apply_report(node, &report);
        }
        if let Some((node, number)) = registered {
            self.remove_stream(node, number);
        }
    }

    /// Makes a stream the current one of its node, and returns its number. The node's known edges are dropped, because
    /// a new stream begins by reporting all edges again.
    fn register_stream(&self, node: NodeId, deadlocks: DeadlockSender) -> u64 {
        let mut state = self.state.lock();
        state.graph.remove_node(node);
        state.next += 1;
        let number = state.next;
        state.streams.insert(node, (number, deadlocks));
        number
    }

    fn remove_stream(&self, node: NodeId, number: u64) {
        let mut state = self.state.lock();
        if state.streams.get(&node).is_some_and(|(latest, _)| *latest == number) {
            state.streams.remove(&node);
            state.graph.remove_node(node);
        }
    }

    fn apply_report(&self, node: NodeId, report: &WaitForReport) {
        let edge_of = |edge: &WaitForEdge| (Timestamp(edge.waiter), Timestamp(edge.holder));
        let mut state = self.state.lock();
        for (waiter, holder) in report.removed.iter().map(edge_of) {
            state.graph.remove(node, waiter, holder);
        }
        for (waiter, holder) in report.added.iter().map(edge_of) {
            for deadlock in state.graph.add(node, waiter, holder) {
                tracing::debug!(victim = %deadlock.victim, "found a deadlock");
                let cycle = deadlock.cycle.iter().map(|id| id.0).collect();
                for node in &deadlock.nodes {
                    if let Some((_, deadlocks)) = state.streams.get(node) {
                        // If the node does not read its stream, lock timeouts resolve the deadlock.
                        let _full =
                            deadlocks.try_send(Ok(DeadlockFound { cycle: Vec::clone(&cycle) }));
                    }
                }
            }
        }
    }
}

fn not_leader() -> Status {
    Status::failed_precondition("this node does not lead the first range")
}
