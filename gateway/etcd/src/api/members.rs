//! The gateways of a store as the members of an etcd cluster: MemberList, Status and Alarm.
//!
//! Their ids are hashes, so that all gateways agree on them, also after a restart. Gateways
//! that advertise the same URL are one member.

use super::Port;
use crate::wire::alarm_request::AlarmAction;
use crate::wire::{AlarmRequest, AlarmResponse, Member, MemberListResponse, StatusResponse};
use crate::{Call, Error, Store};
use bytes::Bytes;
use rangedb_placement_client::PlacementClient;
use rangedb_proto::v1::{EtcdGateway, EtcdStore};
use ring::digest::{SHA256, digest};
use std::sync::{Arc, Once};
use tonic::Code;

/// This gateway as a member.
pub struct Members {
    placement: Arc<PlacementClient>,
    prefix: Bytes,
    own: EtcdGateway,
    ids_set: Once,
}

impl Members {
    pub const fn new(placement: Arc<PlacementClient>, prefix: Bytes, own: EtcdGateway) -> Self {
        Self { placement, prefix, own, ids_set: Once::new() }
    }

    /// Gives the store the ids for its headers. No call succeeds before the cluster is known.
    pub(super) fn set_ids(&self, store: &Store) {
        if !self.ids_set.is_completed()
            && let Some(cluster) = self.placement.cluster_id()
        {
            let cluster_id = hash(&cluster.0.to_be_bytes(), &self.prefix);
            self.ids_set.call_once(|| store.set_ids(cluster_id, member(&self.own).id));
        }
    }

    /// By id. Placement's list is empty for a moment after its election, so the own gateway is added.
    fn list(&self, store: Option<&EtcdStore>) -> Vec<Member> {
        let gateways = store.map_or(&[][..], |store| &store.gateways[..]);
        let mut members: Vec<Member> = gateways.iter().map(member).collect();
        members.push(member(&self.own));
        members.sort_by_key(|member| member.id);
        members.dedup_by_key(|member| member.id);
        members
    }
}

fn member(gateway: &EtcdGateway) -> Member {
    Member {
        id: hash(b"member", gateway.url.as_bytes()),
        name: gateway.address.clone(),
        // Gateways have no peers, but clients expect a URL.
        peer_ur_ls: vec![gateway.url.clone()],
        client_ur_ls: vec![gateway.url.clone()],
        is_learner: false,
    }
}

fn hash(first: &[u8], second: &[u8]) -> u64 {
    let sum = digest(&SHA256, &[first, second].join(&0_u8));
    u64::from_be_bytes(*sum.as_ref().first_chunk().expect("a digest has 32 bytes"))
}

/// Never 0, as in etcd: tools divide by it.
pub(super) fn db_size(store: &EtcdStore) -> i64 {
    i64::try_from(store.size_bytes.max(1)).unwrap_or(i64::MAX)
}

impl Port {
    pub(super) fn reported_store(&self) -> Result<Option<Arc<EtcdStore>>, Error> {
        self.parts.dispatcher.cluster.closed.store(&self.members.prefix).map_err(Error::from)
    }

    pub(super) fn member_list(&self) -> Result<MemberListResponse, Error> {
        let members = self.members.list(self.reported_store()?.as_deref());
        Ok(MemberListResponse { header: Some(self.store.header(0)), members })
    }

    pub(super) async fn status(&self, call: &Call) -> Result<StatusResponse, Error> {
        let header = self.store.header(self.store.present_revision(call).await?);
        let store = self.reported_store()?.ok_or(Error::NoStore)?;
        let size = db_size(&store);
        Ok(StatusResponse {
            header: Some(header),
            version: self.settings.version.clone(),
            db_size: size,
            db_size_in_use: size,
            leader: self.members.list(Some(&store))[0].id,
            raft_index: header.revision.unsigned_abs(),
            raft_applied_index: header.revision.unsigned_abs(),
            raft_term: header.raft_term,
            errors: Vec::new(),
            is_learner: false,
        })
    }

    pub(super) fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse, Error> {
        if request.action() == AlarmAction::Activate {
            let advice = "a store has no alarms; `rangedb-cli admin doctor` reports problems";
            return Err(Error::other(Code::Unimplemented, advice));
        }
        Ok(AlarmResponse { header: Some(self.store.header(0)), alarms: Vec::new() })
    }
}
