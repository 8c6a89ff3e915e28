//! `admin nodes`: listing, draining and removing storage nodes.

use super::shared::plans::{ExecutionArgs, print_node};
use super::shared::wait;
use super::{Admin, read, written};
use crate::support::exit::Failure;
use crate::support::output;
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1::{
    DrainNodeRequest, ListNodesRequest, NodeStatus, RemoveNodeRequest, UndrainNodeRequest,
};
use serde::Serialize;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List all storage nodes with their state and load
    List,
    /// Move all replicas off a node, so that it can be removed
    Drain(Arguments),
    /// Cancel a drain
    Undrain(Arguments),
    /// Remove a node that is drained, or down and without replicas; for a server see `admin servers remove`
    Remove(Arguments),
}

#[derive(Debug, clap::Args)]
pub struct Arguments {
    #[arg(value_name = "ID")]
    node_id: u64,
    #[command(flatten)]
    execution: ExecutionArgs,
}

#[derive(Debug, Serialize)]
pub struct NodeJson {
    node_id: u64,
    address: String,
    zone: String,
    state: String,
    replicas: u64,
    leaders: u64,
    used_bytes: u64,
    /// 0 until the node has reported its disk to the present leader of placement.
    capacity_bytes: u64,
    region: String,
    rack: String,
    software_version: String,
    /// normal | low | tight | full | critical
    disk: String,
    /// A problem of the node, as a predicate whose subject is the node; empty if there is none.
    problem: String,
    /// How long acknowledged writes may stay unsynced; 0 if the node syncs every write.
    sync_interval_ms: u64,
    /// Replicas that do not vote after a power failure.
    rejoining_replicas: u64,
    /// hot | cold
    tier: String,
    /// rocksdb | btree | memory; empty until the node has reported it.
    engine: String,
    encrypted: bool,
    /// The use of the fullest of its CPU quota, processors, threads and disk. Null unless the node has just reported it.
    busy_percent: Option<u32>,
    http_address: Option<String>,
}

impl NodeJson {
    pub fn new(node: &NodeStatus) -> Self {
        Self {
            node_id: node.node_id,
            address: node.address.clone(),
            zone: node.zone.clone(),
            state: node.state.clone(),
            replicas: node.replicas,
            leaders: node.leaders,
            used_bytes: node.used_bytes,
            capacity_bytes: node.capacity_bytes,
            region: node.region.clone(),
            rack: node.rack.clone(),
            software_version: node.software_version.clone(),
            disk: node.disk.clone(),
            problem: node.problem.clone(),
            sync_interval_ms: node.sync_interval_ms,
            rejoining_replicas: node.rejoining_replicas,
            tier: if node.tier.is_empty() { "hot".to_owned() } else { node.tier.clone() },
            engine: node.engine.clone(),
            encrypted: node.encrypted,
            busy_percent: node.busy_permille.map(|permille| permille / 10),
            http_address: Some(node.http_address.clone()).filter(|it| !it.is_empty()),
        }
    }
}

pub async fn run(command: Command, mut admin: Admin) -> Result<(), Failure> {
    let (plan, state) = match command {
        Command::List => {
            let listed = read(admin.client.list_nodes(ListNodesRequest {}).await)?;
            let nodes = listed.nodes.iter().map_to_vec(NodeJson::new);
            return output::print(admin.output, &nodes, |nodes| text(nodes));
        }
        Command::Drain(Arguments { node_id, execution }) => {
            let request = DrainNodeRequest { node_id, dry_run: execution.dry_run };
            let mut plan = written(admin.client.drain_node(request).await)?;
            if execution.wait {
                wait::for_drain(&mut admin, node_id).await?;
                plan.replicas_left = 0;
            }
            // An earlier drain of the same node may still be running.
            let is_done = plan.steps.is_empty() && plan.replicas_left == 0;
            (plan, execution.state(is_done))
        }
        Command::Undrain(Arguments { node_id, execution }) => {
            let request = UndrainNodeRequest { node_id, dry_run: execution.dry_run };
            (written(admin.client.undrain_node(request).await)?, execution.state(true))
        }
        Command::Remove(Arguments { node_id, execution }) => {
            let request = RemoveNodeRequest { node_id, dry_run: execution.dry_run };
            (written(admin.client.remove_node(request).await)?, execution.state(true))
        }
    };
    print_node(admin.output, plan, state)
}

pub fn text(nodes: &[NodeJson]) -> String {
    let head = [
        "NODE", "ADDRESS", "ZONE", "STATE", "REPLICAS", "LEADERS", "USED", "CAPACITY", "DISK",
        "TIER", "ENGINE", "BUSY", "HTTP",
    ];
    let row = |node: &NodeJson| {
        let if_reported = |text: String| if node.capacity_bytes > 0 { text } else { "-".into() };
        vec![
            node.node_id.to_string(),
            node.address.clone(),
            node.zone.clone(),
            node.state.clone(),
            node.replicas.to_string(),
            node.leaders.to_string(),
            if_reported(indicatif::BinaryBytes(node.used_bytes).to_string()),
            if_reported(indicatif::BinaryBytes(node.capacity_bytes).to_string()),
            if_reported(node.disk.clone()),
            node.tier.clone(),
            match (node.engine.as_str(), node.encrypted) {
                ("", _) => "-".to_owned(),
                (engine, true) => format!("{engine}, encrypted"),
                (engine, false) => engine.to_owned(),
            },
            node.busy_percent.map_or_else(|| "-".to_owned(), |percent| format!("{percent} %")),
            node.http_address.clone().unwrap_or_else(|| "-".to_owned()),
        ]
    };
    let mut text = output::table(&head, nodes.iter().map_to_vec(row));
    for node in nodes.iter().filter(|node| !node.problem.is_empty()) {
        text.push_str(&format!("\nnode {} {}", node.node_id, node.problem));
    }
    for NodeJson { node_id, sync_interval_ms, rejoining_replicas, .. } in nodes {
        if *sync_interval_ms > 0 {
            text.push_str(&format!("\nnode {node_id} syncs writes every {sync_interval_ms} ms"));
        }
        if *rejoining_replicas > 0 {
            text.push_str(&format!(
                "\nnode {node_id} has had a power failure; replicas that do not vote yet: {rejoining_replicas}"
            ));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_fields_of_nodes_are_stable() {
        let node = NodeStatus {
            node_id: 3,
            address: "h:1".into(),
            zone: "z".into(),
            state: "up".into(),
            replicas: 4,
            leaders: 1,
            used_bytes: 5,
            capacity_bytes: 6,
            ..NodeStatus::default()
        };
        let json = serde_json::to_string(&[NodeJson::new(&node)]).unwrap();
        let promised = concat!(
            r#"[{"node_id":3,"address":"h:1","zone":"z","state":"up","replicas":4,"leaders":1,"#,
            r#""used_bytes":5,"capacity_bytes":6,"#
        );
        assert!(json.starts_with(promised), "{json}");
    }

    #[test]
    fn problems_of_nodes_are_shown_below_the_table() {
        let problem = "cannot be reached at h:1";
        let node = NodeStatus { node_id: 3, problem: problem.into(), ..NodeStatus::default() };
        let text = text(&[NodeJson::new(&node)]);
        assert!(text.ends_with("\nnode 3 cannot be reached at h:1"), "{text}");
    }
}
