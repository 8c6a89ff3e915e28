//! The rules about how data is stored: engines, damage, interval sync, tiers and encryption.

use super::Severity::{Critical, Note, Warning};
use super::{Diagnoses, named};
use crate::survey::{ClusterFacts, ServerKind, SurveyedProcess};
use rangedb_proto::damage_with_states;
use rangedb_proto::v1::{DamageState, NodeStatus};
use std::collections::BTreeSet;

impl Diagnoses<'_> {
    pub(super) fn check_storage(&mut self, cluster: &ClusterFacts) {
        let status = &cluster.status;
        let (mut lasting, mut other) = (Vec::new(), Vec::new());
        for (state, text) in damage_with_states(&status.damage, &status.damage_states) {
            let list = if state == DamageState::Unrepairable { &mut lasting } else { &mut other };
            list.push(text.clone());
        }
        let remedy = "add a node, then drain and remove this one, or for a server run `admin servers remove`; keep \
            its data folder until that has succeeded (docs/operate/troubleshooting.md)";
        self.add_sentences(Critical, "damage_unrepairable", &lasting, remedy);
        let remedy = "check the disks of these nodes; docs/operate/troubleshooting.md says what is repaired automatically";
        self.add_sentences(Warning, "damage", &other, remedy);
        let remedy = "stop other work on these disks, or replace them: add a node and drain this one, or for a server \
            run `admin servers remove`. Both also work while the disk hangs";
        self.add_sentences(Warning, "disk_slow", &status.slow_disks, remedy);

        // Placement of 0.4.0 says it only in words.
        let in_words = |first: &String| first.starts_with("waiting: ");
        let first = status.power_failures.first();
        let waits = first
            .is_some_and(|it| status.waits_after_power_failure.unwrap_or_else(|| in_words(it)));
        let (waiting, losses) = status.power_failures.split_at(waits.into());
        let remedy = "start all nodes with their data folders. Only if one is lost for good, run `admin recover \
            plan --lost ID` (docs/operate/storage.md)";
        self.add_sentences(Critical, "power_failure", waiting, remedy);
        let remedy = "check the last writes before that time, and repeat those that are missing (docs/operate/storage.md)";
        self.add_sentences(Warning, "possible_loss", losses, remedy);
        if let Some(nodes) = nodes_where(cluster, |node| node.rejoining_replicas > 0) {
            let problem = format!("after a power failure, replicas on {nodes} do not vote yet");
            let remedy = "they vote again when they have caught up; stop no node meanwhile";
            self.add(Warning, "replicas_rejoining", problem, remedy);
        }
        if let Some(nodes) = nodes_where(cluster, |node| node.sync_interval_ms > 0) {
            let problem = format!(
                "writes are synced on an interval on {nodes}; a power failure of a majority can lose the last ones"
            );
            let remedy = "`--sync always` syncs every write before it is acknowledged (docs/operate/storage.md)";
            self.add(Note, "interval_sync", problem, remedy);
        }

        // Those that cannot move are among the blocked changes.
        if let count @ 1.. = status.misplaced_ranges.saturating_sub(status.misplaced_ranges_blocked)
        {
            let problem = format!("{count} of {} ranges are moving to their tier", status.ranges);
            self.add(Note, "tier_moves", problem, "`admin cluster status` shows the progress");
        }
    }

    pub(super) fn report_full_memory_engine(&mut self, process: &SurveyedProcess, is_full: bool) {
        if process.kind != ServerKind::Node {
            return;
        }
        let process = self.name(process);
        let remedy = "raise its memory_data and memory_limit, add storage nodes, or delete data and run `admin \
            reclaim PREFIX`";
        if is_full {
            let problem = format!("the memory engine of {process} is full");
            self.add(Critical, "memory_engine_full", problem, remedy);
        } else {
            let problem = format!("the memory engine of {process} is nearly full");
            self.add(Warning, "memory_engine_low", problem, remedy);
        }
    }

    pub(super) fn check_encryption(&mut self) {
        let (mut plain, mut failing, mut master_keys) =
            (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for process in self.survey.processes.iter().filter(|it| it.kind != ServerKind::Gateway) {
            let Ok(report) = &process.report else { continue };
            let name = self.name(process);
            let Some(encryption) = &report.encryption else {
                plain.insert(name);
                continue;
            };
            master_keys.insert(encryption.master_key.clone());
            if let Some(error) = &encryption.last_error
                && failing.insert(name.clone())
            {
                let problem = format!("{name} serves, but may not start again: {error}");
                let remedy = "repair its key file or key command before it stops (docs/operate/encryption.md)";
                self.add(Warning, "keys_unreadable", problem, remedy);
            }
        }
        if !master_keys.is_empty() && !plain.is_empty() {
            let plain = named(&Vec::from_iter(plain.iter().cloned()));
            let problem = format!("data is encrypted, but not that of {plain}");
            let remedy = "one by one, add a process with a key, and then remove one of these; a server with `admin \
                servers remove` (docs/operate/encryption.md)";
            self.add(Warning, "partly_encrypted", problem, remedy);
        }
        if master_keys.len() > 1 {
            let problem = format!("the processes need {} different master keys", master_keys.len());
            let remedy = "keep all of them until `admin keys status` no longer shows them in use";
            self.add(Note, "master_keys_differ", problem, remedy);
        }
    }
}

/// For example `nodes 1, 2`; `None` if there are none.
fn nodes_where(cluster: &ClusterFacts, holds: fn(&NodeStatus) -> bool) -> Option<String> {
    let nodes = cluster.status.nodes.iter().filter(|node| holds(node));
    let ids: Vec<_> = nodes.map(|node| node.node_id.to_string()).collect();
    let noun = if ids.len() == 1 { "node" } else { "nodes" };
    (!ids.is_empty()).then(|| format!("{noun} {}", named(&ids)))
}
