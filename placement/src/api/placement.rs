//! The `Placement` service for storage nodes and gateways.

use super::feed::{Feed, next_change};
use super::{ResponseStream, Services, node, timestamps};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::placement_server::Placement;
use rangedb_proto::v1::PlacementMember;
use rangedb_service::grpc::{ConnectionInfo, PeerIdentity, ProcessKind, ProcessKinds};
use tonic::{Request, Response, Status, Streaming};

/// Maximum number of commands that wait for a node to read them.
const COMMANDS_MAX: usize = 1_024;
/// Maximum number of responses that wait for a caller to read them. While there are more, the stream's requests are not
/// read.
const RESPONSES_MAX: usize = 64;

impl Services {
    /// The quorum's members, ordered by id.
    pub(super) fn members(&self) -> Vec<PlacementMember> {
        self.consensus
            .members()
            .into_iter()
            .map(|member| PlacementMember {
                id: member.id.get(),
                address: member.address,
                role: member.role.to_string(),
                last_contact_ms: member
                    .last_contact
                    .map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
                lag_entries: member.lag_entries,
            })
            .collect()
    }

    /// The members of the quorum. Before it is formed, those that will form it: a process that joins learns its id here.
    fn present_or_first_members(&self) -> Vec<PlacementMember> {
        let members = self.members();
        if !members.is_empty() {
            return members;
        }
        let first = self.consensus.configured_members().iter();
        first
            .map(|(id, address)| PlacementMember {
                id: id.get(),
                address: address.clone(),
                ..PlacementMember::default()
            })
            .collect()
    }

    /// Counts the check of a node or gateway. The leader returns the nodes with leaders that the caller is missing.
    fn record_check(&self, caller: wire::CallerReport) -> Vec<u64> {
        let leader = self.leader.borrow().clone().filter(|_| !caller.unreached_node_ids.is_empty());
        let unreached = leader.map(|leader| {
            let all = self.consensus.callers();
            leader.with_state(|_, view, now| view.unreached_leaders(&caller, &all, now))
        });
        self.consensus.record_caller(caller);
        unreached.unwrap_or_default()
    }

    /// The leader's address; empty if it is unknown, or this member leads and does not serve yet.
    fn leader_address(&self) -> String {
        let leadership = self.consensus.leadership().borrow().clone();
        let serves = if leadership.is_leader {
            self.leader.borrow().is_some()
        } else {
            self.consensus.has_live_leader()
        };
        leadership.leader_address.filter(|_| serves).unwrap_or_default()
    }
}

impl Placement for Services {
    type NodeSessionStream = ResponseStream<wire::NodeCommand>;
    type TimestampsStream = ResponseStream<wire::TimestampBatch>;
    type WatchNodesStream = ResponseStream<wire::NodeAddresses>;
    type WatchRangesStream = ResponseStream<wire::RangeChanges>;
    type SyncLevelsStream = ResponseStream<wire::ClusterLevels>;
    type WatchAuthStream = ResponseStream<wire::AuthRecords>;

    async fn hello(
        &self,
        request: Request<wire::HelloRequest>,
    ) -> Result<Response<wire::HelloResponse>, Status> {
        let cluster_id = self.consensus.cluster_text();
        // The certificate of a storage node must not be enough to stop a member.
        let peer = request.extensions().get::<ConnectionInfo>().and_then(|it| it.peer.as_ref());
        let gateways = ProcessKinds::of(ProcessKind::Gateway);
        let is_node =
            matches!(peer, Some(PeerIdentity::Process(kinds)) if !kinds.intersects(gateways));
        let known = if is_node { 0 } else { request.get_ref().generation };
        let caller = request.into_inner().caller;
        Ok(Response::new(wire::HelloResponse {
            unreached_leader_node_ids: caller.map(|it| self.record_check(it)).unwrap_or_default(),
            generation: self.consensus.check_generation(known),
            cluster_id,
            member_id: self.consensus.id().get(),
            leader_address: self.leader_address(),
            members: self.present_or_first_members(),
        }))
    }

    async fn node_session(
        &self,
        request: Request<Streaming<wire::NodeReport>>,
    ) -> Result<Response<Self::NodeSessionStream>, Status> {
        let leader = self.leader_state()?;
        self.consensus.folder_check().check_sender(request.metadata())?;
        let services = self.clone();
        let outdated_ms = rangedb_folder_check::outdated_since_ms(request.metadata());
        let reports = request.into_inner();
        Ok(self.stream("node", COMMANDS_MAX, |outgoing| async move {
            node::serve(&services, &leader, outdated_ms, reports, &outgoing).await
        }))
    }

    async fn timestamps(
        &self,
        request: Request<Streaming<wire::TimestampRequest>>,
    ) -> Result<Response<Self::TimestampsStream>, Status> {
        let leader = self.leader_state()?;
        Ok(Response::new(timestamps::responses(self.clone(), &leader, request.into_inner())))
    }

    async fn lookup_ranges(
        &self,
        request: Request<wire::LookupRangesRequest>,
    ) -> Result<Response<wire::LookupRangesResponse>, Status> {
        let leader = self.leader_state()?;
        let routes = super::lookup::routes(&leader, &request.into_inner())?;
        Ok(Response::new(wire::LookupRangesResponse { routes }))
    }

    async fn token_key(
        &self,
        _request: Request<wire::TokenKeyRequest>,
    ) -> Result<Response<wire::TokenKeyResponse>, Status> {
        self.leader_state()?;
        let key = self.consensus.read(|state| state.token_key().cloned());
        let key = key.ok_or_else(|| Status::unavailable("the cluster is being formed"))?;
        let bytes =
            hex::decode(key).map_err(|_| Status::data_loss("the tokens' secret cannot be read"))?;
        Ok(Response::new(wire::TokenKeyResponse { key: bytes.into() }))
    }

    async fn sync_levels(
        &self,
        request: Request<Streaming<wire::GatewayLevels>>,
    ) -> Result<Response<Self::SyncLevelsStream>, Status> {
        let leader = self.leader_state()?;
        let serve = |feed| super::levels::serve(feed, request.into_inner());
        Ok(self.feed("levels", RESPONSES_MAX, leader, serve))
    }

    async fn safe_point(
        &self,
        _request: Request<wire::SafePointRequest>,
    ) -> Result<Response<wire::SafePointResponse>, Status> {
        self.leader_state()?;
        Ok(Response::new(super::holds::safe_point(self).await?))
    }

    async fn watch_nodes(
        &self,
        _request: Request<wire::WatchNodesRequest>,
    ) -> Result<Response<Self::WatchNodesStream>, Status> {
        let leader = self.leader_state()?;
        Ok(self.feed("watch_nodes", 1, leader, send_addresses))
    }

    async fn watch_ranges(
        &self,
        request: Request<wire::WatchRangesRequest>,
    ) -> Result<Response<Self::WatchRangesStream>, Status> {
        let leader = self.leader_state()?;
        let watch = super::range_watch::RangeWatch::new(&leader, request.get_ref())?;
        Ok(self.feed("watch_ranges", 1, leader, |feed| watch.serve(feed)))
    }

    async fn watch_auth(
        &self,
        _request: Request<wire::WatchAuthRequest>,
    ) -> Result<Response<Self::WatchAuthStream>, Status> {
        let leader = self.leader_state()?;
        Ok(self.feed("watch_auth", 1, leader, super::auth_watch::serve))
    }
}

async fn send_addresses(feed: Feed<wire::NodeAddresses>) -> Result<(), Status> {
    let mut changes = feed.leader.addresses.subscribe();
    loop {
        let addresses = changes.borrow_and_update().clone();
        feed.send(addresses).await?;
        next_change(&mut changes, None).await;
    }
}
