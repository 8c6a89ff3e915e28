//! `admin cluster`. Prints the overview of the cluster.

use super::nodes::NodeJson;
use super::placement::MemberJson;
use super::{Admin, read};
use crate::support::exit::Failure;
use crate::support::output::{self, section};
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1::{ClusterStatusRequest, ClusterStatusResponse};
use serde::Serialize;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Show placement members, nodes, ranges, running operators and blocked work
    Status,
}

#[derive(Debug, Serialize)]
struct StatusJson {
    cluster_id: String,
    placement: Vec<MemberJson>,
    /// Number of storage nodes.
    nodes: usize,
    nodes_up: usize,
    ranges: u64,
    /// Ranges with fewer live replicas than configured.
    under_replicated: u64,
    operators: Vec<OperatorJson>,
    pending: Vec<PendingJson>,
    damage: Vec<String>,
    power_failures: Vec<String>,
    /// Ranges with a replica outside their tier, and those among them that cannot move.
    misplaced: u64,
    misplaced_blocked: u64,
    /// Empty if no region is preferred.
    leader_region: String,
    leader_region_notes: Vec<String>,
    slow_disks: Vec<String>,
}

#[derive(Debug, Serialize)]
struct OperatorJson {
    range_id: u64,
    description: String,
    reason: String,
}

#[derive(Debug, Serialize)]
struct PendingJson {
    reason: String,
}

impl StatusJson {
    fn new(status: &ClusterStatusResponse) -> Self {
        let operator = |operator: &rangedb_proto::v1::OperatorStatus| OperatorJson {
            range_id: operator.range_id,
            description: operator.description.clone(),
            reason: operator.reason.clone(),
        };
        Self {
            cluster_id: status.cluster_id.clone(),
            placement: status.placement.iter().map_to_vec(MemberJson::new),
            nodes: status.nodes.len(),
            nodes_up: status.nodes.iter().filter(|node| node.state == "up").count(),
            ranges: status.ranges,
            under_replicated: status.under_replicated,
            damage: status.damage.clone(),
            power_failures: status.power_failures.clone(),
            misplaced: status.misplaced_ranges,
            misplaced_blocked: status.misplaced_ranges_blocked,
            leader_region: status.leader_region.clone(),
            leader_region_notes: status.leader_region_notes.clone(),
            slow_disks: status.slow_disks.clone(),
            operators: status.operators.iter().map_to_vec(operator),
            pending: status
                .pending
                .iter()
                .map_to_vec(|work| PendingJson { reason: work.reason.clone() }),
        }
    }
}

pub async fn run(command: Command, mut admin: Admin) -> Result<(), Failure> {
    let Command::Status = command;
    let status = read(admin.client.cluster_status(ClusterStatusRequest {}).await)?;
    output::print(admin.output, &StatusJson::new(&status), |json| text(json, &status))
}

fn text(json: &StatusJson, status: &ClusterStatusResponse) -> String {
    let nodes = status.nodes.iter().map_to_vec(NodeJson::new);
    let mut parts = vec![
        format!("cluster    {}", json.cluster_id),
        format!("nodes      {} ({} up)", json.nodes, json.nodes_up),
        match json.under_replicated {
            0 => format!("ranges     {}", json.ranges),
            short => format!("ranges     {} ({short} with too few live replicas)", json.ranges),
        },
        format!("\n{}", super::placement::text(&json.placement)),
        format!("\n{}", super::nodes::text(&nodes)),
    ];
    if json.misplaced > 0 {
        let (all, blocked) = (json.misplaced, json.misplaced_blocked);
        parts.insert(
            3,
            format!("tiers      {all} with a replica in the other tier ({blocked} blocked)"),
        );
    }
    parts.extend(section("LEADER REGION", &json.leader_region_notes));
    parts.extend(section("BACKUPS", &status.backup_warnings));
    parts.extend(section("REPLICATION", &status.replication_warnings));
    if !json.operators.is_empty() {
        let rows = json.operators.iter().map_to_vec(|operator| {
            vec![
                operator.range_id.to_string(),
                operator.description.clone(),
                operator.reason.clone(),
            ]
        });
        parts.push(format!("\n{}", output::table(&["RANGE", "OPERATOR", "REASON"], rows)));
    }
    parts.extend(section("SLOW DISKS", &json.slow_disks));
    parts.extend(section("DAMAGE", &json.damage));
    parts.extend(section("POWER FAILURES", &json.power_failures));
    let reasons = json.pending.iter().map_to_vec(|work| work.reason.clone());
    parts.extend(section("BLOCKED CHANGES", &reasons));
    parts.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::v1::{NodeStatus, OperatorStatus, PendingWork, PlacementMember};

    #[test]
    fn the_json_fields_of_the_status_are_stable() {
        let status = ClusterStatusResponse {
            cluster_id: "c".into(),
            backup_warnings: Vec::new(),
            replication_warnings: Vec::new(),
            placement: vec![PlacementMember {
                id: 1,
                address: "h:1".into(),
                role: "leader".into(),
                ..PlacementMember::default()
            }],
            nodes: vec![NodeStatus { node_id: 1, state: "up".into(), ..NodeStatus::default() }],
            ranges: 1,
            under_replicated: 1,
            operators: vec![OperatorStatus {
                range_id: 1,
                description: "w".into(),
                reason: "y".into(),
            }],
            pending: vec![PendingWork { reason: "too few nodes".into() }],
            damage: vec!["d".into()],
            damage_states: Vec::new(),
            damage_node_ids: Vec::new(),
            waits_after_power_failure: None,
            power_failures: vec!["p".into()],
            misplaced_ranges: 2,
            misplaced_ranges_blocked: 1,
            leader_region: "r".into(),
            leader_region_notes: vec!["n".into()],
            slow_disks: vec!["s".into()],
            time_ahead_ms: 0,
            broken_links: Vec::new(),
        };
        let json = StatusJson::new(&status);
        assert_eq!(
            serde_json::to_string(&json).unwrap(),
            concat!(
                r#"{"cluster_id":"c","placement":[{"id":1,"address":"h:1","role":"leader","#,
                r#""last_contact_ms":null,"lag_entries":null}],"#,
                r#""nodes":1,"nodes_up":1,"ranges":1,"under_replicated":1,"#,
                r#""operators":[{"range_id":1,"description":"w","reason":"y"}],"#,
                r#""pending":[{"reason":"too few nodes"}],"damage":["d"],"#,
                r#""power_failures":["p"],"misplaced":2,"misplaced_blocked":1,"#,
                r#""leader_region":"r","leader_region_notes":["n"],"slow_disks":["s"]}"#
            )
        );
        let text = text(&json, &status);
        assert!(text.contains("2 with a replica in the other tier (1 blocked)"), "{text}");
        assert!(text.contains("too few nodes") && text.contains("(1 with too few live"), "{text}");
    }
}
