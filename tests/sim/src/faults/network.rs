//! Faults of the network between servers and applications. The driver reaches every machine.

use super::victims::{Fault, names, wait_for_operation};
use crate::cluster::{Cluster, Role};
use crate::triggers;
use rangedb_sim_world::{Machine, network, random};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(3);

/// The links between two groups of machines.
struct Partition {
    inside: Vec<Machine>,
    outside: Vec<Machine>,
}

impl Partition {
    fn new(inside: Vec<Machine>, mut outside: Vec<Machine>) -> Self {
        outside.retain(|machine| !inside.contains(machine));
        Self { inside, outside }
    }

    fn choose(fault: &Fault) -> Self {
        loop {
            let partition = Self::candidate(fault);
            if !partition.inside.is_empty() && !partition.outside.is_empty() {
                return partition;
            }
        }
    }

    fn candidate(fault: &Fault) -> Self {
        let [member, node, gateway] =
            [Role::Member, Role::Node, Role::Gateway].map(|role| fault.victim_of(role).machine);
        let (all, victim) = (servers(fault.cluster), fault.victim().machine);
        match (random::below(23), &fault.context.clusters[..]) {
            // A leader is replaced while its clients still reach it.
            (0..4, _) => Self::new(vec![node], fault.machines_of(Role::Node)),
            (4..7, _) => Self::new(vec![node, gateway], all),
            (7 | 8, _) => Self::new(vec![member], fault.machines_of(Role::Member)),
            (9 | 10, _) => Self::new(vec![member, node, gateway], all),
            (11, _) => Self::new(vec![victim], vec![*random::pick(&all)]),
            (12, _) => Self::new(some_of(&all), all),
            (13, _) => Self::new(vec![victim], some_of(&all)),
            (14 | 15, _) => Self::of_answers(fault),
            (16..19, [one, other]) => Self::new(servers(one), servers(other)),
            // The gateway keeps its old routes and closed prefixes.
            (19..22, _) => Self::new(vec![gateway], fault.machines_of(Role::Member)),
            _ => Self::new(vec![victim], [all, applications()].concat()),
        }
    }

    /// Servers are inside, and their clients outside.
    fn of_answers(fault: &Fault) -> Self {
        let (gateway, gateways) =
            (fault.victim_of(Role::Gateway).machine, fault.machines_of(Role::Gateway));
        match random::below(5) {
            0 => Self::new(vec![fault.victim_of(Role::Node).machine], gateways),
            1 | 2 => Self::new(fault.machines_of(Role::Node), vec![gateway]),
            _ => Self::new(vec![gateway], applications()),
        }
    }

    fn reversed(&self) -> Self {
        Self { inside: self.outside.clone(), outside: self.inside.clone() }
    }

    fn outwards(&self, change: impl Fn(Machine, Machine)) {
        for from in &self.inside {
            self.outside.iter().for_each(|to| change(*from, *to));
        }
    }

    fn both_ways(&self, change: impl Fn(Machine, Machine)) {
        self.outwards(&change);
        self.reversed().outwards(&change);
    }

    fn describe(&self, sign: &str) -> String {
        format!("{} {sign} {}", names(self.inside.clone()), names(self.outside.clone()))
    }
}

fn servers(cluster: &Cluster) -> Vec<Machine> {
    cluster.servers().iter().map(|server| server.machine).collect()
}

fn applications() -> Vec<Machine> {
    Machine::all().filter(|machine| machine.name().starts_with("app-")).collect()
}

fn some_of(machines: &[Machine]) -> Vec<Machine> {
    machines.iter().copied().filter(|_| random::one_in(2)).collect()
}

pub async fn cut(fault: &Fault) {
    let partition = Partition::choose(fault);
    partition.both_ways(network::cut);
    fault.during(partition.describe("|"), fault.outage()).await;
    partition.both_ways(network::repair);
}

/// What was sent meanwhile arrives late, or is lost with its connection.
pub async fn cut_one_way(fault: &Fault) {
    let partition =
        if random::one_in(3) { Partition::choose(fault) } else { Partition::of_answers(fault) };
    let partition = if random::one_in(3) { partition.reversed() } else { partition };
    partition.outwards(network::cut);
    fault.during(partition.describe("->"), fault.outage()).await;
    partition.outwards(network::repair);
    if random::one_in(2) {
        partition.outwards(network::reset_connections);
    }
}

pub async fn delay(fault: &Fault) {
    let (partition, longest) = (Partition::choose(fault), *random::pick(&[20, 100, 400, 1500]));
    partition.both_ways(|from, to| network::set_delay(from, to, random::millis(0..=longest)));
    let victims = format!("{} by up to {longest} ms", partition.describe("|"));
    fault.during(victims, fault.wait(random::millis(2000..=7000))).await;
    partition.both_ways(|from, to| network::set_delay(from, to, Duration::ZERO));
}

pub async fn reconnect(fault: &Fault) {
    let partition =
        if random::one_in(2) { Partition::choose(fault) } else { Partition::of_answers(fault) };
    let resets = async {
        for _ in 0..random::number(1..=8) {
            partition.outwards(network::reset_connections);
            fault.wait(random::millis(0..=300)).await;
            wait_for_operation().await;
        }
    };
    let effect = async { tokio::join!(resets, break_snapshot(fault)).0 };
    fault.during(partition.describe("|"), effect).await;
}

/// Resets the connections of the next node that sends a snapshot, in the milliseconds that this takes.
async fn break_snapshot(fault: &Fault) {
    let sender = timeout(SNAPSHOT_WAIT_MAX, triggers::next_line("sending a snapshot")).await;
    let Ok(Some(sender)) = sender else { return };
    sleep(random::millis(0..=1)).await;
    fault.machines_of(Role::Node).into_iter().for_each(|it| network::reset_connections(sender, it));
}

/// Some machines lose their connections to a server, and its name leads them to another one, or nowhere.
pub async fn stale_name(fault: &Fault) {
    let victim = fault.victim();
    // Applications, and servers at their first contact, take the cluster that they find.
    let cluster = if victim.role == Role::Node {
        random::pick(&fault.context.clusters)
    } else {
        fault.cluster
    };
    let answer = Some(*random::pick(&servers(cluster))).filter(|it| *it != victim.machine);
    let mut askers =
        if victim.role == Role::Gateway { applications() } else { servers(fault.cluster) };
    if random::one_in(2) {
        askers = some_of(&askers);
    }
    for asker in &askers {
        network::set_stale_name(*asker, victim.host, answer);
        network::reset_connections(*asker, victim.machine);
    }
    let target = answer.map_or("nothing", Machine::name);
    let victims = format!("{} leads to {target} for {}", victim.host, names(askers.clone()));
    fault.during(victims, fault.outage()).await;
    askers.iter().for_each(|asker| network::refresh_name(*asker, victim.host));
}
