//! The rules about how data is stored: engines, damage, interval sync, tiers and encryption.

use super::Diagnoses;
use super::Severity::{Critical, Note, Warning};
use crate::survey::{ClusterFacts, ServerKind, Survey, SurveyedProcess};
use rangedb_proto::v1::NodeStatus;
use std::collections::BTreeSet;

/// Processes or nodes that a message names.
const NAMED_MAX: usize = 5;

impl Diagnoses {
    pub(super) fn check_storage(&mut self, cluster: &ClusterFacts) {
        let status = &cluster.status;
        let (lasting, other): (Vec<_>, Vec<_>) =
            status.damage.iter().cloned().partition(|it| it.contains("cannot be repaired"));
        let remedy = "replace the node while the others run (docs/damage.md)";
        self.add_sentences(Critical, "damage_unrepairable", &lasting, remedy);
        let remedy =
            "check the disks of these nodes; docs/damage.md says what is repaired automatically";
        self.add_sentences(Warning, "damage", &other, remedy);

        let (waiting, losses): (Vec<_>, Vec<_>) =
            status.power_failures.iter().cloned().partition(|it| it.starts_with("waiting: "));
        let remedy = "start all nodes with their data folders. Only if one is lost for good, run `admin recover \
            plan --lost ID` (docs/durability.md)";
        self.add_sentences(Critical, "power_failure", &waiting, remedy);
        let remedy = "check the last writes before that time, and repeat those that are missing (docs/durability.md)";
        self.add_sentences(Warning, "possible_loss", &losses, remedy);
        if let Some(nodes) = nodes_where(cluster, |node| node.rejoining_replicas > 0) {
            let problem = format!("after a power failure, replicas on {nodes} do not vote yet");
            let remedy = "they vote again when they have caught up; stop no node meanwhile";
            self.add(Warning, "replicas_rejoining", problem, remedy);
        }
        if let Some(nodes) = nodes_where(cluster, |node| node.sync_interval_ms > 0) {
            let problem = format!(
                "writes are synced on an interval on {nodes}; a power failure of a majority can lose the last ones"
            );
            let remedy =
                "`--sync always` syncs every write before it is acknowledged (docs/durability.md)";
            self.add(Note, "interval_sync", problem, remedy);
        }

        // Those that cannot move are among the blocked changes.
        if let count @ 1.. = status.misplaced_ranges.saturating_sub(status.misplaced_ranges_blocked)
        {
            let problem = format!("{count} of {} ranges are moving to their tier", status.ranges);
            self.add(Note, "tier_moves", problem, "`admin cluster status` shows the progress");
        }
    }

    /// The other servers of the process report the same gauges.
    pub(super) fn report_full_memory_engine(&mut self, process: &SurveyedProcess, is_full: bool) {
        if process.kind != ServerKind::Node {
            return;
        }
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

    pub(super) fn check_encryption(&mut self, survey: &Survey) {
        let (mut plain, mut master_keys) = (Vec::new(), BTreeSet::new());
        for process in survey.processes.iter().filter(|it| it.kind != ServerKind::Gateway) {
            let Ok(report) = &process.report else { continue };
            let Some(encryption) = &report.encryption else {
                plain.push(process.to_string());
                continue;
            };
            master_keys.insert(&encryption.master_key);
            if let Some(error) = &encryption.last_error {
                let problem = format!("{process} serves, but may not start again: {error}");
                let remedy =
                    "repair its key file or key command before it stops (docs/encryption.md)";
                self.add(Warning, "keys_unreadable", problem, remedy);
            }
        }
        if !master_keys.is_empty() && !plain.is_empty() {
            let problem = format!("data is encrypted, but not that of {}", named(&plain));
            let remedy =
                "replace these processes by ones with a key, one by one (docs/encryption.md)";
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

fn named(names: &[String]) -> String {
    match names.split_at_checked(NAMED_MAX) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
