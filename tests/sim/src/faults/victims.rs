//! Chooses the victims of a fault, preferring leaders, and reports its beginning and end.

use super::points::POINTS;
use crate::cluster::{Claim, Cluster, Role, Server, admin};
use crate::context::RunContext;
use crate::journal::{self, announce};
use crate::plan::FaultKind;
use crate::triggers;
use anyhow::Result;
use futures::future::try_join3;
use rangedb_client::Client;
use rangedb_client::proto::{NodeStatus, PlacementMember, RangeStatus};
use rangedb_sim_world::{Machine, random};
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const OPERATION_WAIT_MAX: Duration = Duration::from_millis(500);
const STEP_WAIT_MAX: Duration = Duration::from_millis(600);
/// Beyond the round trips to placement's leader, and from there to its followers.
const SURVEY_LIMIT: Duration = Duration::from_millis(300);

/// What servers log while a range changes.
const STEPS: [&str; 11] = [
    r#"kind="split""#,
    r#"kind="merge""#,
    r#"kind="change_voters""#,
    r#"kind="leave_joint""#,
    r#"kind="transfer_leader""#,
    "the range was split",
    "the ranges were merged",
    "sending a snapshot",
    "a bulk load begins",
    "installed a snapshot",
    "became leader",
];

/// What placement has last reported about the leaders.
pub struct Survey {
    cluster: &'static Cluster,
    client: Client,
    members: Vec<PlacementMember>,
    nodes: Vec<NodeStatus>,
    ranges: Vec<RangeStatus>,
}

/// One fault.
pub struct Fault {
    pub context: &'static RunContext,
    pub cluster: &'static Cluster,
    pub kind: FaultKind,
    /// The addresses of placement's leader, and of the node that is busy with the latest operation or step.
    preferred: Vec<String>,
}

impl Survey {
    pub fn new(cluster: &'static Cluster) -> Self {
        let (members, nodes, ranges) = Default::default();
        Self { cluster, client: cluster.client(), members, nodes, ranges }
    }

    pub async fn refresh(&mut self, round_trip: Duration) -> Result<()> {
        let client = &self.client;
        let lists = try_join3(admin::members(client), admin::nodes(client), admin::ranges(client));
        (self.members, self.nodes, self.ranges) =
            timeout(SURVEY_LIMIT + 2 * round_trip, lists).await??;
        Ok(())
    }

    /// Returns at the moment at which the fault should begin.
    pub async fn aim(&self, context: &'static RunContext, kind: FaultKind) -> Fault {
        let busy = if random::one_in(3) {
            let machine = wait_for_step().await;
            let mut servers = self.cluster.servers().into_iter();
            servers.find(|server| Some(server.machine) == machine).map(|server| server.address())
        } else {
            wait_for_operation().await.and_then(|key| self.leader_of(&key))
        };
        let leaders = self.members.iter().filter(|member| member.role == "leader");
        let preferred = leaders.map(|member| member.address.clone()).chain(busy).collect();
        Fault { context, cluster: self.cluster, kind, preferred }
    }

    fn leader_of(&self, key: &[u8]) -> Option<String> {
        let range = self.ranges.iter().rfind(|range| &range.start[..] <= key)?;
        let node = self.nodes.iter().find(|node| node.node_id == range.leader_node_id)?;
        Some(node.address.clone())
    }
}

impl Fault {
    pub fn victim_of(&self, role: Role) -> Rc<Server> {
        let servers = self.cluster.servers_of(role);
        let leader = servers.iter().find(|server| self.preferred.contains(&server.address()));
        Rc::clone(leader.filter(|_| !random::one_in(4)).unwrap_or_else(|| random::pick(&servers)))
    }

    /// A node or a member.
    pub fn victim_with_folder(&self) -> Rc<Server> {
        self.victim_of(if random::one_in(4) { Role::Member } else { Role::Node })
    }

    pub fn victim(&self) -> Rc<Server> {
        if random::one_in(4) { self.victim_of(Role::Gateway) } else { self.victim_with_folder() }
    }

    /// Mostly one server; else several, all nodes, or all servers. Leaves out those that are claimed already.
    pub fn claim_victims(&self) -> Vec<Claim> {
        let servers = match random::below(if self.kind == FaultKind::PowerCut { 8 } else { 24 }) {
            0 => self.cluster.servers(),
            1 => self.cluster.servers_of(Role::Node),
            2 | 3 => vec![self.victim(), self.victim(), self.victim()],
            _ => vec![self.victim()],
        };
        servers.iter().filter_map(Server::try_claim).collect()
    }

    pub fn machines_of(&self, role: Role) -> Vec<Machine> {
        self.cluster.servers_of(role).iter().map(|server| server.machine).collect()
    }

    /// Counts a fault that lasts while `effect` runs.
    pub async fn during(&self, victims: impl Display, effect: impl Future<Output = ()>) {
        let name: &str = self.kind.into();
        journal::count(journal::FAULTS, 1);
        journal::reached(&format!("fault: {name}"));
        announce(format_args!("{name}: {victims}"));
        effect.await;
        announce(format_args!("end of {name}: {victims}"));
    }

    /// Sleeps, at most until the faults end.
    pub async fn wait(&self, time: Duration) {
        self.context.faults_end.run_until_cancelled(sleep(time)).await;
    }

    /// Waits for less than an election timeout, for more than a lease, or until nodes count as dead and merges are aborted.
    pub async fn outage(&self) {
        let millis = match random::below(10) {
            0..5 => 5..=600,
            5..9 => 1000..=3000,
            _ => 4000..=14_000,
        };
        self.wait(random::millis(millis)).await;
    }
}

/// Returns in a burst of operations, with one of its keys.
pub async fn wait_for_operation() -> Option<Vec<u8>> {
    let key = timeout(OPERATION_WAIT_MAX, triggers::next_operation()).await.ok()??;
    approach(4).await;
    Some(key)
}

/// Returns during a change of a range or at a fault point, with a machine that takes part.
async fn wait_for_step() -> Option<Machine> {
    let step = if random::one_in(2) { *random::pick(&STEPS) } else { random::pick(&POINTS).0 };
    let machine = timeout(STEP_WAIT_MAX, triggers::next_line(step)).await.ok()??;
    approach(8).await;
    journal::reached("faults: aimed at a step of a server");
    Some(machine)
}

/// The last milliseconds before a fault, in which a burst of pipelined calls may begin.
async fn approach(millis_max: u64) {
    if random::one_in(2) {
        triggers::report_near_fault();
    }
    if !random::one_in(4) {
        sleep(random::millis(0..=millis_max)).await;
    }
}

pub fn names(machines: impl IntoIterator<Item = Machine>) -> String {
    machines.into_iter().map(Machine::name).collect::<Vec<_>>().join(" ")
}
