//! Detects learners that do not receive their data, and on which nodes that happened: the planner removes such a
//! learner and chooses another node.
//!
//! Invariants: a learner that has caught up once never counts as failed here, because its node may only have stopped
//! for a while. A learner whose snapshot is being sent, or is queued, is not failing. Entries survive a change of the
//! range's leader.

use super::ReportedRange;
use rangedb_types::{MonotonicTime, NodeId, RangeId, ReplicaId, ReplicaRole};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// How long a learner may fail to make progress.
pub const FAILED_AFTER: Duration = Duration::from_secs(30);
/// How long a learner may take to catch up while no snapshot is being sent and no failure is reported.
const SLOW_AFTER: Duration = Duration::from_secs(900);
/// How long the planner prefers other nodes for the range.
const AVOIDED_FOR: Duration = Duration::from_secs(600);
/// After this time the node is used again if no other one can take the replica.
const RETRIABLE_AFTER: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Learner {
    had_caught_up: bool,
    /// How long it may fail.
    failed_after: Duration,
    /// When a snapshot was last being sent, or the learner was first reported.
    last_progress_at: MonotonicTime,
    /// When it was last healthy.
    last_healthy_at: MonotonicTime,
    failure: Option<String>,
}

/// The state of nodes and snapshots that the progress of learners depends on.
pub struct LearnerContext<'a> {
    /// The snapshots that the ranges' leaders report, by the learner they are for: the last failure, or an empty text
    /// while the snapshot is being sent.
    pub snapshots: &'a BTreeMap<ReplicaId, String>,
    /// How long learners that are reported for the first time may fail.
    pub failed_after: Duration,
    /// True for nodes that other nodes cannot reach.
    pub is_unreachable: &'a dyn Fn(NodeId) -> bool,
    /// True for nodes whose heartbeats arrive.
    pub is_alive: &'a dyn Fn(NodeId) -> bool,
}

/// A node on which a learner of a range has failed.
#[derive(Debug)]
struct AvoidedNode {
    range_id: RangeId,
    node_id: NodeId,
    since: MonotonicTime,
    why: String,
}

/// All learners, and the nodes to avoid for each range.
#[derive(Debug, Default)]
pub struct Learners {
    learners: HashMap<ReplicaId, Learner>,
    /// Ordered by range and node.
    avoided: Vec<AvoidedNode>,
}

impl Learners {
    /// Applies the present state of all ranges.
    pub fn update<'a>(
        &mut self,
        ranges: impl Iterator<Item = &'a ReportedRange>,
        context: &LearnerContext<'_>,
        now: MonotonicTime,
    ) {
        let mut before = std::mem::take(&mut self.learners);
        self.avoided.retain(|it| now.since(it.since) < AVOIDED_FOR);
        for range in ranges {
            for replica in range.descriptor.with_role(ReplicaRole::Learner) {
                let (id, node_id) = (replica.replica_id, replica.node_id);
                let known = before.remove(&id);
                if range.leader.is_none() {
                    // No leader reports about the learner; it must fail for the full time again under the next one.
                    if let Some(learner) = known {
                        self.learners.insert(id, Learner { last_healthy_at: now, ..learner });
                    }
                    continue;
                }
                let mut learner = known.unwrap_or(Learner {
                    had_caught_up: false,
                    failed_after: context.failed_after,
                    last_progress_at: now,
                    last_healthy_at: now,
                    failure: None,
                });
                learner.had_caught_up |= range.caught_up.contains(&id);
                let failure = current_failure(range, id, node_id, &mut learner, context, now);
                match failure.filter(|_| !learner.had_caught_up) {
                    None => (learner.last_healthy_at, learner.failure) = (now, None),
                    Some(why) if now.since(learner.last_healthy_at) >= learner.failed_after => {
                        // Unreachable nodes get no replicas anyway until they are reachable again.
                        if (context.is_alive)(node_id) && !(context.is_unreachable)(node_id) {
                            let (range_id, why) = (range.descriptor.range_id, why.clone());
                            self.avoid(AvoidedNode { range_id, node_id, since: now, why });
                        }
                        learner.failure = Some(why);
                    }
                    Some(_) => {}
                }
                self.learners.insert(id, learner);
            }
        }
    }

    fn avoid(&mut self, node: AvoidedNode) {
        let place = |it: &AvoidedNode| (it.range_id, it.node_id);
        match self.avoided.binary_search_by_key(&place(&node), place) {
            Ok(at) => self.avoided[at] = node,
            Err(at) => self.avoided.insert(at, node),
        }
    }

    fn avoided_by(&self, range_id: RangeId) -> &[AvoidedNode] {
        let rest = &self.avoided[self.avoided.partition_point(|it| it.range_id < range_id)..];
        &rest[..rest.partition_point(|it| it.range_id == range_id)]
    }

    /// Why a learner counts as failed; `None` if it does not.
    pub fn failure(&self, replica_id: ReplicaId) -> Option<&str> {
        self.learners.get(&replica_id)?.failure.as_deref()
    }

    pub fn avoids_nodes(&self) -> bool {
        !self.avoided.is_empty()
    }

    /// Nodes where a learner of the range has failed recently, and why.
    pub fn avoided_nodes(&self, range_id: RangeId) -> impl Iterator<Item = (NodeId, &str)> {
        self.avoided_by(range_id).iter().map(|it| (it.node_id, it.why.as_str()))
    }

    /// The avoided nodes whose failure is old enough for another attempt if no other node can take the replica.
    pub fn retriable_nodes(
        &self,
        range_id: RangeId,
        now: MonotonicTime,
    ) -> impl Iterator<Item = NodeId> {
        let all = self.avoided_by(range_id).iter();
        all.filter(move |it| now.since(it.since) >= RETRIABLE_AFTER).map(|it| it.node_id)
    }
}

/// Why a learner does not receive its data now.
fn current_failure(
    range: &ReportedRange,
    id: ReplicaId,
    node_id: NodeId,
    learner: &mut Learner,
    context: &LearnerContext<'_>,
    now: MonotonicTime,
) -> Option<String> {
    if (context.is_unreachable)(node_id) {
        return Some("other nodes cannot reach its node".to_owned());
    }
    match context.snapshots.get(&id) {
        Some(failure) if !failure.is_empty() => return Some(failure.clone()),
        Some(_) => learner.last_progress_at = now,
        None if range.down.contains(&id) => {
            return Some("the range's leader receives no messages from it".to_owned());
        }
        None => {}
    }
    let since = now.since(learner.last_progress_at);
    (since >= SLOW_AFTER).then(|| format!("it has not caught up for {} min", since.as_secs() / 60))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::{Epoch, RangeDescriptor, Replica, Span};

    const RANGE: RangeId = RangeId(1);
    const NEW: ReplicaId = ReplicaId(12);
    const TO: NodeId = NodeId(2);

    fn at(seconds: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_secs(seconds))
    }

    /// A voter and a learner.
    fn range() -> ReportedRange {
        let replica = |id, node, role| Replica { replica_id: id, node_id: NodeId(node), role };
        let replicas = vec![
            replica(ReplicaId(11), 1, ReplicaRole::Voter),
            replica(NEW, TO.get(), ReplicaRole::Learner),
        ];
        let epoch = Epoch { version: 1, conf_version: 2 };
        let descriptor = RangeDescriptor { range_id: RANGE, span: Span::all(), epoch, replicas };
        ReportedRange { descriptor, leader: Some(NodeId(1)), ..ReportedRange::default() }
    }

    /// Updates every five seconds. Returns when the learner counted as failed.
    fn failed_at(
        learners: &mut Learners,
        range: &ReportedRange,
        snapshot: Option<&str>,
        is_unreachable: bool,
        seconds: std::ops::Range<u64>,
    ) -> Option<u64> {
        let snapshots = snapshot.map(|failure| (NEW, failure.to_owned())).into_iter().collect();
        let context = LearnerContext {
            snapshots: &snapshots,
            failed_after: FAILED_AFTER,
            is_unreachable: &|_| is_unreachable,
            is_alive: &|_| true,
        };
        seconds.step_by(5).find(|second| {
            learners.update(std::iter::once(range), &context, at(*second));
            learners.failure(NEW).is_some()
        })
    }

    #[test]
    fn a_replica_that_never_gets_its_data_is_given_up_and_its_node_avoided() {
        let mut learners = Learners::default();
        let silent = ReportedRange { down: [NEW].into(), ..range() };
        assert_eq!(failed_at(&mut learners, &silent, None, false, 0..100), Some(30));
        assert_eq!(
            learners.avoided_nodes(RANGE).map(|(node_id, _)| node_id).collect::<Vec<_>>(),
            [TO]
        );
        assert_eq!(learners.avoided_nodes(RangeId(2)).count(), 0);
        // The learner was removed; after a while its node may be used again.
        assert_eq!(learners.retriable_nodes(RANGE, at(89)).count(), 0);
        assert_eq!(learners.retriable_nodes(RANGE, at(90)).collect::<Vec<_>>(), [TO]);
        let context = LearnerContext {
            snapshots: &BTreeMap::new(),
            failed_after: FAILED_AFTER,
            is_unreachable: &|_| false,
            is_alive: &|_| true,
        };
        learners.update(std::iter::empty(), &context, at(629));
        assert_eq!(learners.avoided_nodes(RANGE).count(), 1);
        learners.update(std::iter::empty(), &context, at(630));
        assert_eq!((learners.avoided_nodes(RANGE).count(), learners.learners.len()), (0, 0));
    }

    #[test]
    fn the_reported_reason_is_the_last_one() {
        let mut learners = Learners::default();
        let failing = failed_at(&mut learners, &range(), Some("the disk is full"), false, 0..100);
        assert_eq!((failing, learners.failure(NEW)), (Some(30), Some("the disk is full")));
        let mut learners = Learners::default();
        assert_eq!(failed_at(&mut learners, &range(), None, true, 0..100), Some(30));
        assert_eq!(
            learners.avoided_nodes(RANGE).count(),
            0,
            "an unreachable node need not be avoided"
        );
    }

    #[test]
    fn a_learner_may_take_long_while_its_snapshot_is_sent() {
        let mut learners = Learners::default();
        let silent = ReportedRange { down: [NEW].into(), ..range() };
        assert_eq!(failed_at(&mut learners, &silent, Some(""), false, 0..5_000), None);
        assert_eq!(failed_at(&mut learners, &range(), None, false, 5_000..9_000), Some(5_920));
    }

    #[test]
    fn a_replica_that_had_its_data_waits_for_its_node() {
        let mut learners = Learners::default();
        let whole = ReportedRange { caught_up: [NEW].into(), ..range() };
        assert_eq!(failed_at(&mut learners, &whole, None, false, 0..5), None);
        let silent = ReportedRange { down: [NEW].into(), ..range() };
        assert_eq!(failed_at(&mut learners, &silent, None, false, 5..2_000), None);
        // Also if the range had no leader for a moment.
        let leaderless = ReportedRange { leader: None, ..range() };
        assert_eq!(failed_at(&mut learners, &leaderless, None, false, 2_000..2_005), None);
        assert_eq!(failed_at(&mut learners, &silent, None, false, 2_005..4_000), None);
    }
}
