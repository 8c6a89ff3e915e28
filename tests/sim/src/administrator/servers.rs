//! The procedures of `docs/operate/separate-services.md` for nodes, members and upgrades. Each step is repeated until
//! it succeeds.

use crate::cluster::{Claim, Cluster, Role, Server, admin};
use crate::context::RunContext;
use crate::journal::{self, announce};
use crate::plan::NEWEST_LEVEL;
use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_client::proto::{
    AddPlacementRequest, DrainNodeRequest, FinaliseUpgradeRequest, RemoveNodeRequest,
    RemovePlacementRequest, SetConfigRequest, UndrainNodeRequest,
};
use rangedb_sim_world::random;
use rangedb_types::SupportedLevels;
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const NODES_MIN: usize = 3;

pub struct Administrator {
    context: &'static RunContext,
    cluster: &'static Cluster,
    client: Client,
}

impl Administrator {
    pub fn new(context: &'static RunContext, cluster: &'static Cluster) -> Self {
        Self { context, cluster, client: cluster.client() }
    }

    /// Keeps the number of nodes within one of that at the start.
    pub(super) async fn change_servers(&self) -> Result<()> {
        let nodes_at_start = self.cluster.servers_of(Role::Node).len();
        loop {
            self.pause(self.context.plan.share_of_fault_time(10..=120)).await;
            let _membership = self.cluster.membership.lock().await;
            if self.context.faults_end.is_cancelled() {
                return Ok(());
            }
            let [members, nodes] =
                [Role::Member, Role::Node].map(|role| self.cluster.servers_of(role));
            let (member, node) = (random::pick(&members), random::pick(&nodes));
            let may_shrink =
                nodes.len() > NODES_MIN.max(self.cluster.replicas) && nodes.len() >= nodes_at_start;
            match random::below(8) {
                // The simulation lacks the seats by which whole servers are replaced.
                0 | 1 if member.role == Role::Whole => {}
                0 | 1 => self.replace_member(member).await?,
                2 if may_shrink => self.drain_briefly(node).await?,
                3 if nodes.len() <= nodes_at_start => self.add_node().await?,
                _ if may_shrink && node.role == Role::Whole => self.drain_briefly(node).await?,
                _ if may_shrink => self.drain_and_remove(node).await?,
                _ => self.add_node().await?,
            }
        }
    }

    pub(super) async fn upgrade(&self) -> Result<()> {
        if self.context.plan.first_level == NEWEST_LEVEL {
            return Ok(());
        }
        self.pause(self.context.plan.share_of_fault_time(5..=40)).await;
        announce(format_args!(
            "administrator: install the new release in cluster {}",
            self.cluster.name
        ));
        self.cluster.installation.release.set(SupportedLevels::THIS_RELEASE);
        self.restart_outdated().await;
        let finalise = async || {
            let status =
                self.client.admin().finalise_upgrade(FinaliseUpgradeRequest {}).await?.into_inner();
            ensure!(status.active_level == u32::from(NEWEST_LEVEL), "{:?}", status.blockers);
            Ok(())
        };
        self.step("upgrade to level", NEWEST_LEVEL, finalise).await?;
        let Some(bytes) = self.context.plan.limits.range_piece_size else { return Ok(()) };
        let set = async || {
            let (name, value) = ("range_piece_size".to_owned(), format!("{bytes}B"));
            let request = SetConfigRequest { name, value, expected_version: 0 };
            Ok(self.client.admin().set_config(request).await.map(drop)?)
        };
        self.context.eventually("set the size of pieces", set).await
    }

    /// Replaces a stopped node or member, which had this id and has lost its folder.
    pub async fn replace_lost(&self, server: Claim, id: u64) -> Result<()> {
        if server.role == Role::Member {
            let member = Rc::clone(&server);
            self.cluster.retire(server);
            return self.replace_member(&member).await;
        }
        if random::one_in(2) {
            // It joins as a new node, which is refused while the old one counts as connected from its address.
            let is_gone = async || self.check_state(id, &["suspect", "down"]).await;
            self.step("replace the disk of node", id, is_gone).await?;
            server.start();
            drop(server);
        } else {
            self.cluster.retire(server);
            self.add_node().await?;
        }
        if random::one_in(2) {
            self.drain(id).await?;
        }
        self.remove_node(id).await
    }

    async fn add_node(&self) -> Result<()> {
        let node = self.cluster.add(Role::Node);
        node.start();
        self.step("add node", &node, async || admin::node_id(&self.client, &node).await.map(drop))
            .await
    }

    async fn node_id(&self, node: &Server) -> Result<u64> {
        self.context
            .eventually("find a node", async || admin::node_id(&self.client, node).await)
            .await
    }

    async fn check_state(&self, node_id: u64, wanted: &[&str]) -> Result<()> {
        let nodes = admin::nodes(&self.client).await?;
        let node = nodes.iter().find(|it| it.node_id == node_id).context("it is not listed")?;
        ensure!(wanted.contains(&node.state.as_str()), "{node:?}");
        Ok(())
    }

    async fn drain(&self, node_id: u64) -> Result<()> {
        let request = DrainNodeRequest { node_id, dry_run: false };
        self.step("drain node", node_id, async || {
            Ok(self.client.admin().drain_node(request).await.map(drop)?)
        })
        .await
    }

    async fn drain_briefly(&self, node: &Server) -> Result<()> {
        self.drain(self.node_id(node).await?).await?;
        self.pause(random::millis(0..=2000)).await;
        self.cancel_drains().await
    }

    /// Also those of requests that timed out, and took effect later.
    pub(super) async fn cancel_drains(&self) -> Result<()> {
        let undrain = async || {
            for node in admin::nodes(&self.client).await? {
                let request = UndrainNodeRequest { node_id: node.node_id, dry_run: false };
                self.client.admin().undrain_node(request).await?;
            }
            Ok(())
        };
        self.step("undrain", "all nodes", undrain).await
    }

    async fn drain_and_remove(&self, node: &Rc<Server>) -> Result<()> {
        let node_id = self.node_id(node).await?;
        self.cancel_drains().await?;
        let drain = async || {
            self.client.admin().drain_node(DrainNodeRequest { node_id, dry_run: false }).await?;
            self.check_state(node_id, &["drained"]).await
        };
        self.step("empty node", format!("{node_id} on {node}"), drain).await?;
        self.retire(node).await;
        self.remove_node(node_id).await
    }

    async fn remove_node(&self, node_id: u64) -> Result<()> {
        let remove = async || {
            if admin::nodes(&self.client).await?.iter().any(|node| node.node_id == node_id) {
                self.client
                    .admin()
                    .remove_node(RemoveNodeRequest { node_id, dry_run: false })
                    .await?;
            }
            Ok(())
        };
        self.step("remove node", node_id, remove).await
    }

    async fn replace_member(&self, old: &Rc<Server>) -> Result<()> {
        let new = self.cluster.add(Role::Member);
        new.start();
        let request = AddPlacementRequest { id: new.number, address: new.address() };
        let add =
            async || Ok(self.client.admin().add_placement(request.clone()).await.map(drop)?);
        self.step("add member", new.number, add).await?;
        let (listed, id) = (&self.cluster.installation.members, old.number);
        listed.borrow_mut().insert(new.number, new.address());
        listed.borrow_mut().remove(&id);
        self.restart_outdated().await;
        let remove = async || {
            if admin::members(&self.client).await?.iter().any(|member| member.id == id) {
                self.client.admin().remove_placement(RemovePlacementRequest { id }).await?;
            }
            Ok(())
        };
        self.step("remove member", id, remove).await?;
        self.retire(old).await;
        Ok(())
    }

    /// Does not wait until the cluster can do without the next one, which it rarely can amid faults.
    async fn restart_outdated(&self) {
        for server in self.cluster.servers() {
            if server.is_outdated()
                && let Some(server) = server.claim().await
            {
                announce(format_args!("administrator: restart {}", *server));
                server.stop().await;
                server.start();
                drop(server);
                self.pause(random::millis(100..=800)).await;
            }
        }
    }

    async fn retire(&self, server: &Rc<Server>) {
        if let Some(server) = server.claim().await {
            server.stop().await;
            self.cluster.retire(server);
        }
    }

    async fn step(
        &self,
        action: &str,
        object: impl Display,
        attempt: impl AsyncFnMut() -> Result<()>,
    ) -> Result<()> {
        let step = format!("{action} {object} in cluster {}", self.cluster.name);
        announce(format_args!("administrator: {step}"));
        self.context.eventually(&step, attempt).await?;
        announce(format_args!("administrator: done: {step}"));
        journal::reached(&format!("administrator: {action}"));
        Ok(())
    }

    async fn pause(&self, time: Duration) {
        self.context.faults_end.run_until_cancelled(sleep(time)).await;
    }
}
