//! The overview of a cluster as JSON: findings, servers, their parts with figures, and changes of ranges. Pure.

use super::array;
use rangedb_diagnosis::{
    ClusterFacts, ServerKind, Survey, SurveyedProcess, SurveyedServer, diagnose,
};
use rangedb_proto::v1::NodeStatus;
use rangedb_service::inspection::{ProcessReport, RequestCounts};
use serde_json::{Value, json};

/// Running and blocked changes that are listed.
const LISTED_CHANGES_MAX: usize = 100;
/// Kinds of requests, at gateways and at storage nodes. All others are counted without their durations, because some,
/// such as watches and locks, last as long as their clients like.
const READS: [&str; 7] = ["get", "batch_get", "range", "scan", "query", "history", "etcd_range"];
const WRITES: [&str; 11] = [
    "put",
    "delete",
    "delete_range",
    "increment",
    "batch",
    "conditional",
    "commit",
    "transaction_step",
    "etcd_put",
    "etcd_delete_range",
    "etcd_txn",
];
/// Results at a gateway for which the cluster is responsible, and not the request.
const FAILURES: [&str; 6] =
    ["unavailable", "deadline_exceeded", "unknown", "resource_exhausted", "internal", "data_loss"];

pub fn overview_json(survey: &Survey) -> Value {
    json!({
        "findings": diagnose(survey),
        "cluster": survey.cluster.as_ref().ok().map(cluster_json),
        "processes": array(&survey.processes, process_json),
        "servers": array(survey.servers(), |it| server_json(&it, survey)),
    })
}

fn server_json(server: &SurveyedServer, survey: &Survey) -> Value {
    let parts = survey.processes.iter().enumerate().filter(|(_, it)| server.contains(it));
    json!({
        "is_combined": server.is_combined,
        "responds": server.responds(),
        "parts": array(parts, |(index, _)| Value::from(index)),
    })
}

fn cluster_json(cluster: &ClusterFacts) -> Value {
    let status = &cluster.status;
    let sizes = || cluster.ranges.iter().filter_map(|range| range.size_bytes);
    let members = array(&status.placement, |it| json!({ "id": it.id, "role": it.role }));
    let moves = array(
        status.operators.iter().take(LISTED_CHANGES_MAX),
        |it| json!({ "range_id": it.range_id, "description": it.description, "reason": it.reason }),
    );
    let blocked = array(status.pending.iter().take(LISTED_CHANGES_MAX), |it| json!(it.reason));
    json!({
        "id": status.cluster_id,
        "members": members,
        "nodes": array(&status.nodes, node_json),
        "ranges": cluster.ranges.len(),
        "size_bytes": sizes().reduce(|sum, size| sum + size),
        "measured_ranges": sizes().count(),
        "moves": moves,
        "move_count": status.operators.len(),
        "blocked": blocked,
        "blocked_count": status.pending.len(),
    })
}

fn node_json(node: &NodeStatus) -> Value {
    // A new leader of placement has no heartbeat of a node that is down.
    let disk = (node.capacity_bytes > 0).then(|| {
        json!({ "used_bytes": node.used_bytes, "capacity_bytes": node.capacity_bytes, "state": node.disk })
    });
    json!({
        "id": node.node_id,
        "locality": [node.region, node.zone, node.rack],
        "state": node.state,
        "replicas": node.replicas,
        "leaders": node.leaders,
        "disk": disk,
        "tier": node.tier,
        "engine": node.engine,
        "sync_interval_ms": node.sync_interval_ms,
        "rejoining_replicas": node.rejoining_replicas,
    })
}

fn process_json(process: &SurveyedProcess) -> Value {
    json!({
        "kind": process.kind.name(),
        "id": process.id,
        "address": process.address,
        "figures": process.report.as_ref().ok().map(|report| figures_json(process.kind, report)),
    })
}

fn figures_json(kind: ServerKind, report: &ProcessReport) -> Value {
    let served = || report.requests.iter().filter(|it| it.server == kind.name());
    let of_kinds = |kinds: &[&str]| {
        let selected: Vec<_> = served().filter(|it| kinds.contains(&it.kind.as_str())).collect();
        durations_json(&selected)
    };
    let (mut requests, mut failures) = (0_u64, 0_u64);
    for counts in served() {
        requests += counts.count;
        for failure in FAILURES {
            failures += counts.results.get(failure).unwrap_or(&0);
        }
    }
    json!({
        "process": report.process,
        "release": report.software_version,
        "http_address": report.http_address,
        "is_ready": report.not_ready.is_none(),
        "is_encrypted": report.encryption.is_some(),
        "uptime_ms": report.uptime_ms,
        "memory_bytes": report.gauges.get("rangedb_process_resident_memory_bytes"),
        "connections": report.gauges.get("rangedb_grpc_connections"),
        "cpu_seconds": report.counters.get("rangedb_process_cpu_seconds_total"),
        "busy": report.load.as_ref().map(|load| f64::from(load.used_permille) / 1e3),
        "reads": of_kinds(&READS),
        "writes": of_kinds(&WRITES),
        "requests": requests,
        "failures": failures,
    })
}

/// Adds up kinds of one server, which all have the same buckets.
fn durations_json(kinds: &[&RequestCounts]) -> Value {
    let mut buckets = kinds.first().map(|first| first.buckets.clone()).unwrap_or_default();
    for kind in kinds.iter().skip(1) {
        buckets.iter_mut().zip(&kind.buckets).for_each(|(sum, (_, count))| sum.1 += count);
    }
    json!({ "count": kinds.iter().map(|kind| kind.count).sum::<u64>(), "buckets": buckets })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_has_only_its_own_requests_of_a_shared_process() {
        let counts = |server: &str, kind: &str, count: u64| RequestCounts {
            server: server.to_owned(),
            kind: kind.to_owned(),
            count,
            buckets: vec![(0.5, 1), (1.0, count)],
            results: [("not_found".to_owned(), 1), ("unavailable".to_owned(), 1)].into(),
        };
        let requests = vec![
            counts("gateway", "get", 2),
            counts("gateway", "range", 3),
            counts("gateway", "watch", 4),
            counts("node", "get", 9),
        ];
        let figures =
            figures_json(ServerKind::Gateway, &ProcessReport { requests, ..Default::default() });
        assert_eq!(figures["reads"], json!({ "count": 5, "buckets": [[0.5, 2], [1.0, 5]] }));
        assert_eq!(figures["writes"], json!({ "count": 0, "buckets": [] }));
        assert_eq!(figures["requests"], 9);
        assert_eq!(figures["failures"], 3);
    }
}
