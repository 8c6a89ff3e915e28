//! Executes commands on the simulated cluster. Like a real node, it rejects a stale epoch.

use super::traffic::{key, position};
use super::world::{InjectedBug, Range, World};
use rangedb_planner::{Operator, PendingMerge, SplitAt, Step};
use rangedb_types::{RangeId, Replica, ReplicaId, ReplicaRole};
use std::collections::BTreeMap;

/// True if both halves of the configuration have a majority that is online and holds the data.
pub fn has_quorum(world: &World, index: usize) -> bool {
    let range = &world.ranges[index];
    majority(range, |replica| {
        world.is_online(replica.node_id) && range.filled.contains(&replica.replica_id)
    })
}

/// True if a majority of the voters in both halves of the configuration is `good`.
pub fn majority(range: &Range, good: impl Fn(&Replica) -> bool) -> bool {
    use ReplicaRole::{DemotingVoter, IncomingVoter, Voter};
    [[Voter, IncomingVoter], [Voter, DemotingVoter]].iter().all(|half| {
        let voters = || range.descriptor.replicas.iter().filter(|one| half.contains(&one.role));
        voters().filter(|voter| good(voter)).count() > voters().count() / 2
    })
}

impl World {
    /// The position of each range in key order.
    pub fn positions(&self) -> BTreeMap<RangeId, usize> {
        let ids = self.ranges.iter().map(|range| range.descriptor.range_id);
        ids.zip(0..).collect()
    }

    /// Splits and merges shift the positions of the ranges on their right.
    fn index_of(&self, range_id: RangeId, positions: &BTreeMap<RangeId, usize>) -> Option<usize> {
        let matches = |range: &Range| range.descriptor.range_id == range_id;
        let position = positions.get(&range_id).copied();
        position
            .filter(|position| self.ranges.get(*position).is_some_and(matches))
            .or_else(|| self.ranges.iter().position(matches))
    }

    pub fn execute(&mut self, operator: &Operator, positions: &BTreeMap<RangeId, usize>) {
        let Some(index) = self.index_of(operator.range_id, positions) else { return };
        let range = &self.ranges[index];
        let stale = range.descriptor.epoch != operator.epoch;
        if stale && self.bug != InjectedBug::EpochsAreIgnored {
            return;
        }
        let leads = range.leader == Some(operator.leader) && self.is_online(operator.leader);
        if !leads || !has_quorum(self, index) {
            return;
        }
        if range.merging.is_some() {
            // A frozen range rejects commands.
            return;
        }
        match &operator.step {
            Step::AddLearner { node_id } => self.add_learner(index, *node_id),
            Step::ChangeVoters { promote, demote } => self.change_voters(index, promote, demote),
            Step::Remove { replica } => self.remove(index, replica),
            Step::LeaveJoint => self.leave_joint(index),
            Step::TransferLeader { to } => self.transfer(index, to),
            Step::Split { at } => self.split(index, at),
            Step::Merge { right, right_epoch } => {
                let is_right = |range: &&Range| {
                    range.descriptor.range_id == *right && range.descriptor.epoch == *right_epoch
                };
                if self.ranges.get(index + 1).filter(is_right).is_some() {
                    self.merge(index);
                }
            }
            Step::AbortMerge { left_version } => self.abort_merge(index, *left_version),
        }
    }

    fn add_learner(&mut self, index: usize, node_id: rangedb_types::NodeId) {
        if self.is_dead(node_id) {
            return;
        }
        let replica_id = ReplicaId(self.new_id());
        let descriptor = &mut self.ranges[index].descriptor;
        descriptor.replicas.push(Replica { replica_id, node_id, role: ReplicaRole::Learner });
        descriptor.epoch.conf_version += 1;
        self.copies += if self.bug == InjectedBug::MovesCountTwice { 2 } else { 1 };
        if self.bug == InjectedBug::LearnersVanish {
            self.ranges[index].descriptor.replicas.pop();
        }
    }

    fn change_voters(&mut self, index: usize, promote: &[Replica], demote: &[Replica]) {
        let range = &mut self.ranges[index];
        assert!(!range.descriptor.is_joint() || self.bug != InjectedBug::None);
        assert!(
            demote.iter().all(|one| Some(one.node_id) != range.leader),
            "the leader is demoted"
        );
        for replica in &mut range.descriptor.replicas {
            if promote.contains(replica) {
                replica.role = ReplicaRole::IncomingVoter;
            } else if demote.contains(replica) {
                replica.role = ReplicaRole::DemotingVoter;
            }
        }
        range.descriptor.epoch.conf_version += 1;
    }

    fn leave_joint(&mut self, index: usize) {
        let range = &mut self.ranges[index];
        for replica in &mut range.descriptor.replicas {
            replica.role = match replica.role {
                ReplicaRole::IncomingVoter => ReplicaRole::Voter,
                ReplicaRole::DemotingVoter => ReplicaRole::Learner,
                role => role,
            };
        }
        range.descriptor.epoch.conf_version += 1;
    }

    fn remove(&mut self, index: usize, replica: &Replica) {
        let range = &mut self.ranges[index];
        assert!(replica.role == ReplicaRole::Learner, "a voter was removed");
        if self.bug == InjectedBug::EpochsAreIgnored {
            range.descriptor.replicas.retain(|one| one.node_id != replica.node_id);
        } else {
            range.descriptor.replicas.retain(|one| one != replica);
        }
        range.filled.remove(&replica.replica_id);
        range.descriptor.epoch.conf_version += 1;
    }

    fn transfer(&mut self, index: usize, to: &Replica) {
        let ready =
            self.is_online(to.node_id) && self.ranges[index].filled.contains(&to.replica_id);
        if ready {
            self.ranges[index].leader = Some(to.node_id);
            self.transfers += 1;
        }
    }

    fn split(&mut self, index: usize, at: &SplitAt) {
        if self.ranges.get(index + 1).is_some_and(|right| right.merging.is_some()) {
            return;
        }
        match at {
            SplitAt::Key(_) | SplitAt::Pieces(_) if self.traffic.is_some() => {
                self.split_by_positions(index, at);
            }
            SplitAt::Key(key) => self.split_off(index, key.clone(), 2),
            SplitAt::Size | SplitAt::Load => {
                self.split_off(index, between(&self.ranges[index].descriptor.span), 2);
            }
            SplitAt::Pieces(_) if self.cuts_fail => return,
            SplitAt::Pieces(count) => {
                let span = self.ranges[index].descriptor.span.clone();
                let mut prefix = span.start;
                while !span.end.is_empty() && span.end.starts_with(&prefix) {
                    prefix.push(0);
                }
                for part in (1..*count as u16).rev() {
                    let key = [&prefix[..], &(2 * part + 1).to_be_bytes()].concat();
                    self.split_off(index, key, u64::from(part) + 1);
                }
            }
        }
        self.splits += 1;
    }

    /// With traffic, keys are positions, and a range's bytes lie evenly between its bounds.
    fn split_by_positions(&mut self, index: usize, at: &SplitAt) {
        let ends = |range: &Range| {
            let span = &range.descriptor.span;
            (position(&span.start).unwrap_or(0.0), position(&span.end).unwrap_or(1.0))
        };
        let ((start, end), bytes) = (ends(&self.ranges[index]), self.ranges[index].size_bytes);
        let bounds = match at {
            SplitAt::Key(bound) => vec![bound.clone()],
            SplitAt::Pieces(count) => {
                let bound = |part| key(start + (end - start) * part as f64 / *count as f64);
                (1..*count).map(bound).collect()
            }
            SplitAt::Size | SplitAt::Load => unreachable!("the leader chooses these keys"),
        };
        bounds.iter().rev().for_each(|bound| self.split_off(index, bound.clone(), 2));
        for range in &mut self.ranges[index..=index + bounds.len()] {
            let (from, to) = ends(range);
            range.size_bytes = (bytes as f64 * (to - from) / (end - start)) as u64;
        }
    }

    /// Makes the last of so many equal parts a range of its own, which begins at `middle`.
    fn split_off(&mut self, index: usize, middle: Vec<u8>, parts: u64) {
        let span = &self.ranges[index].descriptor.span;
        assert!(middle > span.start && span.contains(&middle));
        let ids: Vec<_> =
            (0..self.ranges[index].descriptor.replicas.len()).map(|_| self.new_id()).collect();
        let right_id = RangeId(self.new_id());
        let left = &mut self.ranges[index];
        let mut descriptor = left.descriptor.clone();
        left.descriptor.epoch.version += 1;
        left.descriptor.span.end.clone_from(&middle);
        descriptor.range_id = right_id;
        descriptor.span.start = middle;
        descriptor.epoch = left.descriptor.epoch;
        let mut filled = std::collections::BTreeSet::new();
        for (replica, id) in descriptor.replicas.iter_mut().zip(ids) {
            if left.filled.contains(&replica.replica_id) {
                filled.insert(ReplicaId(id));
            }
            replica.replica_id = ReplicaId(id);
        }
        let [size_bytes, reads, writes] = [&mut left.size_bytes, &mut left.reads, &mut left.writes]
            .map(|whole| {
                let part = *whole / parts;
                *whole -= part;
                part
            });
        let right = Range {
            descriptor,
            leader: left.leader,
            filled,
            size_bytes,
            reads,
            writes,
            merging: None,
            frozen_since: 0,
            tier: left.tier,
        };
        self.ranges.insert(index + 1, right);
    }

    /// Freezes the right range first. Commits if it is frozen for this merge and every replica is online and
    /// filled.
    fn merge(&mut self, index: usize) {
        let succeeds = !self.one_in(3);
        let is_complete = |range: &Range| {
            range.descriptor.replicas.iter().all(|replica| {
                self.is_online(replica.node_id) && range.filled.contains(&replica.replica_id)
            })
        };
        let (left, right) = (&self.ranges[index], &self.ranges[index + 1]);
        let version = left.descriptor.epoch.version;
        for replica in &left.descriptor.replicas {
            let other = right.descriptor.replica_on(replica.node_id);
            assert_eq!(
                other.map(|other| other.role),
                Some(replica.role),
                "ranges are not colocated"
            );
        }
        if left.leader != right.leader {
            // The planner saw the same leader when it sent the command.
            return;
        }
        let complete = is_complete(left) && is_complete(right);
        match right.merging {
            None => {
                let intent =
                    PendingMerge { left_range_id: left.descriptor.range_id, left_version: version };
                let round = self.round;
                let right = &mut self.ranges[index + 1];
                right.merging = Some(intent);
                right.frozen_since = round;
            }
            Some(intent) if intent.left_version == version && complete && succeeds => {
                let right = self.ranges.remove(index + 1);
                let left = &mut self.ranges[index];
                left.descriptor.span.end = right.descriptor.span.end;
                left.descriptor.epoch.version =
                    1 + left.descriptor.epoch.version.max(right.descriptor.epoch.version);
                left.size_bytes += right.size_bytes;
                left.reads += right.reads;
                left.writes += right.writes;
                self.merges += 1;
            }
            Some(_) => {}
        }
    }

    fn abort_merge(&mut self, index: usize, left_version: u64) {
        let epoch = &mut self.ranges[index].descriptor.epoch;
        if epoch.version == left_version {
            epoch.version += 1;
        }
        if let Some(right) = self.ranges.get_mut(index + 1) {
            right.merging = None;
        }
    }
}

/// A key inside the span: the start plus one byte, below the end.
fn between(span: &rangedb_types::Span) -> Vec<u8> {
    let mut key = span.start.clone();
    loop {
        key.push(0x80);
        if span.end.is_empty() || key < span.end {
            return key;
        }
        key.pop();
        key.push(0);
    }
}
