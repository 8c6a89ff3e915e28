//! Tells the data path which prefixes jobs, links and etcd stores close to callers.

use crate::runner::{Listing, LocalCluster};
use rangedb_gateway_core::cluster::CopyTime;
use rangedb_jobs::backup::Job;
use rangedb_jobs::links::{Link, LinkState};
use rangedb_types::Span;
use std::time::Duration;

/// The time in which running gateways learn of a closed prefix, and calls that have passed their check end.
pub const CLOSING_TIME: Duration = Duration::from_secs(1);

pub async fn publish(cluster: LocalCluster) {
    let closed = &cluster.dispatcher.cluster.closed;
    let replace = |Listing { jobs, links, stores, .. }| {
        closed.replace_copies(links.iter().flat_map(copies).collect());
        closed.replace(closed_prefixes(&jobs, &links), stores);
    };
    cluster.follow_listings(replace).await;
}

fn copies(link: &Link) -> impl Iterator<Item = (Span, CopyTime)> {
    let times = link.copies.iter().map(|copy| CopyTime { began: copy.began, ended: copy.ended });
    times.map(|time| (Span::of_prefix(&link.prefix), time))
}

/// The closed prefixes, each with the text for callers.
fn closed_prefixes<'a>(
    jobs: &'a [Job],
    links: &'a [Link],
) -> impl Iterator<Item = (String, &'a [u8])> {
    let of_jobs = jobs.iter().filter_map(|job| {
        let (id, prefix) = (job.id, job.closed_prefix()?);
        let why = format!("job {id} restores or rewinds them; `admin backup status`");
        Some((why, prefix))
    });
    let of_links = links.iter().filter_map(|link| {
        let (name, prefix) = (&link.name, link.closed_prefix()?);
        let what = if link.state == LinkState::Copying { "copies" } else { "needs a resync of" };
        let why = format!("the link `{name}` {what} them; `admin replication status`");
        Some((why, prefix))
    });
    let text = |why: String| format!("these keys are closed while {why} shows its progress");
    of_jobs.chain(of_links).map(move |(why, prefix)| (text(why), prefix))
}
