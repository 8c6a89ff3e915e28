//! The encoding of commands as log entries: one byte for the feature level that applying the command needs, and a
//! message of `raft_command.proto`. The level is checked before the message is decoded (`halt`).

use bytes::Bytes;
use prost::Message as _;
use rangedb_engine::Family;
use rangedb_proto::internal::v1::{
    ConsistencyCheck, RaftCommand, RaiseVersion, RangeFreeze, RangeMerge, RangeSplit, RangeThaw,
    ReplicaChangeContext, WriteCommand, consistency_check, range_split,
};
use rangedb_raft_log::LogPosition;
use rangedb_types::{Epoch, FeatureLevel, RangeDescriptor, RangeId, Replica, ReplicaId, Span};

/// Marks, in `Entry::context`, a log entry that changes the bounds of the range. Earlier entries are written to the
/// engine before such an entry is applied.
pub const BOUNDARY: &[u8] = b"b";

/// Marks, in `Entry::context`, a log entry that may be acknowledged before it is synced
/// (`docs/internals/durability.md`).
pub const DEFERRABLE: &[u8] = b"d";

/// True if a replica may acknowledge the write before syncing its log.
///
/// That holds for a write that only adds committed versions of single keys: a plain write, an increment, or a one-phase
/// commit without locks. Other ranges do not depend on it, so its loss leaves no transaction applied in part. Fences,
/// safe points and all other steps of a transaction touch an intent or have no commit version.
pub fn is_deferrable(write: &WriteCommand) -> bool {
    let families = [Family::Write.number(), Family::Data.number()];
    write.commit_version != 0
        && write.mutations.iter().all(|it| it.value.is_some() && families.contains(&it.family))
}

/// The parameters of a split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitPlan {
    /// The leader's estimate of the size of the part that keeps the range's id, for reports only.
    pub left_bytes: u64,
    /// The new ranges, in key order.
    pub parts: Vec<SplitPart>,
}

/// A range that a split creates. It ends where the next one begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitPart {
    /// The first key of the new range.
    pub key: Vec<u8>,
    pub new_range_id: RangeId,
    /// One id for each replica, in the order of the descriptor.
    pub new_replica_ids: Vec<ReplicaId>,
    /// The leader's estimate of the new range's size, for reports only.
    pub bytes: u64,
}

/// A log entry that cannot be decoded. It must not be skipped, because the replicas would diverge.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("log entry {index} cannot be decoded: {detail}")]
pub struct DamagedEntry {
    pub index: u64,
    pub detail: String,
}

/// Encodes a message, preceded by the feature level that it needs.
fn encode(level: FeatureLevel, message: &impl prost::Message) -> Vec<u8> {
    let mut data = Vec::with_capacity(1 + message.encoded_len());
    data.push(level.get());
    message.encode(&mut data).expect("a vector grows as needed");
    data
}

/// Encodes writes that are proposed together as one entry.
pub fn encode_writes(
    level: FeatureLevel,
    epoch_version: u64,
    writes: Vec<WriteCommand>,
) -> Vec<u8> {
    encode(level, &RaftCommand { epoch_version, writes, ..RaftCommand::default() })
}

/// The parameters of a consistency check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckPlan {
    pub check_id: u64,
    /// `None`: the whole range. A slice needs feature level 6.
    pub slice: Option<CheckedSlice>,
}

/// The part of a range that a consistency check covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedSlice {
    pub span: Span,
    /// The slice belongs to a periodic comparison, which any leader continues at its end.
    pub is_periodic: bool,
}

/// Encodes a check that was planned for the bounds of `epoch_version`.
pub fn encode_check(level: FeatureLevel, epoch_version: u64, plan: CheckPlan) -> Vec<u8> {
    debug_assert!(plan.slice.is_none() || level >= FeatureLevel::SIXTH, "slices need level 6");
    let slice = plan.slice.map(|CheckedSlice { span, is_periodic }| consistency_check::Slice {
        start: span.start.into(),
        end: span.end.into(),
        is_periodic,
    });
    let consistency_check = Some(ConsistencyCheck { check_id: plan.check_id, slice });
    encode(level, &RaftCommand { epoch_version, consistency_check, ..RaftCommand::default() })
}

pub fn decode_check(check: ConsistencyCheck) -> CheckPlan {
    let slice = check.slice.map(|slice| CheckedSlice {
        span: Span { start: slice.start.into(), end: slice.end.into() },
        is_periodic: slice.is_periodic,
    });
    CheckPlan { check_id: check.check_id, slice }
}

/// Identifies the merge for which a range is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MergeId {
    pub left_range_id: RangeId,
    /// The left range's version when the merge began.
    pub left_version: u64,
}

/// The parameters of a merge, for the left range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergePlan {
    pub right: RangeDescriptor,
    /// The position of the freeze in the right range's log.
    pub freeze: LogPosition,
}

/// A change of the range's bounds, or a step that prepares one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BoundaryChange {
    Split(SplitPlan),
    Freeze(MergeId),
    Thaw(MergeId),
    Merge(MergePlan),
    /// Increments the range's epoch version if it still has this value. That aborts a merge into this range which was
    /// prepared for the old version.
    RaiseVersion(u64),
}

/// Encodes a change that was planned for `epoch`.
pub fn encode_boundary(level: FeatureLevel, epoch: Epoch, change: &BoundaryChange) -> Vec<u8> {
    let mut command = RaftCommand { epoch_version: epoch.version, ..RaftCommand::default() };
    match *change {
        BoundaryChange::Split(ref plan) => command.split = Some(encode_split(epoch, plan)),
        BoundaryChange::Freeze(MergeId { left_range_id: RangeId(left_range_id), left_version }) => {
            let epoch = Some(epoch.into());
            command.freeze = Some(RangeFreeze { epoch, left_range_id, left_version });
        }
        BoundaryChange::Thaw(MergeId { left_range_id: RangeId(left_range_id), left_version }) => {
            command.thaw = Some(RangeThaw { left_range_id, left_version });
        }
        BoundaryChange::Merge(ref plan) => {
            command.merge = Some(RangeMerge {
                epoch: Some(epoch.into()),
                right: Some((&plan.right).into()),
                freeze_index: plan.freeze.index,
                freeze_term: plan.freeze.term,
            });
        }
        BoundaryChange::RaiseVersion(version) => {
            command.raise_version = Some(RaiseVersion { version })
        }
    }
    encode(level, &command)
}

/// Takes the change of bounds from a command, with the epoch for which it was planned; `None` for other commands.
pub fn decode_boundary(
    index: u64,
    command: &mut RaftCommand,
) -> Result<Option<(Epoch, BoundaryChange)>, DamagedEntry> {
    let damaged = |detail: &str| DamagedEntry { index, detail: detail.to_owned() };
    let required = |epoch: Option<rangedb_proto::internal::v1::Epoch>| {
        epoch.map(Epoch::from).ok_or_else(|| damaged("no epoch"))
    };
    let at_version = Epoch { version: command.epoch_version, conf_version: 0 };
    if let Some(split) = command.split.take() {
        let (epoch, plan) = decode_split(index, split)?;
        return Ok(Some((epoch, BoundaryChange::Split(plan))));
    }
    if let Some(freeze) = command.freeze.take() {
        let left_range_id = RangeId(freeze.left_range_id);
        let id = MergeId { left_range_id, left_version: freeze.left_version };
        return Ok(Some((required(freeze.epoch)?, BoundaryChange::Freeze(id))));
    }
    if let Some(thaw) = command.thaw.take() {
        let left_range_id = RangeId(thaw.left_range_id);
        let id = MergeId { left_range_id, left_version: thaw.left_version };
        return Ok(Some((at_version, BoundaryChange::Thaw(id))));
    }
    if let Some(merge) = command.merge.take() {
        let right = merge.right.as_ref().ok_or_else(|| damaged("no right range"))?;
        let right = right.try_into().map_err(|_| damaged("the right range cannot be read"))?;
        let freeze = LogPosition { index: merge.freeze_index, term: merge.freeze_term };
        let plan = MergePlan { right, freeze };
        return Ok(Some((required(merge.epoch)?, BoundaryChange::Merge(plan))));
    }
    let raise = command.raise_version.take();
    Ok(raise.map(|raise| (at_version, BoundaryChange::RaiseVersion(raise.version))))
}

fn encode_split(epoch: Epoch, plan: &SplitPlan) -> RangeSplit {
    let mut parts = plan.parts.iter().map(|part| range_split::Part {
        key: part.key.clone().into(),
        new_range_id: part.new_range_id.get(),
        new_replica_ids: part.new_replica_ids.iter().map(|id| id.get()).collect(),
        bytes: part.bytes,
    });
    let first = parts.next().unwrap_or_default();
    RangeSplit {
        epoch: Some(epoch.into()),
        key: first.key,
        new_range_id: first.new_range_id,
        new_replica_ids: first.new_replica_ids,
        left_bytes: plan.left_bytes,
        right_bytes: first.bytes,
        more_parts: parts.collect(),
    }
}

fn decode_split(index: u64, split: RangeSplit) -> Result<(Epoch, SplitPlan), DamagedEntry> {
    let epoch = split.epoch.ok_or_else(|| DamagedEntry { index, detail: "no epoch".to_owned() })?;
    let first = range_split::Part {
        key: split.key,
        new_range_id: split.new_range_id,
        new_replica_ids: split.new_replica_ids,
        bytes: split.right_bytes,
    };
    let parts = std::iter::once(first).chain(split.more_parts).map(|part| SplitPart {
        key: part.key.into(),
        new_range_id: RangeId(part.new_range_id),
        new_replica_ids: part.new_replica_ids.into_iter().map(ReplicaId).collect(),
        bytes: part.bytes,
    });
    Ok((epoch.into(), SplitPlan { left_bytes: split.left_bytes, parts: parts.collect() }))
}

/// Decodes a command, without its leading byte for the feature level.
///
/// A command without any known field is a `DamagedEntry`: otherwise it would be treated as an empty write.
pub fn decode(index: u64, data: Bytes) -> Result<RaftCommand, DamagedEntry> {
    let damaged = |detail: String| DamagedEntry { index, detail };
    let command = RaftCommand::decode(data).map_err(|error| damaged(error.to_string()))?;
    let known = !command.writes.is_empty()
        || command.consistency_check.is_some()
        || command.split.is_some()
        || command.freeze.is_some()
        || command.thaw.is_some()
        || command.merge.is_some()
        || command.raise_version.is_some();
    if known { Ok(command) } else { Err(damaged("it contains no known command".to_owned())) }
}

pub fn encode_change_context(level: FeatureLevel, epoch: Epoch, replicas: &[Replica]) -> Vec<u8> {
    let context = ReplicaChangeContext {
        epoch: Some(epoch.into()),
        replicas: replicas.iter().map(Into::into).collect(),
    };
    encode(level, &context)
}

/// Decodes the context of a change of replicas, without its leading byte for the feature level.
pub fn decode_change_context(
    index: u64,
    data: Bytes,
) -> Result<(Epoch, Vec<Replica>), DamagedEntry> {
    let damaged = |detail: String| DamagedEntry { index, detail };
    let context = ReplicaChangeContext::decode(data).map_err(|error| damaged(error.to_string()))?;
    let epoch = context.epoch.ok_or_else(|| damaged("no epoch".to_owned()))?;
    let replicas = context.replicas.iter().map(Replica::try_from).collect::<Result<_, _>>();
    Ok((epoch.into(), replicas.map_err(|error| damaged(error.to_string()))?))
}
