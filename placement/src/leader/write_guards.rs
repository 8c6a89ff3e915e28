//! Publishes the write guards for the streams of storage nodes, and records which nodes enforce them.
//!
//! A confirmation outlasts the stream of its node: a node keeps its guards while it reconnects, and after a restart it
//! accepts no write until it has the present ones.

use crate::state::State;
use parking_lot::Mutex;
use rangedb_jobs::links::Link;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::{NodeId, Span};
use std::collections::BTreeMap;
use tokio::sync::watch;

/// The write guards of one leadership term.
pub struct PublishedGuards {
    guards: watch::Sender<wire::WriteGuards>,
    /// The newest revision that each node has confirmed.
    enforced: Mutex<BTreeMap<NodeId, u64>>,
}

impl PublishedGuards {
    pub(super) fn new(state: &State) -> Self {
        Self { guards: watch::channel(guards_of(state)).0, enforced: Mutex::default() }
    }

    /// Publishes the guards of the state if they have changed.
    pub fn publish(&self, state: &State) {
        let present = guards_of(state);
        self.guards.send_if_modified(|published| {
            let changed = published.guards != present.guards
                || published.jobs != present.jobs
                || published.targets != present.targets;
            if changed {
                *published = present;
            }
            changed
        });
    }

    /// The guards, now and after every change.
    pub fn subscribe(&self) -> watch::Receiver<wire::WriteGuards> {
        self.guards.subscribe()
    }

    pub fn confirm(&self, node_id: NodeId, revision: u64) {
        self.enforced.lock().insert(node_id, revision);
    }

    /// The nodes of the cluster that have not confirmed the guards of the state.
    pub fn unconfirmed(&self, state: &State) -> Vec<NodeId> {
        self.publish(state);
        let revision = self.guards.borrow().revision;
        let enforced = self.enforced.lock();
        let nodes = state.present_nodes();
        nodes.map(|node| node.node_id).filter(|id| enforced.get(id) != Some(&revision)).collect()
    }
}

fn guards_of(state: &State) -> wire::WriteGuards {
    let mut guards = Vec::new();
    let mut guard = |prefix: &[u8], two_way, link_id, name: &str| {
        guards.extend(state.guarded_spans(prefix).into_iter().map(|span| wire::WriteGuard {
            start: span.start.into(),
            end: span.end.into(),
            two_way,
            link_id,
            name: name.to_owned(),
        }));
    };
    for link in state.unpromoted_links() {
        guard(&link.prefix, link.is_two_way(), link.id, &link.name);
    }
    for export in state.exports().iter().filter(|export| export.frozen.is_some()) {
        guard(&export.prefix, false, 0, &export.name);
    }
    let part =
        |span: Span| wire::job_guard::Part { start: span.start.into(), end: span.end.into() };
    let jobs = state.job_guards().map(|(job_id, spans)| wire::JobGuard {
        job_id,
        parts: spans.into_iter().map(part).collect(),
    });
    let targets = state.job_targets().map(|(job, prefix)| wire::JobTarget {
        job_id: job.id,
        prefix: prefix.to_vec().into(),
        began_version: job.started.0,
        opened_version: job.opened.filter(|_| !job.progress.closed).map_or(0, |it| it.0),
    });
    wire::WriteGuards {
        guards,
        jobs: jobs.collect(),
        targets: targets.chain(state.guarded_links().iter().flat_map(copies)).collect(),
        revision: state.revision(),
    }
}

/// The copies of a link that have ended, and the one for which its keys are closed.
fn copies(link: &Link) -> Vec<wire::JobTarget> {
    let ended = link.copies.iter().map(|copy| (copy.began.0, copy.ended.0));
    let unfinished = link.closed_prefix().map(|_| (link.since.0, 0));
    let target = |(began_version, opened_version)| wire::JobTarget {
        job_id: link.id,
        prefix: link.prefix.clone().into(),
        began_version,
        opened_version,
    };
    ended.chain(unfinished).map(target).collect()
}
