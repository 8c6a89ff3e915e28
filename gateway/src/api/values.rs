//! Translates stored values into public messages.

use rangedb_gateway_core::reads::ttl_ms;
use rangedb_placement_client::TimestampClient;
use rangedb_proto::internal::v1::{NodeEntry, NodeScanResult, NodeValue};
use rangedb_proto::v1::{GetResponse, KeyValueEntry, RangeResponse};
use rangedb_types::Timestamp;
use rangedb_types::delimiter::Delimiter;

/// The time to live that remains for a value that was just read.
pub fn remaining_ttl_ms(expiry_version: u64, timestamps: &TimestampClient) -> u64 {
    ttl_ms(expiry_version, || timestamps.estimate().unwrap_or(timestamps.latest_seen()))
}

pub fn get_response(value: NodeValue, timestamps: &TimestampClient) -> GetResponse {
    let NodeValue { found, value, version, expiry_version } = value;
    GetResponse { found, value, version, ttl_ms: remaining_ttl_ms(expiry_version, timestamps) }
}

pub fn get_responses(values: Vec<NodeValue>, timestamps: &TimestampClient) -> Vec<GetResponse> {
    values.into_iter().map(|value| get_response(value, timestamps)).collect()
}

pub fn range_response(page: NodeScanResult, delimiter: Option<Delimiter>) -> RangeResponse {
    let NodeScanResult { entries, read_version: version, count, .. } = page;
    let entry = |entry: NodeEntry| KeyValueEntry {
        ttl_ms: ttl_ms(entry.expiry_version, || Timestamp(version)),
        is_prefix: delimiter.is_some_and(|it| it.common_prefix(&entry.key).is_some()),
        key: entry.key,
        value: entry.value,
        version: entry.version,
    };
    let entries = entries.into_iter().map(entry).collect();
    RangeResponse { entries, version, count, delimited: delimiter.is_some() }
}
