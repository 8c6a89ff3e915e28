//! The rule about processes that run and cannot be called by some others. It names the direction, because a closed
//! port is mended on the machine that cannot be called, although its own calls work and it may look healthy.
//! Calls also fail over a link that is open and too slow, which has a rule of its own.

use super::Severity::Warning;
use super::{Diagnoses, named};
use crate::servers::host;
use crate::survey::{ClusterFacts, ServerKind};
use rangedb_types::distance::{ANSWER_TIMEOUT_MIN, ROUND_TRIP_MAX};
use std::collections::{BTreeMap, BTreeSet};

impl Diagnoses<'_> {
    pub(super) fn check_slow_links(&mut self) {
        let mut sentences = Vec::new();
        for (ends, ms) in &self.slow_links() {
            sentences.push(format!("{ends} reach each other, but a round trip takes {ms} ms"));
        }
        let remedy = format!(
            "check whether the link is overloaded, or move a server. Calls may time out above {} ms",
            ROUND_TRIP_MAX.as_millis()
        );
        self.add_sentences(Warning, "slow_link", &sentences, &remedy);
    }

    /// The round trips that are too long, by the ordered names of both ends. Measuring one takes a connection in each
    /// direction, so both ports are open.
    fn slow_links(&self) -> BTreeMap<String, u64> {
        let (nodes, mut links) = (|| self.survey.of_kind(ServerKind::Node), BTreeMap::new());
        for node in nodes() {
            let Ok(report) = &node.report else { continue };
            for (id, ms) in report.round_trips_ms.iter().filter(|(_, ms)| is_slow(**ms)) {
                let other =
                    nodes().find(|it| it.id == *id).and_then(|it| self.name_at(&it.address));
                if let Some((one, other)) = self.name_at(&node.address).zip(other)
                    && one != other
                {
                    links.insert(ordered(&one, &other), *ms);
                }
            }
        }
        links
    }

    /// True if all measured links of the address's host are slow. Then so are those that are not measured: of its gateway,
    /// and between followers.
    pub(super) fn is_distant(&self, address: &str) -> bool {
        let nodes = || self.survey.of_kind(ServerKind::Node);
        let local: Vec<_> =
            nodes().filter(|it| host(&it.address) == host(address)).map(|it| it.id).collect();
        let mut is_measured = false;
        for node in nodes() {
            let Ok(report) = &node.report else { continue };
            for (id, ms) in &report.round_trips_ms {
                if local.contains(&node.id) || local.contains(id) {
                    if !is_slow(*ms) {
                        return false;
                    }
                    is_measured = true;
                }
            }
        }
        is_measured
    }

    pub(super) fn check_links(&mut self, cluster: &ClusterFacts) {
        let slow = self.slow_links();
        let mut callers_of = BTreeMap::<String, BTreeSet<String>>::new();
        for link in &cluster.status.broken_links {
            if self.is_distant(&link.from_address) || self.is_distant(&link.to_address) {
                continue;
            }
            let names = self.name_at(&link.from_address).zip(self.name_at(&link.to_address));
            if let Some((from, to)) =
                names.filter(|(from, to)| from != to && !slow.contains_key(&ordered(from, to)))
            {
                callers_of.entry(to).or_default().insert(from);
            }
        }
        let describe = |(target, callers): (&String, &BTreeSet<String>)| {
            let is_mutual = |caller| callers_of.get(caller).is_some_and(|it| it.contains(target));
            let direction = if callers.iter().any(is_mutual) {
                ""
            } else {
                "; calls in the other direction work"
            };
            let callers = named(&Vec::from_iter(callers.iter().cloned()));
            format!("{target} runs, but cannot be called by {callers}{direction}")
        };
        let sentences: Vec<_> = callers_of.iter().map(describe).collect();
        let remedy = "open that port for them, or repair the network between them. Until then, leaders stay where the \
            most processes can call them, and one more fault may stop writes";
        self.add_sentences(Warning, "broken_link", &sentences, remedy);
    }

    /// `None` if several servers have the address, as gateways without `--advertise` may. Their nodes report the same
    /// links.
    fn name_at(&self, address: &str) -> Option<String> {
        let mut servers = self.servers.iter().filter(|server| server.has_address(address));
        match (servers.next(), servers.next()) {
            (Some(server), None) => Some(server.to_string()),
            (Some(server), Some(_)) if server.is_combined => None,
            _ => Some(format!("the process at {address}")),
        }
    }
}

fn is_slow(round_trip_ms: u64) -> bool {
    u128::from(round_trip_ms) > ANSWER_TIMEOUT_MIN.as_millis()
}

fn ordered(one: &str, other: &str) -> String {
    format!("{} and {}", one.min(other), one.max(other))
}
