//! The keys with the most conflicts as JSON. Pure.

use super::array;
use rangedb_json::encode_base64;
use rangedb_proto::v1::{ContendedKey, ListContendedKeysResponse};
use serde_json::{Value, json};

pub fn conflicts_json(listed: &ListContendedKeysResponse) -> Value {
    json!({ "keys": array(&listed.keys, key_json), "missing_node_ids": listed.missing_node_ids })
}

fn key_json(contended: &ContendedKey) -> Value {
    json!({ "key_base64": encode_base64(&contended.key), "conflicts": contended.conflicts })
}
