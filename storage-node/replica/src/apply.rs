//! Applies committed entries. Pure: the changes are added to a batch, and the host receives an outcome for each entry.
//!
//! Invariant: applying is deterministic, so that all replicas have the same state after the same entries. The
//! caller writes the range state (descriptor and applied position) in the same batch as the data.

use super::command::{
    BOUNDARY, BoundaryChange, CheckPlan, DamagedEntry, MergeId, MergePlan, SplitPlan, decode,
    decode_boundary, decode_change_context, decode_check,
};
use super::halt::{Halt, split_feature_level};
use super::membership::is_valid_change;
use super::merge::merge;
use super::proposals::ProposeReply;
use super::split::{has_new_ids, split};
use crate::error::ProposeError;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType};
use rangedb_engine::{Family, WriteBatch};
use rangedb_mvcc::expiry;
use rangedb_mvcc::state::{LevelState, RangeRecord as _};
use rangedb_proto::internal::v1::RaftCommand;
use rangedb_raft_log::LogPosition;
use rangedb_types::{
    Epoch, FeatureLevel, RangeDescriptor, ReplicaId, Span, SupportedLevels, Timestamp, planted,
};
use std::sync::Arc;

/// A committed entry, with the replies to its proposers on this node.
pub struct CommittedEntry {
    pub entry: Entry,
    pub replies: Vec<ProposeReply>,
}

impl CommittedEntry {
    /// True if earlier entries must be written to the engine before this one is applied.
    pub fn is_boundary(&self) -> bool {
        &*self.entry.context == BOUNDARY
    }
}

/// The outcome of an entry, and the result for its proposer.
pub type ApplyResult = (Outcome, Result<(), ProposeError>);

/// The applied state of one replica.
#[derive(Clone, Debug)]
pub struct Applier {
    pub replica_id: ReplicaId,
    pub descriptor: Arc<RangeDescriptor>,
    pub applied: LogPosition,
    pub largest_commit: Timestamp,
    pub frozen: Option<Freeze>,
    /// The feature level that reading the range's data needs: the highest one of all applied commands.
    pub level: FeatureLevel,
    /// The estimated number of bytes that removals have freed since the replica was loaded.
    pub freed_bytes: u64,
}

/// The range is frozen until it is merged into its left neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Freeze {
    pub merge_id: MergeId,
    /// The position of the freeze in the range's own log.
    pub position: LogPosition,
}

/// What the host has to do after an entry was applied, besides writing the batch.
#[derive(Debug, PartialEq)]
pub enum Outcome {
    /// Writing the batch is all that the host has to do.
    Done,
    /// The batch contains fences or range tombstones: readers must reload the range's metadata.
    MetadataChanged,
    /// The configuration change must be passed to Raft before the entry is reported as applied.
    ConfChanged(ConfChangeV2),
    /// As `ConfChanged`, and this replica was removed from the range. No further entries may be applied.
    Removed(ConfChangeV2),
    /// The batch must be written, and then the checksum of the range or its slice computed.
    ConsistencyCheck(CheckPlan),
    /// The descriptor or the freeze has changed and must be written with the batch.
    DescriptorChanged,
    /// The range was split.
    Split(Box<SplitOff>),
}

/// The result of a split, besides the new descriptor of the range itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitOff {
    /// The span of the range before the split.
    pub old_span: Span,
    pub left_bytes: u64,
    /// The new ranges, in key order.
    pub created: Vec<CreatedRange>,
}

/// A range that a split has created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreatedRange {
    pub descriptor: RangeDescriptor,
    /// The id of the new range's replica on this node.
    pub replica_id: ReplicaId,
    pub bytes: u64,
}

impl Applier {
    /// Adds the changes of one entry to `batch`. The proposer may be answered once the batch is written.
    ///
    /// After a `Halt`, the replica's state and the batch are unchanged, and no later entry may be applied.
    pub fn apply(
        &mut self,
        entry: &Entry,
        supported: SupportedLevels,
        batch: &mut WriteBatch,
    ) -> Result<ApplyResult, Halt> {
        self.check_order(entry)?;
        let result = match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => (Outcome::Done, Ok(())),
            EntryType::EntryNormal => {
                let (level, data) = split_feature_level(entry.index, &entry.data, supported)?;
                let command = decode(entry.index, data)?;
                let applied = self.apply_command(entry, level, command, batch)?;
                self.raise_level(level, batch);
                applied
            }
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                self.apply_conf_change(entry, supported, batch)?
            }
        };
        self.applied = LogPosition { index: entry.index, term: entry.term };
        Ok(result)
    }

    fn check_order(&self, entry: &Entry) -> Result<(), Halt> {
        let is_next = entry.index == self.applied.index + 1;
        Halt::unless(is_next, entry.index, "entries are applied in order, none twice")
    }

    /// Raises the stored feature level that reading the range's data needs. Every replica does so at the same log
    /// entry, even if the entry has no other effect.
    fn raise_level(&mut self, level: FeatureLevel, batch: &mut WriteBatch) {
        if level > self.level {
            self.level = level;
            LevelState { level }.put(batch, self.descriptor.range_id);
        }
    }

    fn apply_command(
        &mut self,
        entry: &Entry,
        level: FeatureLevel,
        mut command: RaftCommand,
        batch: &mut WriteBatch,
    ) -> Result<ApplyResult, Halt> {
        if let Some((epoch, change)) = decode_boundary(entry.index, &mut command)? {
            let position = LogPosition { index: entry.index, term: entry.term };
            return self.apply_boundary(epoch, change, level, position);
        }
        if self.frozen.is_some()
            && command.consistency_check.is_none()
            && !planted!("frozen-range-applies-writes")
        {
            return Ok((Outcome::Done, Err(ProposeError::Frozen)));
        }
        if command.epoch_version != self.descriptor.epoch.version {
            return Ok((Outcome::Done, Err(ProposeError::EpochMismatch)));
        }
        // All mutations are checked before the first one is added, because a halt must leave the batch unchanged.
        let mut mutations = command.writes.iter().flat_map(|write| &write.mutations);
        if let Some(unknown) = mutations.find(|it| Family::from_number(it.family).is_none()) {
            let detail = format!("column family {} is unknown", unknown.family);
            return Err(DamagedEntry { index: entry.index, detail }.into());
        }
        let mut metadata_changed = false;
        for write in &command.writes {
            for mutation in &write.mutations {
                let family = Family::from_number(mutation.family).expect("checked above");
                metadata_changed |= matches!(family, Family::Meta | Family::RangeTombstone);
                match &mutation.value {
                    Some(value) => batch.put(family, &mutation.key, value),
                    None => batch.delete(family, &mutation.key),
                }
                if let (Family::Write, Some(value)) = (family, &mutation.value) {
                    expiry::add_entry(batch, &mutation.key, value);
                }
            }
            self.largest_commit = self.largest_commit.max(Timestamp(write.commit_version));
            self.freed_bytes += write.freed_bytes;
        }
        let outcome = match command.consistency_check {
            Some(check) => Outcome::ConsistencyCheck(decode_check(check)),
            None if metadata_changed => Outcome::MetadataChanged,
            None => Outcome::Done,
        };
        Ok((outcome, Ok(())))
    }

    fn apply_boundary(
        &mut self,
        epoch: Epoch,
        change: BoundaryChange,
        level: FeatureLevel,
        position: LogPosition,
    ) -> Result<ApplyResult, Halt> {
        let refused = Ok((Outcome::Done, Err(ProposeError::EpochMismatch)));
        match change {
            BoundaryChange::Thaw(merge_id) => {
                if self.frozen.is_none_or(|freeze| freeze.merge_id != merge_id) {
                    return refused;
                }
                self.frozen = None;
            }
            _ if self.frozen.is_some() => return Ok((Outcome::Done, Err(ProposeError::Frozen))),
            BoundaryChange::Split(plan) => {
                return self.apply_split(epoch, &plan, level, position.index);
            }
            BoundaryChange::Freeze(merge_id) => {
                if epoch != self.descriptor.epoch || self.descriptor.is_joint() {
                    return refused;
                }
                self.frozen = Some(Freeze { merge_id, position });
            }
            BoundaryChange::RaiseVersion(version) => {
                if version != self.descriptor.epoch.version {
                    return refused;
                }
                let epoch = Epoch { version: version + 1, ..self.descriptor.epoch };
                self.descriptor = Arc::new(RangeDescriptor { epoch, ..(*self.descriptor).clone() });
            }
            // A valid merge goes through `applicable_merge` and `apply_merge`, so one that arrives here is refused.
            BoundaryChange::Merge(_) => return refused,
        }
        Ok((Outcome::DescriptorChanged, Ok(())))
    }

    /// The parameters of a merge, if the entry is a merge that can be applied. Then the right range must first
    /// apply its log up to the freeze, and this entry is applied by `apply_merge`.
    pub fn applicable_merge(
        &self,
        entry: &Entry,
        supported: SupportedLevels,
    ) -> Result<Option<MergePlan>, Halt> {
        if entry.get_entry_type() != EntryType::EntryNormal || self.frozen.is_some() {
            return Ok(None);
        }
        let (_, data) = split_feature_level(entry.index, &entry.data, supported)?;
        let mut command = decode(entry.index, data)?;
        let Some((epoch, BoundaryChange::Merge(plan))) =
            decode_boundary(entry.index, &mut command)?
        else {
            return Ok(None);
        };
        Ok(merge(&self.descriptor, epoch, &plan.right).is_ok().then_some(plan))
    }

    /// Applies a merge. The right range must have applied its log up to the freeze.
    pub fn apply_merge(&mut self, entry: &Entry, right: &Self) -> Result<(), Halt> {
        self.check_order(entry)?;
        Halt::unless(right.frozen.is_some(), entry.index, "only a frozen range is merged")?;
        let Ok(merged) = merge(&self.descriptor, self.descriptor.epoch, &right.descriptor) else {
            let rule = "merged ranges are neighbours with the same voters and learners";
            return Err(Halt::Invariant { index: entry.index, rule });
        };
        self.descriptor = Arc::new(merged);
        if !planted!("merge-forgets-newest-version") {
            self.largest_commit = self.largest_commit.max(right.largest_commit);
        }
        let level = entry.data.first().copied().map_or(FeatureLevel::FIRST, FeatureLevel);
        self.level = self.level.max(level).max(right.level);
        self.applied = LogPosition { index: entry.index, term: entry.term };
        Ok(())
    }

    fn apply_split(
        &mut self,
        epoch: Epoch,
        plan: &SplitPlan,
        level: FeatureLevel,
        index: u64,
    ) -> Result<ApplyResult, Halt> {
        let Ok((left, created)) = split(&self.descriptor, epoch, plan) else {
            return Ok((Outcome::Done, Err(ProposeError::EpochMismatch)));
        };
        let has_level = plan.parts.len() == 1 || level >= FeatureLevel::THIRD;
        Halt::unless(has_level, index, "a split at several keys has feature level 3")?;
        Halt::unless(has_new_ids(&left, plan), index, "no id of a range or replica is used twice")?;
        let own = left.replicas.iter().position(|member| member.replica_id == self.replica_id);
        let own = own.ok_or(Halt::Invariant { index, rule: "only members apply a split" })?;
        let created = created.into_iter().zip(&plan.parts).map(|(descriptor, part)| CreatedRange {
            replica_id: descriptor.replicas[own].replica_id,
            descriptor,
            bytes: part.bytes,
        });
        let old_span = self.descriptor.span.clone();
        self.descriptor = Arc::new(left);
        let off = SplitOff { old_span, left_bytes: plan.left_bytes, created: created.collect() };
        Ok((Outcome::Split(Box::new(off)), Ok(())))
    }

    fn apply_conf_change(
        &mut self,
        entry: &Entry,
        supported: SupportedLevels,
        batch: &mut WriteBatch,
    ) -> Result<ApplyResult, Halt> {
        let damaged = |detail: String| DamagedEntry { index: entry.index, detail };
        let change = ConfChangeV2::parse_from_bytes(&entry.data)
            .map_err(|error| damaged(error.to_string()))?;
        let (level, context) = split_feature_level(entry.index, &change.context, supported)?;
        let (epoch, replicas) = decode_change_context(entry.index, context)?;
        let is_refused = epoch != self.descriptor.epoch || self.frozen.is_some();
        Halt::unless(
            is_refused || is_valid_change(&self.descriptor, &change, &replicas),
            entry.index,
            "voters change through a joint configuration, and Raft has the members of the range",
        )?;
        self.raise_level(level, batch);
        if is_refused {
            return Ok((Outcome::Done, Err(ProposeError::EpochMismatch)));
        }
        let epoch = Epoch { conf_version: epoch.conf_version + 1, ..epoch };
        let descriptor = RangeDescriptor { epoch, replicas, ..(*self.descriptor).clone() };
        let removed = descriptor.replica(self.replica_id).is_none();
        self.descriptor = Arc::new(descriptor);
        let outcome = if removed { Outcome::Removed(change) } else { Outcome::ConfChanged(change) };
        Ok((outcome, Ok(())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::INITIAL_POSITION;
    use crate::command::{SplitPart, encode_boundary, encode_change_context};
    use crate::membership::{ReplicaChange, ReplicaChangeKind, change_replicas, leave_joint};
    use raft::eraftpb::ConfChangeTransition;
    use rangedb_types::{NodeId, RangeId, Replica, ReplicaRole};

    fn voter(id: u64) -> Replica {
        Replica { replica_id: ReplicaId(id), node_id: NodeId(id), role: ReplicaRole::Voter }
    }

    fn applier() -> Applier {
        let (span, epoch, replicas) = (Span::all(), Epoch::default(), vec![voter(1)]);
        Applier {
            replica_id: ReplicaId(1),
            descriptor: Arc::new(RangeDescriptor { range_id: RangeId(1), span, epoch, replicas }),
            applied: INITIAL_POSITION,
            largest_commit: Timestamp::ZERO,
            frozen: None,
            level: FeatureLevel::FIRST,
            freed_bytes: 0,
        }
    }

    fn next_entry(applier: &Applier, data: Vec<u8>) -> Entry {
        Entry { index: applier.applied.index + 1, term: 2, data: data.into(), ..Entry::default() }
    }

    fn change_entry(applier: &Applier, mut change: ReplicaChange) -> Entry {
        let epoch = applier.descriptor.epoch;
        change.conf_change.context =
            encode_change_context(FeatureLevel::SECOND, epoch, &change.replicas).into();
        let mut entry = next_entry(applier, change.conf_change.write_to_bytes().unwrap());
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        entry
    }

    fn assert_halts(applier: &Applier, entry: &Entry, text: &str) {
        let (mut after, mut batch) = (applier.clone(), WriteBatch::new());
        let halt = after.apply(entry, SupportedLevels::THIS_RELEASE, &mut batch).unwrap_err();
        assert!(matches!(halt, Halt::Invariant { rule, .. } if rule.contains(text)), "{halt}");
        assert!(batch.is_empty());
        assert_eq!(format!("{after:?}"), format!("{applier:?}"));
    }

    #[test]
    fn a_repeated_or_skipped_entry_halts_the_replica() {
        for index in [INITIAL_POSITION.index, INITIAL_POSITION.index + 2] {
            assert_halts(&applier(), &Entry { index, ..Entry::default() }, "in order");
        }
    }

    #[test]
    fn an_impossible_split_halts_the_replica() {
        let entry = |ids: &[(u8, u64)]| {
            let part = |&(range, replica): &(u8, u64)| SplitPart {
                key: vec![range],
                new_range_id: RangeId(range.into()),
                new_replica_ids: vec![ReplicaId(replica)],
                bytes: 0,
            };
            let plan = SplitPlan { left_bytes: 0, parts: ids.iter().map(part).collect() };
            let change = BoundaryChange::Split(plan);
            next_entry(&applier(), encode_boundary(FeatureLevel::SECOND, Epoch::default(), &change))
        };
        assert_halts(&applier(), &entry(&[(1, 2)]), "used twice");
        assert_halts(&applier(), &entry(&[(2, 1)]), "used twice");
        assert_halts(&applier(), &entry(&[(2, 2), (3, 3)]), "feature level 3");
        let stranger = Applier { replica_id: ReplicaId(9), ..applier() };
        assert_halts(&stranger, &entry(&[(2, 2)]), "only members");
    }

    #[test]
    fn each_change_of_replicas_is_applied_only_as_a_leader_computes_it() {
        use ReplicaChangeKind::{AddLearner, Demote, Promote, Remove};
        let mut applier = applier();
        for kind in [Some(AddLearner), Some(Promote), None, Some(Demote), None, Some(Remove)] {
            let change = match kind {
                Some(kind) => change_replicas(&applier.descriptor, &[(kind, voter(2))]).unwrap(),
                None => leave_joint(&applier.descriptor).unwrap(),
            };
            let (mut extra_voter, mut implicit) = (change.clone(), change.clone());
            extra_voter.replicas.push(voter(3));
            implicit.conf_change.set_transition(ConfChangeTransition::Implicit);
            for wrong in [extra_voter, implicit] {
                assert_halts(&applier, &change_entry(&applier, wrong), "joint configuration");
            }
            let entry = change_entry(&applier, change.clone());
            let applied =
                applier.apply(&entry, SupportedLevels::THIS_RELEASE, &mut WriteBatch::new());
            assert!(matches!(applied, Ok((Outcome::ConfChanged(_), Ok(())))));
            assert_eq!(applier.descriptor.replicas, change.replicas);
        }
    }
}
