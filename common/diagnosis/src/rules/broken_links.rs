//! The rule about processes that run and cannot be called by some others. It names the direction, because a closed
//! port is mended on the machine that cannot be called, although its own calls work and it may look healthy.

use super::Severity::Warning;
use super::{Diagnoses, named};
use crate::survey::ClusterFacts;
use std::collections::{BTreeMap, BTreeSet};

impl Diagnoses<'_> {
    pub(super) fn check_links(&mut self, cluster: &ClusterFacts) {
        let mut callers_of = BTreeMap::<String, BTreeSet<String>>::new();
        for link in &cluster.status.broken_links {
            let names = self.name_at(&link.from_address).zip(self.name_at(&link.to_address));
            if let Some((from, to)) = names.filter(|(from, to)| from != to) {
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
