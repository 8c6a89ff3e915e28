//! Lists the calls between running processes that keep failing, for `admin doctor`. Nothing is decided by this list.

use super::reachability::ContactReport;
use crate::consensus::{Consensus, MemberRole};
use rangedb_proto::internal::v1::CallerReport;
use rangedb_proto::v1::BrokenLink;
use rangedb_types::{MonotonicTime, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The reports about a process that has just returned are correct again within this time.
const LISTED_AFTER: Duration = Duration::from_secs(6);
/// Further links are not listed.
const LINKS_MAX: usize = 1_000;

/// The addresses of the caller and of the process that it cannot call.
type Link = (String, String);

/// What the leader knows from the calls that arrive at it.
#[derive(Default)]
pub struct ArrivingCalls {
    pub reports: Vec<Arc<CallerReport>>,
    /// The addresses of the members that answer the leader or call it, including its own.
    running_members: BTreeSet<String>,
    /// The links from the leader to the members that call it and do not answer it.
    from_leader: Vec<Link>,
}

impl ArrivingCalls {
    pub fn of(consensus: &Consensus) -> Self {
        let (members, calling) = (consensus.members(), consensus.calling_members());
        let own = members.iter().find(|member| member.id == consensus.id());
        let mut calls = Self { reports: consensus.callers(), ..Self::default() };
        for member in &members {
            let (answers, is_calling) =
                (member.role != MemberRole::Down, calling.contains(&member.id));
            if answers || is_calling {
                calls.running_members.insert(member.address.clone());
            }
            if let Some(own) = own.filter(|_| is_calling && !answers) {
                calls.from_leader.push((own.address.clone(), member.address.clone()));
            }
        }
        calls
    }
}

/// Since when each link has been broken.
#[derive(Debug, Default)]
pub struct BrokenLinks(BTreeMap<Link, MonotonicTime>);

impl BrokenLinks {
    /// `live` has the addresses of the nodes whose heartbeats arrive, and `pings` their results with each other.
    pub(super) fn update(
        &mut self,
        live: &BTreeMap<NodeId, String>,
        pings: &[ContactReport],
        calls: &ArrivingCalls,
        now: MonotonicTime,
    ) {
        let failed = pings.iter().filter(|ping| ping.failure.is_some());
        let of_nodes = failed.filter_map(|ping| Some((live.get(&ping.from)?, live.get(&ping.to)?)));
        let of_callers = calls.reports.iter().flat_map(|report| {
            let nodes = report.unreached_node_ids.iter().filter_map(|id| live.get(&NodeId(*id)));
            let members = report.unreached_members.iter();
            let members = members.filter(|address| calls.running_members.contains(*address));
            nodes.chain(members).map(|to| (&report.address, to))
        });
        let links = of_nodes.chain(of_callers).map(|(from, to)| (from.clone(), to.clone()));
        let links = calls.from_leader.iter().cloned().chain(links).take(LINKS_MAX);
        let with_beginning = |link: Link| {
            let since = self.0.get(&link).copied().unwrap_or(now);
            (link, since)
        };
        self.0 = links.map(with_beginning).collect();
    }

    /// The links that have been broken for seconds.
    pub fn lasting(&self, now: MonotonicTime) -> Vec<BrokenLink> {
        let lasting = self.0.iter().filter(|(_, since)| now.since(**since) >= LISTED_AFTER);
        let to_wire =
            |(from, to): &Link| BrokenLink { from_address: from.clone(), to_address: to.clone() };
        lasting.map(|(link, _)| to_wire(link)).collect()
    }
}
