//! The callers and prefixes that cost most, as JSON. Pure.

use super::array;
use rangedb_json::encode_base64;
use rangedb_proto::v1::{CallCost, ListCallCostsResponse};
use serde_json::{Value, json};

pub fn costs_json(listed: &ListCallCostsResponse) -> Value {
    json!({
        "callers": array(&listed.callers, cost_json),
        "prefixes": array(&listed.prefixes, cost_json),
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
