//! Indexes as JSON. Pure.

use rangedb_json::{InvalidMember, decode_base64, encode_base64};
use rangedb_proto::v1::{CreateIndexRequest, IndexStatus};
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewIndex {
    name: String,
    prefix_base64: String,
    fields: Vec<String>,
}

impl NewIndex {
    pub fn into_request(self) -> Result<CreateIndexRequest, InvalidMember> {
        let prefix = decode_base64("prefix_base64", &self.prefix_base64)?;
        Ok(CreateIndexRequest { name: self.name, prefix, fields: self.fields })
    }
}

pub fn index_json(status: &IndexStatus) -> Value {
    let index = status.index.clone().unwrap_or_default();
    json!({
        "name": index.name,
        "prefix_base64": encode_base64(&index.prefix),
        "fields": index.fields,
        "is_ready": status.ready,
        "replicas": status.replicas,
        "ready_replicas": status.ready_replicas,
        "down_replicas": status.down_replicas,
        "problems": status.problems,
    })
}
