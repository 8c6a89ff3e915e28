//! Some of three servers cannot call each other for a minute. While two of them can, clients write to every range, and the
//! leaders come to rest. No answer is wrong in any case.

use super::conclude;
use super::trio::{COUNT, Layout, PAUSE_LIMIT, Trio};
use crate::cluster::Role;
use anyhow::Result;
use clap::ValueEnum;
use futures::future::join_all;
use rangedb_sim_world::network::{self, Barrier};
use rangedb_sim_world::{Machine, random};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;
use tokio::time::sleep;

const LENGTH: Duration = Duration::from_secs(60);
/// From this time on no leader changes.
const SETTLED_AFTER: Duration = Duration::from_secs(30);
/// From this time on each gateway is asked to write by a client that has no other.
const PROBED_AFTER: Duration = Duration::from_secs(45);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The caller and the callee of each bit of a combination, from the lowest on.
const LINKS: [(usize, usize); 6] = [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)];
const COMBINATIONS: u8 = 1 << LINKS.len();

/// Which calls fail.
#[derive(Clone, Copy, Debug)]
pub enum Case {
    /// Between whole servers: a bit for each of [`LINKS`].
    Combination(u8),
    Separate(Calls),
}

/// Calls between separate services. A name that ends with `placement` or `node` means their leader.
#[derive(Clone, Copy, Debug, ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Calls {
    NodeToPlacement,
    GatewayToPlacement,
    GatewayToNode,
    OnlyGatewayToPlacement,
    OnlyGatewayToNode,
    AllToPlacement,
    AllToNode,
}

impl Case {
    pub fn all() -> impl Iterator<Item = Self> {
        let separate = Calls::value_variants().iter().copied().map(Self::Separate);
        (0..COMBINATIONS).map(Self::Combination).chain(separate)
    }

    /// Such as `1>2 3>1`: the first server cannot call the second, nor the third the first.
    pub fn describe(self) -> String {
        let Self::Combination(bits) = self else { return self.to_string() };
        let links = broken_links(bits).map(|(from, to)| format!(" {}>{}", from + 1, to + 1));
        format!("{bits:2}{}", links.collect::<String>())
    }

    fn has_majority(self) -> bool {
        let Self::Combination(bits) = self else { return true };
        let works = |link| broken_links(bits).all(|broken| broken != link);
        LINKS.into_iter().any(|(from, to)| works((from, to)) && works((to, from)))
    }

    const fn layout(self) -> Layout {
        match self {
            Self::Combination(_) => Layout::WholeServers,
            Self::Separate(Calls::OnlyGatewayToPlacement | Calls::OnlyGatewayToNode) => {
                Layout::Separate { gateways: 1 }
            }
            Self::Separate(_) => Layout::Separate { gateways: 3 },
        }
    }

    /// The callers and their callees.
    fn links(self, trio: &Trio) -> Vec<(Machine, Machine)> {
        let machine = |role, index| trio.server(role, index).machine;
        let (member, node, gateway) =
            (machine(Role::Member, 0), machine(Role::Node, 1), machine(Role::Gateway, 0));
        let from_all = |callee| {
            let callers = trio.cluster.servers().into_iter().map(|server| server.machine);
            callers.filter(|caller| *caller != callee).map(|caller| (caller, callee)).collect()
        };
        match self {
            Self::Combination(bits) => broken_links(bits)
                .map(|(from, to)| (machine(Role::Whole, from), machine(Role::Whole, to)))
                .collect(),
            Self::Separate(calls) => match calls {
                Calls::NodeToPlacement => vec![(node, member)],
                Calls::GatewayToPlacement | Calls::OnlyGatewayToPlacement => {
                    vec![(gateway, member)]
                }
                Calls::GatewayToNode | Calls::OnlyGatewayToNode => vec![(gateway, node)],
                Calls::AllToPlacement => from_all(member),
                Calls::AllToNode => from_all(node),
            },
        }
    }
}

fn broken_links(bits: u8) -> impl Iterator<Item = (usize, usize)> {
    (0..LINKS.len()).filter(move |bit| bits & (1 << bit) != 0).map(|bit| LINKS[bit])
}

impl FromStr for Case {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::all().find(|case| case.to_string() == text).ok_or_else(|| {
            let names: Vec<&str> = Calls::value_variants().iter().map(Into::into).collect();
            format!("give a number below {COMBINATIONS}, or one of {}", names.join(", "))
        })
    }
}

impl fmt::Display for Case {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Combination(bits) => write!(formatter, "{bits}"),
            Self::Separate(calls) => formatter.write_str(calls.into()),
        }
    }
}

/// The port of placement's leader is closed, and all nodes and gateways start without ever having reached that leader.
pub async fn start_behind_closed_port() -> Result<()> {
    let trio = Trio::start(Layout::Separate { gateways: 2 }).await?;
    for (from, to) in Case::Separate(Calls::AllToPlacement).links(&trio) {
        network::set_barrier(from, to, Some(Barrier::Drop));
    }
    for server in trio.cluster.servers().iter().filter(|server| server.role != Role::Member) {
        server.kill();
        server.start();
    }
    let pauses = trio.observe(trio.write_for(2 * PAUSE_LIMIT)).await;
    anyhow::ensure!(
        pauses.iter().all(|pause| *pause <= PAUSE_LIMIT),
        "writes pause for {pauses:?}"
    );
    trio.check_history().await
}

pub async fn run(case: Case, barrier: Barrier) -> Result<()> {
    let trio = Trio::start(case.layout()).await?;
    let links = case.links(&trio);
    println!("callers and callees: {links:?}, {barrier:?}");
    links.iter().for_each(|(from, to)| network::set_barrier(*from, *to, Some(barrier)));
    let probes = join_all((0..trio.clients.len()).map(|gateway| probe(&trio, gateway)));
    let (pauses, written) =
        trio.observe(async { tokio::join!(trio.write_for(LENGTH), probes) }).await;
    let gateways = trio.cluster.servers_of(Role::Gateway);
    let ready: Vec<_> = gateways.iter().filter(|it| it.is_ready()).map(|it| it.number).collect();
    let mut findings = Vec::new();
    for (gateway, ranges) in gateways.iter().zip(&written) {
        if *ranges == 0 && gateway.is_ready() && written.iter().any(|others| *others > 0) {
            findings.push(format!("{gateway} is ready and cannot write"));
        }
    }
    if case.has_majority() {
        let is_late = |at: Duration| (SETTLED_AFTER..LENGTH).contains(&at);
        let failures = [
            (pauses.iter().any(|pause| *pause > PAUSE_LIMIT), "writes pause too long"),
            (trio.elections().iter().any(|it| is_late(it.at)), "the leaders do not come to rest"),
            (ready.is_empty(), "no gateway is ready"),
        ];
        findings.extend(failures.iter().filter(|it| it.0).map(|it| it.1.to_owned()));
    }
    let majority = if case.has_majority() { "" } else { "no majority; " };
    let leaders = trio.describe_leaders();
    let summary = format!(
        "{majority}pauses {pauses:.1?}; {leaders}; ranges written by each gateway {written:?}; ready {ready:?}"
    );
    links.iter().for_each(|(from, to)| network::set_barrier(*from, *to, None));
    trio.check_history().await?;
    conclude(&findings, summary)
}

/// Reads through one gateway all the time, which finds a replaced leader that still answers. Returns to how many ranges
/// the gateway has written at the end.
async fn probe(trio: &Trio, gateway: usize) -> usize {
    let client = trio.cluster.client_of(gateway);
    let impatient = client.with_timeout(PROBE_INTERVAL);
    while trio.elapsed() < PROBED_AFTER {
        trio.keys.get(&impatient, random::below(COUNT)).await;
        sleep(PROBE_INTERVAL).await;
    }
    let writes = (0..COUNT).map(async |key| {
        while trio.elapsed() < LENGTH {
            if trio.keys.put(&client, key).await {
                return true;
            }
            sleep(PROBE_INTERVAL).await;
        }
        false
    });
    join_all(writes).await.into_iter().filter(|has_written| *has_written).count()
}
