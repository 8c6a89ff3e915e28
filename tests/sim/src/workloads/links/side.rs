//! One of the two clusters, and the commands of its operator. They are repeated until they succeed.

use crate::cluster::Cluster;
use crate::context::RunContext;
use crate::workloads::answers::require_progress;
use crate::workloads::chain::{Moment, Position, State, answer, call, outcome, scan, state_of};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::replication_client::ReplicationClient;
use rangedb_client::proto::replication_link::State as LinkState;
use rangedb_client::proto::{
    AllowReplicationRequest, CreateLinkRequest, GetReplicationStatusRequest, PauseLinkRequest,
    RemoveReplicationRequest, ReplicationLink, ReplicationStatus, ResumeLinkRequest,
    ResyncLinkRequest, VerifyLinkRequest,
};
use rangedb_client::{Client, FailoverChannel, RangeQuery, TransactionOptions};
use rangedb_sim_world::random;
use std::cell::Cell;
use std::time::Duration;

pub const PREFIX: &str = "links/";
/// Of the link and of its export.
pub const NAME: &str = "link";

pub struct Side {
    pub context: &'static RunContext,
    pub cluster: &'static Cluster,
    pub client: Client,
    /// Writes that begin after this time must be refused.
    pub read_only_since: Cell<Option<Duration>>,
    /// The newest state that the cluster has shown, or that its link has reported.
    pub reached: Cell<Position>,
}

impl Side {
    pub fn new(context: &'static RunContext, cluster: &'static Cluster) -> Self {
        let (read_only_since, reached) = Default::default();
        Self { context, cluster, client: cluster.client(), read_only_since, reached }
    }

    pub fn rpc(&self) -> ReplicationClient<FailoverChannel> {
        ReplicationClient::new(self.client.channel())
    }

    pub const fn moment(&self, version: u64) -> Moment {
        Moment::new(self.cluster.name, version)
    }

    pub fn advance(&self, position: Position) {
        self.reached.update(|reached| reached.max(position));
    }

    pub async fn keys(&self) -> Result<State> {
        let read = async || Ok(scan(&self.client, RangeQuery::prefix(PREFIX)).await?);
        Ok(state_of(PREFIX, &self.context.eventually("the keys are read", read).await?))
    }

    async fn status(&self) -> Result<ReplicationStatus> {
        call(self.rpc().get_replication_status(GetReplicationStatusRequest {})).await
    }

    /// One of the calls that are possible in every state of the link. A standby answers that it is read-only.
    pub async fn call_once(&self) -> Result<()> {
        match random::below(3) {
            0 => require_progress(self.status().await),
            1 => answer(scan(&self.client, RangeQuery::prefix(PREFIX)).await).map(drop),
            _ => outcome(self.client.put(format!("{PREFIX}calm"), "value").await).map(drop),
        }
    }

    pub async fn link(&self) -> Result<ReplicationLink> {
        let find = async || self.status().await?.links.pop().context("there is no link");
        self.context.eventually("the link is listed", find).await
    }

    pub async fn allow(&self) -> Result<()> {
        let request = AllowReplicationRequest {
            name: NAME.into(),
            prefix: PREFIX.into(),
            ..Default::default()
        };
        let allow = async || call(self.rpc().allow_replication(request.clone())).await;
        self.context.eventually("the export is created", allow).await.map(drop)
    }

    pub async fn follow(&self, source: &Self, options: CreateLinkRequest) -> Result<()> {
        let request = CreateLinkRequest {
            name: NAME.into(),
            endpoints: source.cluster.endpoints(),
            ..options
        };
        let create = async || call(self.rpc().create_link(request.clone())).await;
        self.context.eventually("the link is created", create).await.map(drop)
    }

    pub async fn pause(&self) -> Result<ReplicationLink> {
        let pause =
            async || call(self.rpc().pause_link(PauseLinkRequest { name: NAME.into() })).await;
        self.context.eventually("the link pauses", pause).await
    }

    pub async fn resume(&self) -> Result<ReplicationLink> {
        let resume =
            async || call(self.rpc().resume_link(ResumeLinkRequest { name: NAME.into() })).await;
        self.context.eventually("the link resumes", resume).await
    }

    /// The link, which is resumed if an unanswered attempt to pause it has arrived late.
    pub async fn running_link(&self) -> Result<ReplicationLink> {
        let link = self.link().await?;
        if link.state() == LinkState::Paused { self.resume().await } else { Ok(link) }
    }

    pub async fn resync(&self) -> Result<()> {
        let resync =
            async || call(self.rpc().resync_link(ResyncLinkRequest { name: NAME.into() })).await;
        self.context.eventually("a resync begins", resync).await.map(drop)
    }

    /// Waits until the link has passed the present of its source, and returns its position.
    pub async fn catch_up(&self, source: &Self) -> Result<Moment> {
        let begin = async || Ok(source.client.begin(TransactionOptions::default()).await?.id());
        let present = self.context.eventually("the source issues a version", begin).await?;
        let settled = self.context.eventually("the link catches up", async || {
            let link = self.running_link().await?;
            let has_passed =
                link.state() == LinkState::Following && link.source_version >= present.0;
            ensure!(has_passed || link.state() == LinkState::NeedsResync, "{link:?}");
            Ok(link)
        });
        let link = settled.await?;
        ensure!(link.state() == LinkState::Following, "the link has stopped: {}", link.error);
        Ok(source.moment(link.source_version))
    }

    /// Returns the keys of both clusters. Writes with unknown outcomes may still change them for a while.
    pub async fn await_equal(&self, source: &Self) -> Result<State> {
        self.catch_up(source).await?;
        let compare = async || {
            let (own, other) = (self.keys().await?, source.keys().await?);
            let differs = own.keys().chain(other.keys()).find(|it| own.get(*it) != other.get(*it));
            ensure!(differs.is_none(), "they differ in {differs:?}");
            Ok(own)
        };
        self.context.eventually("both clusters have the same keys", compare).await
    }

    /// False if there is a note: then the present keys of both clusters were compared, which differ by the lag.
    pub async fn verify(&self) -> Result<bool> {
        let request = VerifyLinkRequest { name: NAME.into(), ..VerifyLinkRequest::default() };
        let verify = async || call(self.rpc().verify_link(request.clone())).await;
        let found = self.context.eventually("the link is verified", verify).await?;
        if found.note.is_empty() && !found.differences.is_empty() {
            crate::journal::fail(
                "links",
                &[PREFIX.as_bytes()],
                format_args!("verify finds {found:?}"),
            );
        }
        Ok(found.note.is_empty())
    }

    pub async fn remove_link(&self) -> Result<()> {
        self.remove(true, false).await
    }

    pub async fn remove_export(&self) -> Result<()> {
        self.remove(false, true).await
    }

    async fn remove(&self, link: bool, export: bool) -> Result<()> {
        let remove = async || {
            let status = self.status().await?;
            if (link && !status.links.is_empty()) || (export && !status.exports.is_empty()) {
                let request = RemoveReplicationRequest { name: NAME.into(), link, export };
                call(self.rpc().remove_replication(request)).await?;
            }
            Ok(())
        };
        self.context.eventually("replication is removed", remove).await
    }
}
