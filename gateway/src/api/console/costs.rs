//! The callers and prefixes that cost most, as JSON. Pure.

use rangedb_json::encode_base64;
use rangedb_proto::v1::{CallCost, ListCallCostsResponse};
use serde_json::{Value, json};

pub fn costs_json(listed: &ListCallCostsResponse) -> Value {
    json!({
        "callers": listed.callers.iter().map(cost_json).collect::<Value>(),
        "prefixes": listed.prefixes.iter().map(cost_json).collect::<Value>(),
        "total_cost": listed.total_cost,
        "gateways": listed.gateways,
        "missing_gateways": listed.missing_gateways,
    })
}

fn cost_json(cost: &CallCost) -> Value {
    json!({
        "caller": cost.caller,
        "operation": cost.operation,
        "prefix_base64": encode_base64(&cost.prefix),
        "requests": cost.requests,
        "rows_examined": cost.rows_examined,
        "size_bytes": cost.size_bytes,
        "cost": cost.cost,
    })
}
