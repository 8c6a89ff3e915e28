//! Links and exports as JSON. Pure.

use super::array;
use rangedb_json::encode_base64;
use rangedb_proto::v1::{ReplicationExport, ReplicationLink, ReplicationStatus};
use serde_json::{Value, json};

/// The warnings are left out, because the findings of the overview have them.
pub fn replication_json(status: &ReplicationStatus) -> Value {
    json!({
        "links": array(&status.links, link_json),
        "exports": array(&status.exports, export_json),
    })
}

fn link_json(link: &ReplicationLink) -> Value {
    json!({
        "name": link.name,
        "prefix_base64": encode_base64(&link.prefix),
        "endpoints": link.endpoints,
        "state": link.state().as_str_name().to_lowercase(),
        "two_way": link.two_way,
        "closed": link.closed,
        "source_version": link.source_version.to_string(),
        "lag_ms": link.lag_ms,
        "copied_bytes": link.copied_bytes,
        "total_bytes": link.total_bytes,
        "error": link.error,
    })
}

fn export_json(export: &ReplicationExport) -> Value {
    json!({
        "name": export.name,
        "prefix_base64": encode_base64(&export.prefix),
        "target_cluster_id": export.target_cluster_id,
        "held_age_ms": (!export.hold_expired).then_some(export.held_age_ms),
        "frozen": export.frozen,
    })
}
