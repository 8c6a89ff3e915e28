//! Publishes the write guards for the streams of storage nodes, and records which nodes enforce them.
//!
//! A confirmation outlasts the stream of its node: a node keeps its guards while it reconnects, and after a restart it
//! accepts no write until it has the present ones.

use crate::state::State;
use parking_lot::Mutex;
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
        for span in state.guarded_spans(prefix) {
            let (start, end, name) = (span.start.into(), span.end.into(), name.to_owned());
            guards.push(wire::WriteGuard { start, end, two_way, link_id, name });
        }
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
    let mut targets = Vec::new();
    let mut target = |job_id, prefix: &[u8], began_version, opened_version| {
        let prefix = prefix.to_vec().into();
        targets.push(wire::JobTarget { job_id, prefix, began_version, opened_version });
    };
    for (job, prefix) in state.job_targets() {
        let opened = job.opened.filter(|_| !job.progress.closed);
        target(job.id, prefix, job.started.0, opened.map_or(0, |it| it.0));
    }
    // The copies of each link that have ended, and the one for which its keys are closed.
    for link in &state.guarded_links() {
        for copy in &link.copies {
            target(link.id, &link.prefix, copy.began.0, copy.ended.0);
        }
        if link.closed_prefix().is_some() {
            target(link.id, &link.prefix, link.since.0, 0);
        }
    }
    wire::WriteGuards { guards, jobs: jobs.collect(), targets, revision: state.revision() }
}
