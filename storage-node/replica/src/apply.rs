//! Applies committed entries. Pure: the changes are added to a batch, and the host receives an outcome for each entry.
//!
//! Invariant: applying is deterministic, so that all replicas have the same state after the same entries. The
//! caller writes the range state (descriptor and applied position) in the same batch as the data.

use super::command::{
    BOUNDARY, BoundaryChange, DamagedEntry, MergeId, MergePlan, SplitPlan, decode, decode_boundary,
    decode_change_context,
};
use super::halt::{Halt, split_feature_level};
use super::merge::merge;
use super::proposals::ProposeReply;
use super::split::split;
use crate::error::ProposeError;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType};
use rangedb_engine::{Family, WriteBatch};
use rangedb_mvcc::expiry;
use rangedb_mvcc::state::{LevelState, RangeRecord as _};
use rangedb_proto::internal::v1::RaftCommand;
use rangedb_raft_log::LogPosition;
use rangedb_types::{
    Epoch, FeatureLevel, RangeDescriptor, ReplicaId, Span, SupportedLevels, Timestamp,
};
use std::sync::Arc;

/// A committed entry, with the replies to its proposers on this node.
pub struct CommittedEntry {
    pub entry: Entry,
    pub replies: Vec<ProposeReply>,
}

impl CommittedEntry {
    /// True if earlier entries must be written to the engine before this one is applied.
    #[must_use]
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
    /// Nothing.
    Done,
    /// The batch contains fences or range tombstones: readers must reload the range's metadata.
    MetadataChanged,
    /// The configuration change must be passed to Raft before the entry is reported as applied.
    ConfChanged(ConfChangeV2),
    /// As `ConfChanged`, and this replica was removed from the range. No further entries may be applied.
    Removed(ConfChangeV2),
    /// The batch must be written, and then the checksum of the range computed.
    ConsistencyCheck { check_id: u64 },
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
    /// In key order.
    pub created: Vec<CreatedRange>,
}

/// A range that a split has created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreatedRange {
    pub descriptor: RangeDescriptor,
    /// Its replica on this node.
    pub replica_id: ReplicaId,
    pub bytes: u64,
}

impl Applier {
    /// Adds the changes of one entry to `batch`. The proposer may be answered once the batch is written.
    ///
    /// # Errors
    /// `Halt`: the replica must not apply this entry nor any later one, because it would diverge from the others.
    /// Neither the replica's state nor the batch was changed.
    pub fn apply(
        &mut self,
        entry: &Entry,
        supported: SupportedLevels,
        batch: &mut WriteBatch,
    ) -> Result<ApplyResult, Halt> {
        assert_eq!(entry.index, self.applied.index + 1, "entries are applied in order, none twice");
        let result = match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => (Outcome::Done, Ok(())),
            EntryType::EntryNormal => {
                let (level, data) = split_feature_level(entry.index, &entry.data, supported)?;
                let command = decode(entry.index, data)?;
                let applied = self.apply_command(entry, command, batch)?;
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

    /// Every replica raises the level at the same entry, even if the entry has no other effect.
    fn raise_level(&mut self, level: FeatureLevel, batch: &mut WriteBatch) {
        if level > self.level {
            self.level = level;
            LevelState { level }.put(batch, self.descriptor.range_id);
        }
    }

    fn apply_command(
        &mut self,
        entry: &Entry,
        mut command: RaftCommand,
        batch: &mut WriteBatch,
    ) -> Result<ApplyResult, DamagedEntry> {
        if let Some((epoch, change)) = decode_boundary(entry.index, &mut command)? {
            let position = LogPosition { index: entry.index, term: entry.term };
            return Ok(self.apply_boundary(epoch, change, position));
        }
        if self.frozen.is_some() && command.consistency_check.is_none() {
            return Ok((Outcome::Done, Err(ProposeError::Frozen)));
        }
        if command.epoch_version != self.descriptor.epoch.version {
            return Ok((Outcome::Done, Err(ProposeError::EpochMismatch)));
        }
        // All mutations are checked before the first one is applied.
        let mut mutations = command.writes.iter().flat_map(|write| &write.mutations);
        if let Some(unknown) = mutations.find(|it| Family::from_number(it.family).is_none()) {
            let detail = format!("column family {} is unknown", unknown.family);
            return Err(DamagedEntry { index: entry.index, detail });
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
            Some(check) => Outcome::ConsistencyCheck { check_id: check.check_id },
            None if metadata_changed => Outcome::MetadataChanged,
            None => Outcome::Done,
        };
        Ok((outcome, Ok(())))
    }

    fn apply_boundary(
        &mut self,
        epoch: Epoch,
        change: BoundaryChange,
        position: LogPosition,
    ) -> (Outcome, Result<(), ProposeError>) {
        let refused = (Outcome::Done, Err(ProposeError::EpochMismatch));
        match change {
            BoundaryChange::Thaw(merge_id) => {
                if self.frozen.is_none_or(|freeze| freeze.merge_id != merge_id) {
                    return refused;
                }
                self.frozen = None;
            }
            _ if self.frozen.is_some() => return (Outcome::Done, Err(ProposeError::Frozen)),
            BoundaryChange::Split(plan) => return self.apply_split(epoch, &plan),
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
            // Merges that can be applied are handled by `applicable_merge` and `apply_merge`.
            BoundaryChange::Merge(_) => return refused,
        }
        (Outcome::DescriptorChanged, Ok(()))
    }

    /// The parameters of a merge, if the entry is a merge that can be applied. Then the right range must first
    /// apply its log up to the freeze, and this entry is applied by `apply_merge`.
    ///
    /// # Errors
    /// `Halt`, as for `apply`.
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
    pub fn apply_merge(&mut self, entry: &Entry, right: &Self) {
        let merged = merge(&self.descriptor, self.descriptor.epoch, &right.descriptor);
        self.descriptor = Arc::new(merged.expect("applicable_merge has checked the merge"));
        self.largest_commit = self.largest_commit.max(right.largest_commit);
        let level = entry.data.first().copied().map_or(FeatureLevel::FIRST, FeatureLevel);
        self.level = self.level.max(level).max(right.level);
        self.applied = LogPosition { index: entry.index, term: entry.term };
    }

    fn apply_split(
        &mut self,
        epoch: Epoch,
        plan: &SplitPlan,
    ) -> (Outcome, Result<(), ProposeError>) {
        let Ok((left, created)) = split(&self.descriptor, epoch, plan) else {
            return (Outcome::Done, Err(ProposeError::EpochMismatch));
        };
        let own = left.replicas.iter().position(|member| member.replica_id == self.replica_id);
        let own = own.expect("a replica that applies entries is a member");
        let created = created.into_iter().zip(&plan.parts).map(|(descriptor, part)| CreatedRange {
            replica_id: descriptor.replicas[own].replica_id,
            descriptor,
            bytes: part.bytes,
        });
        let old_span = self.descriptor.span.clone();
        self.descriptor = Arc::new(left);
        let off = SplitOff { old_span, left_bytes: plan.left_bytes, created: created.collect() };
        (Outcome::Split(Box::new(off)), Ok(()))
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
        self.raise_level(level, batch);
        let old = &self.descriptor;
        if epoch != old.epoch || self.frozen.is_some() {
            return Ok((Outcome::Done, Err(ProposeError::EpochMismatch)));
        }
        let epoch = Epoch { conf_version: epoch.conf_version + 1, ..epoch };
        let descriptor = RangeDescriptor { epoch, replicas, ..(**old).clone() };
        let removed = descriptor.replica(self.replica_id).is_none();
        self.descriptor = Arc::new(descriptor);
        let outcome = if removed { Outcome::Removed(change) } else { Outcome::ConfChanged(change) };
        Ok((outcome, Ok(())))
    }
}
