//! The placement member of a `server`, which may come and go while the process runs.
//!
//! Invariants: a member is in `server.json` before the leader hears of it, so every member with a vote starts again
//! with its server; only a confirmed leader's answer stops a member; a member's folder is never deleted while it has a
//! seat.

use super::folder::{PLACEMENT_DIR, ServerFolder};
use super::listeners::InternalPorts;
use super::role::{Members, Membership, members_of};
use super::settings::Settings;
use crate::error::ServerError;
use crate::parts::memory_shares::MemoryShares;
use crate::parts::{failed_to_start, stop_part};
use rangedb_host::{blocking, call_interval};
use rangedb_placement::{Deployment, Server};
use rangedb_placement_client::PlacementClient;
use rangedb_proto::internal::v1::servers_client::ServersClient;
use rangedb_proto::internal::v1::{SyncSeatRequest, SyncSeatResponse};
use rangedb_service::Health;
use rangedb_service::grpc::ProcessKind;
use rangedb_service::server::{DirectCalls, SharedProcess};
use rangedb_types::{ClusterId, invariant};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const SYNC_INTERVAL: Duration = Duration::from_secs(1);
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// After a member could not start, the server accepts no seat for this long, so that another one is chosen.
const REFUSAL_PERIOD: Duration = Duration::from_secs(60);
/// A cluster that is founded with this many servers, or grows to them, is ready when its first range has as many voters …
pub const FIRST_VOTERS: usize = 3;
/// … or after this time: a server may have failed, or its disk may be too full for a replica.
pub const FIRST_VOTERS_WAIT_MAX: Duration = Duration::from_secs(20);

/// A running member and its id.
pub struct SeatedMember {
    pub id: u64,
    pub server: Server,
    /// The data folder has recorded that it has placement's state.
    has_caught_up: bool,
}

/// A server's place in placement, taken or not.
pub struct Seat {
    pub member: Option<SeatedMember>,
    pub folder: Arc<ServerFolder>,
    pub settings: Settings,
    pub ports: InternalPorts,
    pub memory: MemoryShares,
    pub direct: DirectCalls,
    /// Follows the member, and is ready without one.
    pub health: Health,
}

impl Seat {
    /// Starts a member. `peers` are given only to one that is not in the quorum's log yet: they would override the log,
    /// also after members have changed.
    pub async fn start_member(
        &mut self,
        id: u64,
        peers: &Members,
        deployment: Deployment,
        cluster_id: Option<ClusterId>,
    ) -> Result<&Server, ServerError> {
        let (common, address) = (&self.settings, self.settings.peer_address().to_owned());
        let mut peers = peers.clone();
        peers.insert(id, address.clone());
        let settings = rangedb_placement::Settings {
            id,
            data_dir: self.folder.path.join(PLACEMENT_DIR),
            listen: address.clone(),
            advertise: Some(address),
            peers: peers.iter().map(|(id, address)| format!("{id}={address}")).collect(),
            region: common.region(),
            certs_dir: common.certs_dir.clone(),
            deployment,
            memory_limit: common.placement.memory_limit.or(self.memory.placement),
            ..common.placement.clone()
        };
        let process = SharedProcess {
            ports: Some(self.ports.of(ProcessKind::Placement)?),
            usage: Some(self.memory.usage.clone()),
            direct: self.direct.clone(),
            cluster_id,
            ..SharedProcess::default()
        };
        let started = rangedb_placement::start_within(settings, process).await;
        let server = started.map_err(|error| failed_to_start("placement", &error))?;
        Ok(&self.member.insert(SeatedMember { id, server, has_caught_up: false }).server)
    }

    pub async fn stop_member(&mut self) {
        self.health.follow(None);
        if let Some(member) = self.member.take() {
            stop_part("placement", member.server).await;
        }
    }

    /// Resolves with the reason when the member must stop.
    pub async fn member_failure(&self) -> String {
        match &self.member {
            Some(member) => format!("placement stopped: {}", member.server.failed().await),
            None => std::future::pending().await,
        }
    }

    /// Starts and stops the member as placement's leader says. Resolves only if the process must end.
    /// Makes `joining` ready once the cluster has made use of this server to survive the loss of one.
    pub async fn keep(&mut self, mut stored: Membership, joining: &Health) -> String {
        let addresses = stored.members.values().cloned().collect();
        let security = self.ports.security.clone();
        let (cluster_id, direct) = (Some(stored.cluster_id), self.direct.clone());
        let placement = PlacementClient::within(addresses, cluster_id, security, direct);
        let (mut refuses_until, joins_until) =
            (Instant::now(), Instant::now() + FIRST_VOTERS_WAIT_MAX);
        let (mut ticks, mut has_changed) = (call_interval(SYNC_INTERVAL), false);
        loop {
            invariant!(
                self.member.is_none() || self.member_id() == stored.member_id,
                "a member is recorded before it is reported to the leader"
            );
            let accepts_seat = refuses_until <= Instant::now();
            let sync = async {
                if !has_changed {
                    ticks.tick().await;
                }
                self.sync(&placement, self.member_id(), accepts_seat).await
            };
            let answer = tokio::select! {
                answer = sync => answer,
                reason = self.member_failure() => match self.outlive_member(&placement).await {
                    None => return reason,
                    answer => answer,
                },
            };
            has_changed = false;
            if !joining.is_ready() {
                let has_joined = answer.as_ref().is_some_and(|it| self.has_joined(it));
                if has_joined || joins_until <= Instant::now() {
                    joining.set_ready(true);
                }
            }
            let Some(answer) = answer else { continue };
            let had = self.member_id();
            if let Err(failure) = self.follow(&answer, &mut stored, accepts_seat).await {
                tracing::warn!(
                    reason = failure.to_string(),
                    "this server cannot take a seat in placement"
                );
                refuses_until = Instant::now() + REFUSAL_PERIOD;
            }
            placement.set_members(&Vec::from_iter(stored.members.values().cloned()));
            has_changed = self.member_id() != had;
        }
    }

    /// False while placement grows, and if this server has got a vote, until the first range has grown too.
    fn has_joined(&self, answer: &SyncSeatResponse) -> bool {
        let has_vote = |id| answer.members.iter().any(|it| it.id == id && it.role != "learner");
        let voter = self.member.as_ref().filter(|member| has_vote(member.id));
        !answer.is_growing && voter.is_none_or(|it| it.server.first_range_voters() >= FIRST_VOTERS)
    }

    /// Stops the failed member. Returns the leader's answer if the member has no seat anyway, as after a recovery that
    /// has replaced it: its server then goes on.
    async fn outlive_member(&mut self, placement: &PlacementClient) -> Option<SyncSeatResponse> {
        let member_id = self.member_id();
        // First, because it may still answer as the leader of its own generation.
        self.stop_member().await;
        placement.invalidate_leader();
        let answer = self.sync(placement, member_id, false).await.filter(|it| !it.keeps_member)?;
        tracing::info!(member_id, "this server no longer has a seat in placement");
        Some(answer)
    }

    /// Writes `server.json`.
    pub async fn store(&self, membership: Membership) -> Result<(), ServerError> {
        let folder = Arc::clone(&self.folder);
        blocking(move || folder.store(&membership)).await
    }

    fn member_id(&self) -> Option<u64> {
        self.member.as_ref().map(|member| member.id)
    }

    /// `None` if no leader answers.
    async fn sync(
        &self,
        placement: &PlacementClient,
        member_id: Option<u64>,
        accepts_seat: bool,
    ) -> Option<SyncSeatResponse> {
        placement.raise_placement_generation(self.folder.placement_generation());
        let request = SyncSeatRequest {
            address: self.settings.peer_address().to_owned(),
            member_id: member_id.unwrap_or(0),
            accepts_seat,
            was_never_seated: !self.folder.has_member_data(),
        };
        let call = |channel| {
            let request = request.clone();
            async move { ServersClient::new(channel).sync_seat(request).await }
        };
        let answer = placement.call_channel(call, Instant::now() + SYNC_TIMEOUT).await.ok();
        let answer = answer.filter(|it| it.generation >= placement.placement_generation());
        if answer.is_none() {
            placement.invalidate_leader();
        }
        answer
    }

    /// Brings the member and `server.json` in line with an answer.
    async fn follow(
        &mut self,
        answer: &SyncSeatResponse,
        stored: &mut Membership,
        accepts_seat: bool,
    ) -> Result<(), ServerError> {
        let mut members = members_of(&answer.members);
        if let Some(member_id) = self.member_id().filter(|_| !answer.keeps_member) {
            tracing::info!(member_id, "this server no longer has a seat in placement");
            self.stop_member().await;
        }
        let mut is_new = false;
        if self.member.is_none() && accepts_seat {
            let folder = Arc::clone(&self.folder);
            let in_folder = blocking(move || folder.member_id()).await;
            // At the start, a deposed leader may have denied a seat that the server has.
            let own = self.settings.peer_address();
            let listed = in_folder.filter(|id| members.get(id).is_some_and(|it| it == own));
            if let Some(member_id) =
                listed.or((answer.offered_id != 0).then_some(answer.offered_id))
            {
                tracing::info!(member_id, "this server takes a seat in placement");
                if in_folder != Some(member_id) {
                    // First, so that `server.json` never names a member that the folder does not have.
                    let unseated =
                        Membership { member_id: None, members: members.clone(), ..*stored };
                    self.store(unseated.clone()).await?;
                    *stored = unseated;
                    let folder = Arc::clone(&self.folder);
                    blocking(move || folder.set_member_data_aside()).await?;
                }
                let (peers, cluster_id) = (Members::new(), Some(stored.cluster_id));
                self.start_member(member_id, &peers, Deployment::Cluster, cluster_id).await?;
                is_new = true;
            }
        }
        if let Some(SeatedMember { id, server, has_caught_up }) = &mut self.member {
            members.insert(*id, self.settings.peer_address().to_owned());
            // A member that is still catching up does not make its server unready.
            if server.is_ready() {
                self.health.follow(Some(server.health()));
                if !*has_caught_up && server.first_range_voters() > 0 {
                    let folder = Arc::clone(&self.folder);
                    *has_caught_up = blocking(move || folder.mark_member_caught_up()).await.is_ok();
                }
            }
        }
        let now =
            Membership { cluster_id: stored.cluster_id, member_id: self.member_id(), members };
        if now == *stored {
            return Ok(());
        }
        match self.store(now.clone()).await {
            Ok(()) => *stored = now,
            Err(failure) if is_new => {
                self.stop_member().await;
                return Err(failure);
            }
            // The disk may be full. The next round tries again.
            Err(failure) => {
                tracing::debug!(reason = failure.to_string(), "the members are not stored")
            }
        }
        Ok(())
    }
}
