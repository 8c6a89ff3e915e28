//! Lists the calls between running processes that keep failing, for `admin doctor`. Nothing is decided by this list.

use super::reachability::ContactReport;
use crate::consensus::{Consensus, MemberRole};
use rangedb_proto::internal::v1::CallerReport;
use rangedb_proto::v1::BrokenLink;
use rangedb_types::{MonotonicTime, NodeId};
use std::collections::BTreeMap;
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
    running_members: Vec<String>,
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
                calls.running_members.push(member.address.clone());
            }
            if let Some(own) = own.filter(|_| is_calling && !answers) {
                calls.from_leader.push((own.address.clone(), member.address.clone()));
            }
        }
        calls
    }
}

/// The broken links in order, and since when each has been broken.
#[derive(Debug, Default)]
pub struct BrokenLinks(Vec<(Link, MonotonicTime)>);

fn position(links: &[(Link, MonotonicTime)], from: &str, to: &str) -> Result<usize, usize> {
    links.binary_search_by(|(link, _)| (link.0.as_str(), link.1.as_str()).cmp(&(from, to)))
}

impl BrokenLinks {
    /// `live` has the addresses of the nodes whose heartbeats arrive, and `pings` their results with each other.
    pub(super) fn update(
        &mut self,
        live: &BTreeMap<NodeId, String>,
        pings: &[ContactReport],
        calls: &ArrivingCalls,
        now: MonotonicTime,
    ) {
        let (before, mut count) = (std::mem::take(&mut self.0), 0);
        let mut add = |from: &String, to: &String| {
            count += 1;
            if count <= LINKS_MAX
                && let Err(at) = position(&self.0, from, to)
            {
                let since = position(&before, from, to).map_or(now, |known| before[known].1);
                self.0.insert(at, ((from.clone(), to.clone()), since));
            }
        };
        for (from, to) in &calls.from_leader {
            add(from, to);
        }
        for ping in pings {
            if let (Some(_), Some(from), Some(to)) =
                (&ping.failure, live.get(&ping.from), live.get(&ping.to))
            {
                add(from, to);
            }
        }
        for report in &calls.reports {
            for to in report.unreached_node_ids.iter().filter_map(|id| live.get(&NodeId(*id))) {
                add(&report.address, to);
            }
            for to in
                report.unreached_members.iter().filter(|it| calls.running_members.contains(it))
            {
                add(&report.address, to);
            }
        }
    }

    /// The links that have been broken for seconds.
    pub fn lasting(&self, now: MonotonicTime) -> Vec<BrokenLink> {
        let lasting = self.0.iter().filter(|(_, since)| now.since(*since) >= LISTED_AFTER);
        let to_wire =
            |(from, to): &Link| BrokenLink { from_address: from.clone(), to_address: to.clone() };
        lasting.map(|(link, _)| to_wire(link)).collect()
    }
}
