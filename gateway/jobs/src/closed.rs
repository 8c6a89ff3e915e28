//! Tells the data path which prefixes jobs, links and etcd stores close to callers, and which were taken over from
//! another cluster.

use crate::runner::{Listing, LocalCluster};
use rangedb_gateway_core::cluster::{CopyTime, Takeover};
use rangedb_jobs::backup::{Job, Task};
use rangedb_jobs::links::{Link, LinkState};
use rangedb_types::Span;
use std::time::Duration;

/// The time in which running gateways learn of a closed prefix, and calls that have passed their check end.
pub const CLOSING_TIME: Duration = Duration::from_secs(1);

pub async fn publish(cluster: LocalCluster) {
    let closed = &cluster.dispatcher.cluster.closed;
    let replace = |Listing { jobs, links, removed_links, stores, .. }| {
        let own_id = cluster.dispatcher.routes.cluster_id().map(|id| id.to_string());
        let (mut takeovers, mut copies) = (Vec::new(), Vec::new());
        for link in links.iter().chain(&removed_links) {
            takeovers.extend(promoted(link));
        }
        for link in &links {
            for copy in &link.copies {
                let time = CopyTime { began: copy.began, ended: copy.ended };
                copies.push((Span::of_prefix(&link.prefix), time));
            }
        }
        for job in &jobs {
            takeovers.extend(own_id.as_deref().and_then(|own_id| restored(job, own_id)));
            copies.extend(written(job));
        }
        cluster.dispatcher.cluster.history_start.replace_takeovers(takeovers);
        closed.replace_copies(copies);
        closed.replace(closed_prefixes(&jobs, &links), stores);
    };
    cluster.follow_listings(replace).await;
}

fn promoted(link: &Link) -> Option<Takeover> {
    let LinkState::Promoted { local_version: at } = link.state else { return None };
    Some(Takeover {
        span: Span::of_prefix(&link.prefix),
        received: link.progress.source_version,
        at,
    })
}

/// The keys that a job has restored from another cluster under their own names.
fn restored(job: &Job, own_id: &str) -> Option<Takeover> {
    let Task::Restore(restore) = &job.task else { return None };
    let is_taken_over = restore.location.cluster != own_id && restore.into == restore.prefix;
    (is_taken_over && job.progress.has_written).then(|| Takeover {
        span: Span::of_prefix(&restore.into),
        received: restore.to,
        at: job.started,
    })
}

/// The target that a restore or a rewind has written and opened again.
fn written(job: &Job) -> Option<(Span, CopyTime)> {
    let time = CopyTime { began: job.started, ended: job.opened? };
    Some((Span::of_prefix(job.task.target()?), time))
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
