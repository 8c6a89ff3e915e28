//! Three servers for the scenarios with a fault that lasts. The first one leads placement, and each leads one range.

use super::setup::{self, until};
use crate::cluster::{Cluster, Role, Server, admin};
use crate::journal::announce;
use crate::leaders::{self, Election, Group};
use crate::workloads::keys::plain::CheckedKeys;
use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use rangedb_client::Client;
use rangedb_client::proto::TransferLeaderRequest;
use rangedb_sim_world::{Machine, now, random};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// Of servers, ranges and keys. The server with an index leads the range of the key with that index.
pub const COUNT: usize = 3;
/// How long a client may be without a write to a range.
pub const PAUSE_LIMIT: Duration = Duration::from_secs(15);
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
const READINESS_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
pub enum Layout {
    WholeServers,
    Separate { gateways: u64 },
}

pub struct Trio {
    pub cluster: Cluster,
    pub keys: CheckedKeys,
    /// Placement, and the range of each key.
    pub groups: Vec<Group>,
    /// Each has all gateways, and is connected to another one of them.
    pub clients: Vec<Client>,
    /// When the fault begins.
    pub began: Duration,
}

impl Trio {
    /// The settings are the defaults, except that ranges neither split nor merge.
    pub async fn start(layout: Layout) -> Result<Self> {
        let mut plan = setup::plan();
        match layout {
            Layout::WholeServers => plan.has_whole_servers = true,
            Layout::Separate { gateways } => plan.shape.gateways = gateways,
        }
        (plan.workloads, plan.retention) = (Vec::new(), Duration::from_secs(600));
        let limits = &mut plan.limits;
        (limits.node_dead_after, limits.entries_per_snapshot) = (Duration::from_secs(300), 5000);
        (limits.raft_threads, limits.links_per_node) = (1, 1);
        let cluster = setup::start(&plan).await?;
        for key in 1..COUNT {
            setup::split(&cluster.client(), CheckedKeys::name(key)).await?;
        }
        if plan.has_whole_servers {
            // Only leaders that an administrator has really moved stay away from placement's leader.
            until("the leaders are elsewhere", async || place_leaders(&cluster, 1).await).await?;
        }
        let groups =
            until("the leaders are in place", async || place_leaders(&cluster, 0).await).await?;
        let (keys, mut gateways) = (CheckedKeys::new(COUNT), cluster.servers_of(Role::Gateway));
        let mut clients = Vec::new();
        for _ in 0..gateways.len() {
            let client = Cluster::client_in_order(&gateways);
            for key in 0..COUNT {
                ensure!(keys.put(&client, key).await, "a put fails before the fault");
            }
            clients.push(client);
            gateways.rotate_left(1);
        }
        // The seed decides in which phase of the servers' timers the fault begins.
        sleep(random::millis(2000..=3000)).await;
        check_leaders(&cluster, &groups, 0)?;
        announce("the fault begins");
        Ok(Self { cluster, keys, groups, clients, began: now() })
    }

    pub fn server(&self, role: Role, index: usize) -> Rc<Server> {
        self.cluster.servers_of(role).remove(index)
    }

    pub fn elapsed(&self) -> Duration {
        now().saturating_sub(self.began)
    }

    /// All clients write to all ranges. Returns for each range the longest time in which a client had no write to it.
    pub async fn write_for(&self, length: Duration) -> Vec<Duration> {
        let write = async |client: &Client, key| {
            let (mut last, mut longest) = (Duration::ZERO, Duration::ZERO);
            while self.elapsed() < length {
                if self.keys.put(client, key).await {
                    longest = longest.max(self.elapsed().saturating_sub(last));
                    last = self.elapsed();
                }
                sleep(WRITE_INTERVAL).await;
            }
            longest.max(length.saturating_sub(last))
        };
        let ranges = (0..COUNT).map(async |key| {
            let pauses = join_all(self.clients.iter().map(|client| write(client, key))).await;
            println!("{}: the longest pause of each client: {pauses:.1?}", self.groups[key + 1]);
            pauses.into_iter().max().unwrap_or_default()
        });
        join_all(ranges).await
    }

    /// Prints every change of a leader or of readiness while `work` runs.
    pub async fn observe<T>(&self, work: impl Future<Output = T>) -> T {
        let (servers, mut printed) = (self.cluster.servers(), 0);
        let mut were_ready = vec![true; servers.len()];
        let changes = async {
            loop {
                for Election { at, group, leader } in self.elections().into_iter().skip(printed) {
                    println!("second {:4.1}: {leader} leads {group}", at.as_secs_f64());
                    printed += 1;
                }
                for (server, was_ready) in servers.iter().zip(&mut were_ready) {
                    if std::mem::replace(was_ready, server.is_ready()) != *was_ready {
                        let state = if *was_ready { "ready" } else { "not ready" };
                        println!(
                            "second {:4.1}: {server} is {state}",
                            self.elapsed().as_secs_f64()
                        );
                    }
                }
                sleep(READINESS_INTERVAL).await;
            }
        };
        tokio::select! {
            result = work => result,
            never = changes => never,
        }
    }

    /// Those since the fault began, from which their times count.
    pub fn elections(&self) -> Vec<Election> {
        let since_fault = |it: Election| Election { at: it.at.saturating_sub(self.began), ..it };
        leaders::since(self.began).into_iter().map(since_fault).collect()
    }

    /// Names the servers that lead placement and each range, by their numbers.
    pub fn describe_leaders(&self) -> String {
        let (servers, elections) = (self.cluster.servers(), self.elections());
        let number =
            |machine: Machine| Some(servers.iter().find(|it| it.machine == machine)?.number);
        let leaders: Vec<_> =
            self.groups.iter().filter_map(|it| number(leaders::latest(*it)?)).collect();
        let last = elections.last().map(|it| format!(", the last at {:.1?}", it.at));
        format!(
            "leaders {leaders:?} after {} elections{}",
            elections.len(),
            last.unwrap_or_default()
        )
    }

    /// Call after the fault is undone. Also finds an acknowledged write that is lost.
    pub async fn check_history(&self) -> Result<()> {
        self.keys.check();
        for key in 0..COUNT {
            let get = async || self.keys.get(&self.clients[0], key).await.then_some(());
            until("a read after the fault", async || get().await.context("no answer")).await?;
        }
        self.keys.check();
        Ok(())
    }
}

/// Takes one step, and fails unless all leaders are in place. The node with the index `first` leads the first range.
async fn place_leaders(cluster: &Cluster, first: usize) -> Result<Vec<Group>> {
    cluster.check_ready()?;
    let members = cluster.servers_of(Role::Member);
    let leader = leaders::latest(Group::Placement).context("placement has no leader")?;
    if let Some(other) = members[1..].iter().find(|member| member.machine == leader) {
        other.stop().await;
        other.start();
        bail!("{other} leads placement");
    }
    let (client, mut groups) = (cluster.client(), vec![Group::Placement]);
    for (range, node) in admin::ranges(&client).await?.iter().zip(nodes_from(cluster, first)) {
        let (range_id, to_node_id) = (range.range_id, admin::node_id(&client, &node).await?);
        if range.leader_node_id != to_node_id {
            let request = TransferLeaderRequest { range_id, to_node_id, dry_run: false };
            client.admin().transfer_leader(request).await?;
        }
        groups.push(Group::Range(range_id));
    }
    check_leaders(cluster, &groups, first).map(|()| groups)
}

fn nodes_from(cluster: &Cluster, first: usize) -> Vec<Rc<Server>> {
    let mut nodes = cluster.servers_of(Role::Node);
    nodes.rotate_left(first);
    nodes
}

fn check_leaders(cluster: &Cluster, groups: &[Group], first: usize) -> Result<()> {
    let servers = cluster.servers_of(Role::Member).into_iter().take(1);
    let wanted = servers.chain(nodes_from(cluster, first)).map(|server| Some(server.machine));
    let found: Vec<_> = groups.iter().map(|group| leaders::latest(*group)).collect();
    ensure!(wanted.eq(found.iter().copied()), "the leaders of {groups:?} are {found:?}");
    Ok(())
}
