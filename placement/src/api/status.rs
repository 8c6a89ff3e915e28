//! Converts errors to gRPC statuses.

use crate::consensus::{Consensus, LeadershipError, MembershipError, ProposeError};
use crate::state::Rejection;
use rangedb_placement_client::LEADER_METADATA;
use rangedb_proto::{MEMBER_SILENT_METADATA, NODE_REMOVED_METADATA};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// The status of a member that does not lead, with the address of the leader if it is known.
pub(super) fn not_leader(consensus: &Consensus) -> Status {
    let leadership = consensus.leadership().borrow().clone();
    // The member's own address would send the caller back to it, although it no longer serves.
    let address = leadership.leader_address.filter(|_| !leadership.is_leader);
    not_leader_status(&address.unwrap_or_default())
}

fn not_leader_status(address: &str) -> Status {
    let message = if address.is_empty() {
        "this placement member does not lead, and the leader is unknown".to_owned()
    } else {
        format!("this placement member does not lead; {address} does")
    };
    let mut status = Status::failed_precondition(message);
    let address = MetadataValue::try_from(address).unwrap_or(MetadataValue::from_static(""));
    status.metadata_mut().insert(LEADER_METADATA, address);
    status
}

pub(super) fn leadership_status(consensus: &Consensus, error: &LeadershipError) -> Status {
    match error {
        LeadershipError::Timeout => Status::unavailable("a quorum of placement cannot be reached"),
        LeadershipError::NotLeader | LeadershipError::Stopped => not_leader(consensus),
    }
}

pub(super) fn propose_status(consensus: &Consensus, error: &ProposeError) -> Status {
    match error {
        ProposeError::NotLeader => not_leader(consensus),
        ProposeError::OutcomeUnknown | ProposeError::Stopped => {
            Status::unknown("placement did not confirm the change in time; it may have been made")
        }
    }
}

pub(super) fn membership_status(consensus: &Consensus, error: &MembershipError) -> Status {
    match error {
        MembershipError::Propose(error) => propose_status(consensus, error),
        MembershipError::Refused(why) => Status::failed_precondition(why.clone()),
        MembershipError::Silent(why) => {
            let mut status = Status::failed_precondition(why.clone());
            status
                .metadata_mut()
                .insert(MEMBER_SILENT_METADATA, MetadataValue::from_static("true"));
            status
        }
    }
}

const fn auth_code(rejection: &rangedb_auth::Rejection) -> Code {
    use rangedb_auth::{Rejection, StoreRejection as Store};
    match rejection {
        // These are etcd's codes.
        Rejection::OfStore(Store::Superseded) => Code::Unauthenticated,
        Rejection::OfStore(
            Store::UserEmpty | Store::RoleEmpty | Store::InvalidManagement | Store::InvalidName,
        ) => Code::InvalidArgument,
        Rejection::OfStore(_) => Code::FailedPrecondition,
        Rejection::UnknownUser(_) | Rejection::UnknownRole(_) | Rejection::UnknownApiKey(_) => {
            Code::NotFound
        }
        Rejection::Exists(_) => Code::AlreadyExists,
        Rejection::BuiltInRole(_) | Rejection::RoleInUse { .. } | Rejection::LastAdmin => {
            Code::FailedPrecondition
        }
        Rejection::Superseded(_) => Code::Unauthenticated,
        Rejection::TooMany { .. } => Code::ResourceExhausted,
        Rejection::InvalidName(_) | Rejection::InvalidGrant => Code::InvalidArgument,
    }
}

const fn replication_code(rejection: &rangedb_jobs::links::Rejection) -> Code {
    use rangedb_jobs::links::Rejection;
    match rejection {
        Rejection::UnknownLink(_) | Rejection::UnknownExport(_) => Code::NotFound,
        Rejection::Superseded | Rejection::Refused(_) => Code::FailedPrecondition,
        Rejection::Invalid(_) => Code::InvalidArgument,
    }
}

pub(super) fn rejection_status(rejection: &Rejection) -> Status {
    let code = match rejection {
        Rejection::Auth(rejection) => auth_code(rejection),
        Rejection::Replication(rejection) => replication_code(rejection),
        Rejection::UnknownNode { .. }
        | Rejection::KeyspacesOverlap { .. }
        | Rejection::IndexConflict { .. }
        | Rejection::EtcdStore { .. }
        | Rejection::Backup(_)
        | Rejection::Level(_)
        | Rejection::NodeTooOld { .. }
        | Rejection::SettingNeedsLevel { .. }
        | Rejection::StoreMismatch { .. }
        | Rejection::NodeRemoved { .. }
        | Rejection::SeatsChanged
        | Rejection::Recovery { .. }
        | Rejection::NodeHoldsReplicas { .. }
        | Rejection::RangeJobInProgress { .. }
        | Rejection::ConfigVersion { .. } => Code::FailedPrecondition,
        Rejection::UnknownSetting { .. }
        | Rejection::UnknownRange { .. }
        | Rejection::UnknownKeyspace { .. }
        | Rejection::UnknownIndex { .. }
        | Rejection::UnknownHold { .. } => Code::NotFound,
        Rejection::TooManyRangeJobs | Rejection::TooManyHolds | Rejection::TooManyKeyspaces => {
            Code::ResourceExhausted
        }
        Rejection::TooManyIds
        | Rejection::TooOldToHold { .. }
        | Rejection::TooManyRanges
        | Rejection::InvalidSetting { .. }
        | Rejection::InvalidKeyspace { .. }
        | Rejection::InvalidIndex { .. }
        | Rejection::ReservedKey { .. }
        | Rejection::NotJson { .. }
        | Rejection::ValueTooLong { .. } => Code::InvalidArgument,
    };
    let mut status = Status::new(code, rejection.to_string());
    if let Rejection::NodeRemoved { .. } = rejection {
        status.metadata_mut().insert(NODE_REMOVED_METADATA, MetadataValue::from_static("true"));
    }
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_of_a_follower_always_has_the_metadata() {
        for address in ["", "127.0.0.1:8281"] {
            let status = not_leader_status(address);
            assert_eq!(status.code(), Code::FailedPrecondition);
            assert_eq!(status.metadata().get(LEADER_METADATA).unwrap(), address);
        }
    }

    #[test]
    fn a_rejection_is_not_mistaken_for_another_leader() {
        let status =
            rejection_status(&Rejection::UnknownNode { node_id: rangedb_types::NodeId(7) });
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert!(status.metadata().get(LEADER_METADATA).is_none());
    }
}
