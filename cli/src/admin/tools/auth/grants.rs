//! Grants as text and JSON.

use crate::support::output::BytesJson;
use bytes::Bytes;
use rangedb_auth::Grant;
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1;
use serde::Serialize;

/// A grant as JSON. The prefix is like a key: text, or base64 if it is not valid UTF-8.
#[derive(Clone, Debug, Serialize)]
pub struct GrantJson {
    action: String,
    #[serde(flatten)]
    prefix: BytesJson,
}

impl GrantJson {
    pub fn new(grant: &v1::Grant) -> Self {
        Self { action: grant.action.clone(), prefix: BytesJson("prefix", grant.prefix.clone()) }
    }

    /// `ACTION:PREFIX`, as in the arguments.
    pub fn text(&self) -> String {
        let Self { action, prefix } = self;
        if prefix.1.is_empty() { format!("{action}-all") } else { format!("{action}:{prefix}") }
    }
}

/// All grants on one line.
pub fn joined(grants: &[GrantJson]) -> String {
    grants.iter().map_to_vec(GrantJson::text).join(", ")
}

/// The message for a grant of the arguments.
pub fn to_wire(grant: Grant) -> v1::Grant {
    let (action, all_keys) = (grant.action.to_string(), grant.prefix.is_empty());
    v1::Grant { action, prefix: Bytes::from(grant.prefix), all_keys }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_have_the_same_text_in_arguments_and_output() {
        for text in ["write:/orders/", "read-all", "admin:é"] {
            let grant = GrantJson::new(&to_wire(text.parse().unwrap()));
            assert_eq!(grant.text(), text);
        }
        let binary = GrantJson::new(&to_wire("read:\u{1}".parse().unwrap()));
        assert_eq!(
            serde_json::to_string(&binary).unwrap(),
            r#"{"action":"read","prefix":"\u0001"}"#
        );
    }
}
