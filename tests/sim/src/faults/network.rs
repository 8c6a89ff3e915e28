//! Faults of the network between servers and applications. The director reaches every machine.

use super::strike::{Strike, names, wait_for_operation};
use crate::cluster::{Cluster, Role};
use rangedb_sim_world::{Machine, network, random};
use std::time::Duration;

/// The links between two groups of machines.
struct Border {
    inside: Vec<Machine>,
    outside: Vec<Machine>,
}

impl Border {
    fn new(inside: Vec<Machine>, mut outside: Vec<Machine>) -> Self {
        outside.retain(|machine| !inside.contains(machine));
        Self { inside, outside }
    }

    fn choose(strike: &Strike) -> Self {
        loop {
            let border = Self::candidate(strike);
            if !border.inside.is_empty() && !border.outside.is_empty() {
                return border;
            }
        }
    }

    fn candidate(strike: &Strike) -> Self {
        let [member, node, gateway] =
            [Role::Member, Role::Node, Role::Gateway].map(|role| strike.victim_of(role).machine);
        let (all, victim) = (servers(strike.cluster), strike.victim().machine);
        match (random::below(20), &strike.scene.clusters[..]) {
            // A leader is replaced while its clients still reach it.
            (0..4, _) => Self::new(vec![node], strike.machines_of(Role::Node)),
            (4..7, _) => Self::new(vec![node, gateway], all),
            (7 | 8, _) => Self::new(vec![member], strike.machines_of(Role::Member)),
            (9 | 10, _) => Self::new(vec![member, node, gateway], all),
            (11, _) => Self::new(vec![victim], vec![*random::pick(&all)]),
            (12, _) => Self::new(some_of(&all), all),
            (13, _) => Self::new(vec![victim], some_of(&all)),
            (14 | 15, _) => Self::of_answers(strike),
            (16..19, [one, other]) => Self::new(servers(one), servers(other)),
            _ => Self::new(vec![victim], [all, applications()].concat()),
        }
    }

    /// Servers are inside, and their clients outside.
    fn of_answers(strike: &Strike) -> Self {
        let (gateway, gateways) =
            (strike.victim_of(Role::Gateway).machine, strike.machines_of(Role::Gateway));
        match random::below(5) {
            0 => Self::new(vec![strike.victim_of(Role::Node).machine], gateways),
            1 | 2 => Self::new(strike.machines_of(Role::Node), vec![gateway]),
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

pub async fn cut(strike: &Strike) {
    let border = Border::choose(strike);
    border.both_ways(network::cut);
    strike.during(border.describe("|"), strike.outage()).await;
    border.both_ways(network::repair);
}

/// What was sent meanwhile arrives late, or is lost with its connection.
pub async fn cut_one_way(strike: &Strike) {
    let border =
        if random::one_in(3) { Border::choose(strike) } else { Border::of_answers(strike) };
    let border = if random::one_in(3) { border.reversed() } else { border };
    border.outwards(network::cut);
    strike.during(border.describe("->"), strike.outage()).await;
    border.outwards(network::repair);
    if random::one_in(2) {
        border.outwards(network::reset_connections);
    }
}

pub async fn delay(strike: &Strike) {
    let (border, longest) = (Border::choose(strike), *random::pick(&[20, 100, 400, 1500]));
    border.both_ways(|from, to| network::set_delay(from, to, random::millis(0..=longest)));
    let victims = format!("{} by up to {longest} ms", border.describe("|"));
    strike.during(victims, strike.wait(random::millis(2000..=7000))).await;
    border.both_ways(|from, to| network::set_delay(from, to, Duration::ZERO));
}

pub async fn reconnect(strike: &Strike) {
    let border =
        if random::one_in(2) { Border::choose(strike) } else { Border::of_answers(strike) };
    let resets = async {
        for _ in 0..random::number(1..=8) {
            border.outwards(network::reset_connections);
            strike.wait(random::millis(0..=300)).await;
            wait_for_operation().await;
        }
    };
    strike.during(border.describe("|"), resets).await;
}

/// Some machines lose their connections to a server, and its name leads them to another one, or nowhere.
pub async fn stale_name(strike: &Strike) {
    let victim = strike.victim();
    // Applications, and servers at their first contact, take the cluster that they find.
    let cluster = if victim.role == Role::Node {
        random::pick(&strike.scene.clusters)
    } else {
        strike.cluster
    };
    let answer = Some(*random::pick(&servers(cluster))).filter(|it| *it != victim.machine);
    let mut askers =
        if victim.role == Role::Gateway { applications() } else { servers(strike.cluster) };
    if random::one_in(2) {
        askers = some_of(&askers);
    }
    for asker in &askers {
        network::set_stale_name(*asker, victim.host, answer);
        network::reset_connections(*asker, victim.machine);
    }
    let target = answer.map_or("nothing", Machine::name);
    let victims = format!("{} leads to {target} for {}", victim.host, names(askers.clone()));
    strike.during(victims, strike.outage()).await;
    askers.iter().for_each(|asker| network::refresh_name(*asker, victim.host));
}
