//! The `PlacementAdmin` service: requests of administrators, forwarded by gateways.

use super::holds;
use super::indexes;
use super::levels;
use super::lookup::wait_for_range;
use super::namespace::{self, Namespace, setting_name};
use super::status::membership_status;
use super::{
    MEMBERSHIP_TIMEOUT, ResponseStream, Services, auth, convert, etcd_stores, keyspaces,
    meta_watch, node_requests, range_requests, seats, unexpected,
};
use crate::leader::LeaderState;
use crate::state::{
    Command, META_PREFIX, NodeState, RANGES, RangeJob, Rejection, Response as CommandResponse,
    SettingView, State, StoredKey, settings,
};
use rangedb_planner::Explanation;
use rangedb_proto::internal::v1::placement_admin_server::PlacementAdmin;
use rangedb_proto::internal::v1::{
    AddEtcdStoreRequest, ChangeAuthRequest, ChangeAuthResponse, ReclaimVersionRequest,
    ReclaimVersionResponse,
};
use rangedb_proto::v1 as wire;
use rangedb_types::{NodeId, PlacementId};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// Maximum number of ranges, routes or metadata entries in one page, and the default.
const PAGE_MAX: usize = 1_000;
/// Maximum number of metadata events that wait for a watcher to read them.
const EVENTS_MAX: usize = 256;

pub(super) const fn page_size(limit: u32) -> usize {
    let limit = limit as usize;
    if limit == 0 || limit > PAGE_MAX { PAGE_MAX } else { limit }
}

fn known_setting(state: &State, name: &str) -> Result<SettingView, Status> {
    state.setting(name).ok_or_else(|| {
        let known = settings::names().collect::<Vec<_>>().join(", ");
        super::rejection_status(&Rejection::UnknownSetting { name: name.to_owned(), known })
    })
}

/// Checks a key or prefix of the metadata; an empty one stands for all metadata.
fn meta_name(text: String) -> Result<String, Status> {
    if text.is_empty() {
        return Ok(META_PREFIX.to_owned());
    }
    if text.starts_with(META_PREFIX) {
        return Ok(text);
    }
    Err(Status::invalid_argument(format!("metadata keys begin with `{META_PREFIX}`")))
}

fn member_id(id: u64) -> Result<PlacementId, Status> {
    if id == 0 {
        return Err(Status::invalid_argument("the id of a placement member must be at least 1"));
    }
    Ok(PlacementId(id))
}

impl Services {
    fn members_response(&self) -> Response<wire::ListPlacementResponse> {
        Response::new(wire::ListPlacementResponse { members: self.members(), ..Default::default() })
    }

    /// Stores the jobs, unless the request is a dry run.
    async fn add_range_jobs(&self, jobs: Vec<RangeJob>, dry_run: bool) -> Result<(), Status> {
        if dry_run || jobs.is_empty() {
            return Ok(());
        }
        let range_ids: Vec<_> = jobs.iter().map(|job| job.range_id).collect();
        self.propose(Command::AddRangeJobs(jobs)).await?;
        for range_id in range_ids {
            tracing::info!(%range_id, "accepted a range job");
        }
        Ok(())
    }

    pub(super) async fn add_range_job<R>(
        &self,
        leader: &LeaderState,
        request: &R,
        check: fn(&LeaderState, &R) -> Result<range_requests::CheckedJob, Status>,
        dry_run: bool,
    ) -> Result<Response<wire::RangePlan>, Status> {
        let checked = wait_for_range(leader, || check(leader, request)).await?;
        self.add_range_jobs(checked.job.into_iter().collect(), dry_run).await?;
        Ok(Response::new(checked.plan))
    }

    async fn set_node_state(
        &self,
        leader: &LeaderState,
        checked: node_requests::CheckedState,
        dry_run: bool,
    ) -> Result<Response<wire::NodePlan>, Status> {
        let node_id = NodeId(checked.plan.node_id);
        if let Some(state) = checked.state.filter(|_| !dry_run) {
            self.propose(Command::SetNodeState { node_id, state }).await?;
            tracing::info!(%node_id, ?state, "the state of a node was set");
            if state == NodeState::Removed {
                leader.end_session(node_id);
            }
        }
        Ok(Response::new(checked.plan))
    }
}

impl PlacementAdmin for Services {
    type WatchMetaStream = ResponseStream<wire::MetaEvent>;

    async fn cluster_status(
        &self,
        _request: Request<wire::ClusterStatusRequest>,
    ) -> Result<Response<wire::ClusterStatusResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        let (operators, mut pending) = convert::operators(&leader);
        pending.extend(seats::pending(&seats::list(self, &leader)));
        let Explanation { under_replicated, misplaced, .. } = *leader.explanation.lock();
        let nodes = self.node_statuses(&leader);
        let region = self.consensus.read(State::leader_region).unwrap_or_default();
        let notes = super::leader_region::notes(&region, self.consensus.region(), &nodes);
        let (damage, (waiting, loss)) =
            (convert::damage(&leader), crate::leader::power_failures(&leader));
        Ok(Response::new(wire::ClusterStatusResponse {
            cluster_id: self.consensus.cluster_text(),
            placement: self.members(),
            nodes,
            leader_region: region,
            leader_region_notes: notes,
            backup_warnings: self.consensus.read(crate::leader::backup_warnings),
            replication_warnings: self.consensus.read(crate::leader::replication_warnings),
            ranges: self.consensus.read(State::range_count) as u64,
            operators,
            pending: pending.into_iter().map(|reason| wire::PendingWork { reason }).collect(),
            under_replicated: under_replicated as u64,
            misplaced_ranges: misplaced.ranges as u64,
            misplaced_ranges_blocked: misplaced.blocked as u64,
            damage_states: damage.iter().map(|(_, state, _)| (*state).into()).collect(),
            damage_node_ids: damage.iter().map(|(id, ..)| id.get()).collect(),
            damage: damage.into_iter().map(|(.., text)| text).collect(),
            broken_links: leader.with_state(|_, view, now| view.broken_links.lasting(now)),
            slow_disks: crate::leader::slow_disks(&leader),
            waits_after_power_failure: Some(waiting.is_some()),
            power_failures: waiting.into_iter().chain(loss).collect(),
            time_ahead_ms: self.timestamps.time_ahead_ms(),
        }))
    }

    async fn list_nodes(
        &self,
        _request: Request<wire::ListNodesRequest>,
    ) -> Result<Response<wire::ListNodesResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        Ok(Response::new(wire::ListNodesResponse { nodes: self.node_statuses(&leader) }))
    }

    async fn list_call_costs(
        &self,
        _request: Request<wire::ListCallCostsRequest>,
    ) -> Result<Response<wire::ListCallCostsResponse>, Status> {
        self.leader_state()?;
        Ok(Response::new(super::caller_reports::call_costs(&self.consensus.callers())))
    }

    async fn list_ranges(
        &self,
        request: Request<wire::ListRangesRequest>,
    ) -> Result<Response<wire::ListRangesResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        let request = request.into_inner();
        let span = convert::span(&request.start, &request.end)?;
        let limit = page_size(request.limit);
        Ok(Response::new(leader.with_state(|state, view, now| {
            let (page, next) = super::lookup::page(state, &span, limit);
            wire::ListRangesResponse {
                ranges: page.into_iter().map(|range| convert::range(view, range, now)).collect(),
                next_start: next.map(|next| next.span.start.clone().into()).unwrap_or_default(),
                more: next.is_some(),
                // The gateway adds them.
                slice_bounds: Vec::new(),
            }
        })))
    }

    async fn get_range(
        &self,
        request: Request<wire::GetRangeRequest>,
    ) -> Result<Response<wire::GetRangeResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        let find = || range_requests::get_range(&leader, request.get_ref());
        wait_for_range(&leader, find).await.map(Response::new)
    }

    async fn split_range(
        &self,
        request: Request<wire::SplitRangeRequest>,
    ) -> Result<Response<wire::RangePlan>, Status> {
        let (leader, request) = (self.confirmed_leader_state().await?, request.into_inner());
        self.add_split_job(&leader, &request).await
    }

    async fn split_at_keys(
        &self,
        request: Request<wire::SplitAtKeysRequest>,
    ) -> Result<Response<wire::SplitAtKeysResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        self.split_at(&leader, request.into_inner()).await.map(Response::new)
    }

    async fn merge_range(
        &self,
        request: Request<wire::MergeRangeRequest>,
    ) -> Result<Response<wire::RangePlan>, Status> {
        let (leader, request) = (self.confirmed_leader_state().await?, request.into_inner());
        self.add_range_job(&leader, &request, range_requests::merge, request.dry_run).await
    }

    async fn move_replica(
        &self,
        request: Request<wire::MoveReplicaRequest>,
    ) -> Result<Response<wire::RangePlan>, Status> {
        let (leader, request) = (self.confirmed_leader_state().await?, request.into_inner());
        self.add_range_job(&leader, &request, range_requests::move_replica, request.dry_run).await
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> Result<Response<wire::RangePlan>, Status> {
        let (leader, request) = (self.confirmed_leader_state().await?, request.into_inner());
        self.add_range_job(&leader, &request, range_requests::transfer_leader, request.dry_run)
            .await
    }

    async fn scatter_ranges(
        &self,
        request: Request<wire::ScatterRangesRequest>,
    ) -> Result<Response<wire::ScatterPlan>, Status> {
        let (leader, request) = (self.confirmed_leader_state().await?, request.into_inner());
        let (jobs, plan) = range_requests::scatter_ranges(&leader, &request)?;
        self.add_range_jobs(jobs, request.dry_run).await?;
        Ok(Response::new(plan))
    }

    async fn drain_node(
        &self,
        request: Request<wire::DrainNodeRequest>,
    ) -> Result<Response<wire::NodePlan>, Status> {
        let (leader, request) = (self.confirmed_leader_state().await?, request.into_inner());
        let checked = node_requests::drain(&leader, NodeId(request.node_id))?;
        self.set_node_state(&leader, checked, request.dry_run).await
    }

    async fn undrain_node(
        &self,
        request: Request<wire::UndrainNodeRequest>,
    ) -> Result<Response<wire::NodePlan>, Status> {
        let (leader, request) = (self.confirmed_leader_state().await?, request.into_inner());
        let checked = node_requests::undrain(&leader, NodeId(request.node_id))?;
        self.set_node_state(&leader, checked, request.dry_run).await
    }

    async fn remove_node(
        &self,
        request: Request<wire::RemoveNodeRequest>,
    ) -> Result<Response<wire::NodePlan>, Status> {
        let (leader, request) = (self.confirmed_leader_state().await?, request.into_inner());
        let checked = node_requests::remove(&leader, NodeId(request.node_id))?;
        self.set_node_state(&leader, checked, request.dry_run).await
    }

    async fn recover(
        &self,
        request: Request<wire::RecoverRequest>,
    ) -> Result<Response<wire::RecoveryStatus>, Status> {
        super::recovery::change(self, request.get_ref()).await.map(Response::new)
    }

    async fn get_recovery(
        &self,
        _request: Request<wire::GetRecoveryRequest>,
    ) -> Result<Response<wire::RecoveryStatus>, Status> {
        Ok(Response::new(super::recovery::status(&*self.confirmed_leader_state().await?)))
    }

    async fn get_config(
        &self,
        request: Request<wire::GetConfigRequest>,
    ) -> Result<Response<wire::ConfigEntry>, Status> {
        self.confirmed_leader_state().await?;
        let request = request.into_inner();
        let name = setting_name(&request.name);
        let view = self.consensus.read(|state| known_setting(state, name))?;
        Ok(Response::new(convert::setting(view)))
    }

    async fn set_config(
        &self,
        request: Request<wire::SetConfigRequest>,
    ) -> Result<Response<wire::ConfigEntry>, Status> {
        let leader = self.leader_state()?;
        let wire::SetConfigRequest { name, value, expected_version } = request.into_inner();
        let name = setting_name(&name).to_owned();
        let value = super::setting_value::stored_form(&name, &value);
        super::setting_value::check_safe(&leader, &name, &value)?;
        if name == settings::LEADER_REGION {
            super::leader_region::check_known(&value, &convert::nodes(&leader))?;
        }
        let command = Command::SetConfig { name, value, expected_version };
        match self.propose(command).await? {
            CommandResponse::Config(view) => {
                tracing::info!(name = view.name, value = view.value, "a setting was changed");
                Ok(Response::new(convert::setting(view)))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn list_config(
        &self,
        _request: Request<wire::ListConfigRequest>,
    ) -> Result<Response<wire::ListConfigResponse>, Status> {
        self.confirmed_leader_state().await?;
        let settings: Vec<_> = self.consensus.read(|state| state.settings().collect());
        let settings = settings.into_iter().map(convert::setting).collect();
        Ok(Response::new(wire::ListConfigResponse { settings }))
    }

    async fn hold_version(
        &self,
        request: Request<wire::HoldVersionRequest>,
    ) -> Result<Response<wire::VersionHold>, Status> {
        self.leader_state()?;
        Ok(Response::new(holds::hold(self, request.into_inner()).await?))
    }

    async fn release_version(
        &self,
        request: Request<wire::ReleaseVersionRequest>,
    ) -> Result<Response<wire::ReleaseVersionResponse>, Status> {
        self.leader_state()?;
        let hold_id = request.into_inner().hold_id;
        self.propose(Command::ReleaseHold { hold_id }).await?;
        Ok(Response::new(wire::ReleaseVersionResponse {}))
    }

    async fn list_holds(
        &self,
        _request: Request<wire::ListHoldsRequest>,
    ) -> Result<Response<wire::ListHoldsResponse>, Status> {
        self.confirmed_leader_state().await?;
        let holds = self.consensus.read(|state| {
            // An expired hold stays stored until the next one is granted.
            let now = crate::leader::recent_time(state);
            state.holds().filter(|hold| hold.expires > now).map(holds::to_wire).collect()
        });
        Ok(Response::new(wire::ListHoldsResponse { holds }))
    }

    async fn reclaim_version(
        &self,
        request: Request<ReclaimVersionRequest>,
    ) -> Result<Response<ReclaimVersionResponse>, Status> {
        self.leader_state()?;
        Ok(Response::new(holds::reclaim_version(self, request.get_ref()).await?))
    }

    async fn set_keyspace(
        &self,
        request: Request<wire::SetKeyspaceRequest>,
    ) -> Result<Response<wire::KeyspaceStatus>, Status> {
        let leader = self.leader_state()?;
        let keyspace =
            self.consensus.read(|state| keyspaces::rules(request.into_inner(), state))?;
        self.propose(Command::SetKeyspace(keyspace.clone())).await?;
        let (bytes_max, eviction) = (keyspace.bytes_max, keyspace.eviction);
        tracing::info!(bytes_max, ?eviction, "the rules of a key space were set");
        keyspaces::wait_until_in_force(&leader, &keyspace.prefix.0).await?;
        Ok(Response::new(keyspaces::current(&leader, &keyspace)))
    }

    async fn set_keyspace_tier(
        &self,
        request: Request<wire::SetKeyspaceTierRequest>,
    ) -> Result<Response<wire::KeyspaceStatus>, Status> {
        let (leader, request) = (self.leader_state()?, request.into_inner());
        let (prefix, tier) = (StoredKey(request.prefix.into()), keyspaces::tier(&request.tier)?);
        self.propose(Command::SetKeyspaceTier { prefix: prefix.clone(), tier }).await?;
        tracing::info!(?tier, "the tier of a key space was set");
        Ok(Response::new(keyspaces::current(&leader, &crate::state::Keyspace::new(prefix))))
    }

    async fn list_keyspaces(
        &self,
        _request: Request<wire::ListKeyspacesRequest>,
    ) -> Result<Response<wire::ListKeyspacesResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        Ok(Response::new(wire::ListKeyspacesResponse { keyspaces: keyspaces::list(&leader) }))
    }

    async fn remove_keyspace(
        &self,
        request: Request<wire::RemoveKeyspaceRequest>,
    ) -> Result<Response<wire::RemoveKeyspaceResponse>, Status> {
        self.leader_state()?;
        let prefix = StoredKey(request.into_inner().prefix.into());
        self.propose(Command::RemoveKeyspace { prefix }).await?;
        Ok(Response::new(wire::RemoveKeyspaceResponse {}))
    }

    async fn create_index(
        &self,
        request: Request<wire::CreateIndexRequest>,
    ) -> Result<Response<wire::IndexStatus>, Status> {
        indexes::create(self, request.into_inner()).await.map(Response::new)
    }

    async fn list_indexes(
        &self,
        _request: Request<wire::ListIndexesRequest>,
    ) -> Result<Response<wire::ListIndexesResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        Ok(Response::new(wire::ListIndexesResponse { indexes: indexes::list(&leader) }))
    }

    async fn drop_index(
        &self,
        request: Request<wire::DropIndexRequest>,
    ) -> Result<Response<wire::DropIndexResponse>, Status> {
        indexes::remove(self, request.into_inner().name).await?;
        Ok(Response::new(wire::DropIndexResponse {}))
    }

    async fn add_etcd_store(
        &self,
        request: Request<AddEtcdStoreRequest>,
    ) -> Result<Response<wire::EtcdStore>, Status> {
        etcd_stores::add(self, request.into_inner()).await.map(Response::new)
    }

    async fn list_etcd_stores(
        &self,
        _request: Request<wire::ListEtcdStoresRequest>,
    ) -> Result<Response<wire::ListEtcdStoresResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        Ok(Response::new(wire::ListEtcdStoresResponse { stores: etcd_stores::list(&leader) }))
    }

    async fn remove_etcd_store(
        &self,
        request: Request<wire::RemoveEtcdStoreRequest>,
    ) -> Result<Response<wire::RemoveEtcdStoreResponse>, Status> {
        etcd_stores::remove(self, &request.into_inner().prefix).await?;
        Ok(Response::new(wire::RemoveEtcdStoreResponse {}))
    }

    async fn get_meta(
        &self,
        request: Request<wire::GetMetaRequest>,
    ) -> Result<Response<wire::MetaEntry>, Status> {
        let leader = self.confirmed_leader_state().await?;
        let key = meta_name(request.into_inner().key)?;
        match leader.with_state(|state, view, now| Namespace { state, view, now }.get(&key)) {
            Some(entry) => Ok(Response::new(convert::meta(entry))),
            None => Err(Status::not_found(format!("there is no metadata under `{key}`"))),
        }
    }

    async fn list_meta(
        &self,
        request: Request<wire::ListMetaRequest>,
    ) -> Result<Response<wire::ListMetaResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        let request = request.into_inner();
        let prefix = meta_name(request.prefix)?;
        let limit = page_size(request.limit);
        let (revision, (entries, more)) = leader.with_state(|state, view, now| {
            let namespace = Namespace { state, view, now };
            (state.revision(), namespace.page(&prefix, &request.after, limit))
        });
        let nothing = entries.is_empty() && request.after.is_empty();
        let note = if nothing { namespace::empty_list_note(&prefix) } else { "" }.to_owned();
        let entries = entries.into_iter().map(convert::meta).collect();
        Ok(Response::new(wire::ListMetaResponse { entries, revision, more, note }))
    }

    async fn watch_meta(
        &self,
        request: Request<wire::WatchMetaRequest>,
    ) -> Result<Response<Self::WatchMetaStream>, Status> {
        let leader = self.confirmed_leader_state().await?;
        let wire::WatchMetaRequest { prefix, from_revision } = request.into_inner();
        let prefix = meta_name(prefix)?;
        if namespace::is_computed(&prefix) {
            let words =
                format!("changes of `{prefix}` cannot be watched; watch `{RANGES}` instead");
            return Err(Status::invalid_argument(words));
        }
        let from = meta_watch::first_revision(&self.consensus, from_revision)?;
        Ok(self
            .feed("watch_meta", EVENTS_MAX, leader, |feed| meta_watch::serve(feed, prefix, from)))
    }

    async fn list_placement(
        &self,
        _request: Request<wire::ListPlacementRequest>,
    ) -> Result<Response<wire::ListPlacementResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        Ok(Response::new(seats::list(self, &leader)))
    }

    async fn grow_placement(
        &self,
        request: Request<wire::GrowPlacementRequest>,
    ) -> Result<Response<wire::ServerPlan>, Status> {
        seats::repeat_if_overtaken(|| self.begin_growth(request.get_ref())).await.map(Response::new)
    }

    async fn remove_server(
        &self,
        request: Request<wire::RemoveServerRequest>,
    ) -> Result<Response<wire::ServerPlan>, Status> {
        seats::repeat_if_overtaken(|| self.begin_removal(request.get_ref()))
            .await
            .map(Response::new)
    }

    async fn add_placement(
        &self,
        request: Request<wire::AddPlacementRequest>,
    ) -> Result<Response<wire::ListPlacementResponse>, Status> {
        self.leader_state()?;
        let wire::AddPlacementRequest { id, address } = request.into_inner();
        let (id, deadline) = (member_id(id)?, Instant::now() + MEMBERSHIP_TIMEOUT);
        let added = self.consensus.add_member(id, address, deadline).await;
        added.map_err(|error| membership_status(&self.consensus, &error))?;
        Ok(self.members_response())
    }

    async fn remove_placement(
        &self,
        request: Request<wire::RemovePlacementRequest>,
    ) -> Result<Response<wire::ListPlacementResponse>, Status> {
        self.leader_state()?;
        let id = member_id(request.into_inner().id)?;
        let deadline = Instant::now() + MEMBERSHIP_TIMEOUT;
        let removed = self.consensus.remove_member(id, deadline).await;
        removed.map_err(|error| membership_status(&self.consensus, &error))?;
        Ok(self.members_response())
    }

    async fn get_upgrade(
        &self,
        _request: Request<wire::GetUpgradeRequest>,
    ) -> Result<Response<wire::UpgradeStatus>, Status> {
        let leader = self.confirmed_leader_state().await?;
        Ok(Response::new(leader.upgrade().await.into()))
    }

    async fn finalise_upgrade(
        &self,
        _request: Request<wire::FinaliseUpgradeRequest>,
    ) -> Result<Response<wire::UpgradeStatus>, Status> {
        let leader = self.confirmed_leader_state().await?;
        Ok(Response::new(levels::finalise(self, &leader).await?))
    }

    async fn change_auth(
        &self,
        request: Request<ChangeAuthRequest>,
    ) -> Result<Response<ChangeAuthResponse>, Status> {
        let change = auth::parse_change(request.get_ref())?;
        match self.propose(Command::ChangeAuth(change)).await? {
            CommandResponse::Done { revision } => {
                Ok(Response::new(ChangeAuthResponse { revision }))
            }
            other => Err(unexpected(&other)),
        }
    }
}
