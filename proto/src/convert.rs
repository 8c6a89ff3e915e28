//! Conversions between wire types and domain types.

use crate::internal::v1 as wire;
use rangedb_types::{
    ClusterLevels, DiskState, Epoch, FeatureLevel, NodeId, RangeDescriptor, RangeId, Replica,
    ReplicaId, ReplicaRole, Span, SupportedLevels, Timestamp, TransactionId,
};

/// A message without a required part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Malformed(pub &'static str);

impl std::fmt::Display for Malformed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "malformed message: {}", self.0)
    }
}

impl std::error::Error for Malformed {}

impl From<Malformed> for tonic::Status {
    fn from(error: Malformed) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

impl From<ClusterLevels> for wire::ClusterLevels {
    fn from(levels: ClusterLevels) -> Self {
        Self { target: levels.target.get().into(), active: levels.active.get().into() }
    }
}

impl From<wire::ClusterLevels> for ClusterLevels {
    fn from(levels: wire::ClusterLevels) -> Self {
        Self {
            target: FeatureLevel::from_wire(levels.target),
            active: FeatureLevel::from_wire(levels.active),
        }
    }
}

impl From<SupportedLevels> for wire::SupportedLevels {
    fn from(levels: SupportedLevels) -> Self {
        Self { min: levels.min.get().into(), max: levels.max.get().into() }
    }
}

impl From<wire::SupportedLevels> for SupportedLevels {
    fn from(levels: wire::SupportedLevels) -> Self {
        Self { min: FeatureLevel::from_wire(levels.min), max: FeatureLevel::from_wire(levels.max) }
    }
}

impl From<TransactionId> for wire::TransactionId {
    fn from(id: TransactionId) -> Self {
        Self { start_version: id.start_ts.0, writes_digest: id.writes_digest }
    }
}

impl From<wire::TransactionId> for TransactionId {
    fn from(id: wire::TransactionId) -> Self {
        Self { start_ts: Timestamp(id.start_version), writes_digest: id.writes_digest }
    }
}

impl From<Epoch> for wire::Epoch {
    fn from(epoch: Epoch) -> Self {
        Self { version: epoch.version, conf_version: epoch.conf_version }
    }
}

impl From<wire::Epoch> for Epoch {
    fn from(epoch: wire::Epoch) -> Self {
        Self { version: epoch.version, conf_version: epoch.conf_version }
    }
}

impl From<DiskState> for wire::DiskState {
    fn from(state: DiskState) -> Self {
        match state {
            DiskState::Normal => Self::Normal,
            DiskState::Low => Self::Low,
            DiskState::Tight => Self::Tight,
            DiskState::Full => Self::Full,
            DiskState::Critical => Self::Critical,
        }
    }
}

/// Converts a disk state from the wire. An unknown state counts as normal, because the sender enforces its own state.
pub fn disk_state(state: i32) -> DiskState {
    u8::try_from(state).ok().and_then(DiskState::from_number).unwrap_or_default()
}

impl From<ReplicaRole> for wire::ReplicaRole {
    fn from(role: ReplicaRole) -> Self {
        match role {
            ReplicaRole::Voter => Self::Voter,
            ReplicaRole::Learner => Self::Learner,
            ReplicaRole::IncomingVoter => Self::IncomingVoter,
            ReplicaRole::DemotingVoter => Self::DemotingVoter,
        }
    }
}

impl From<wire::ReplicaRole> for ReplicaRole {
    fn from(role: wire::ReplicaRole) -> Self {
        match role {
            wire::ReplicaRole::Voter => Self::Voter,
            wire::ReplicaRole::Learner => Self::Learner,
            wire::ReplicaRole::IncomingVoter => Self::IncomingVoter,
            wire::ReplicaRole::DemotingVoter => Self::DemotingVoter,
        }
    }
}

impl From<&Replica> for wire::Replica {
    fn from(replica: &Replica) -> Self {
        Self {
            replica_id: replica.replica_id.get(),
            node_id: replica.node_id.get(),
            role: wire::ReplicaRole::from(replica.role).into(),
        }
    }
}

impl TryFrom<&wire::Replica> for Replica {
    type Error = Malformed;

    fn try_from(replica: &wire::Replica) -> Result<Self, Malformed> {
        let role = wire::ReplicaRole::try_from(replica.role)
            .map_err(|_| Malformed("unknown replica role"))?;
        Ok(Self {
            replica_id: ReplicaId(replica.replica_id),
            node_id: NodeId(replica.node_id),
            role: role.into(),
        })
    }
}

impl From<&RangeDescriptor> for wire::RangeDescriptor {
    fn from(range: &RangeDescriptor) -> Self {
        Self {
            range_id: range.range_id.get(),
            start: range.span.start.clone().into(),
            end: range.span.end.clone().into(),
            epoch: Some(range.epoch.into()),
            replicas: range.replicas.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<&wire::RangeDescriptor> for RangeDescriptor {
    type Error = Malformed;

    fn try_from(range: &wire::RangeDescriptor) -> Result<Self, Malformed> {
        Ok(Self {
            range_id: RangeId(range.range_id),
            span: Span::new(range.start.to_vec(), range.end.to_vec())
                .map_err(|_| Malformed("range bounds in the wrong order"))?,
            epoch: range.epoch.ok_or(Malformed("range without an epoch"))?.into(),
            replicas: range.replicas.iter().map(Replica::try_from).collect::<Result<_, _>>()?,
        })
    }
}

impl<K: Into<bytes::Bytes>> From<Span<K>> for wire::transaction_step::Span {
    fn from(span: Span<K>) -> Self {
        Self { start: span.start.into(), end: span.end.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_of_disks_survive_the_wire() {
        for state in DiskState::ALL {
            assert_eq!(disk_state(wire::DiskState::from(state).into()), state);
        }
        assert_eq!([disk_state(-1), disk_state(77)], [DiskState::Normal; 2]);
    }

    #[test]
    fn descriptors_survive_the_wire() {
        let range = RangeDescriptor {
            range_id: RangeId(7),
            span: Span { start: b"a".to_vec(), end: b"".to_vec() },
            epoch: Epoch { version: 3, conf_version: 9 },
            replicas: vec![Replica {
                replica_id: ReplicaId(11),
                node_id: NodeId(2),
                role: ReplicaRole::DemotingVoter,
            }],
        };
        let wire = wire::RangeDescriptor::from(&range);
        assert_eq!(RangeDescriptor::try_from(&wire), Ok(range));
        let broken = wire::RangeDescriptor { epoch: None, ..wire };
        assert!(RangeDescriptor::try_from(&broken).is_err());
    }
}
