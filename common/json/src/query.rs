//! Queries: the request, and the parts of a result. Invariant: parameters and cells are passed on as their text, so no
//! number is rounded.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

/// A query, with the values of its parameters.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Query)]
pub struct QueryJson {
    /// One `SELECT`, `EXPLAIN` or `DESCRIBE`. Text of users belongs into `parameters`.
    pub sql: String,
    /// The values of `$1`, `$2` and so on. `{"base64": "…"}` is a string of any bytes.
    #[serde(default)]
    #[schema(value_type = Vec<serde_json::Value>)]
    pub parameters: Vec<Box<RawValue>>,
    /// Scans every range, also if an index fits.
    #[serde(default)]
    pub no_index: bool,
    /// Asks for one page of `LIMIT` rows: empty or null for the first page, and otherwise the `cursor` of the previous one.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub cursor: Option<String>,
    /// Continues the `cursor` in the latest data, so that it never expires. Rows may then be missed or repeated.
    #[serde(default)]
    pub latest: bool,
}

/// A loop over pages often begins with null. Read as a missing member, that would end it after the first page.
fn null_as_empty<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Some(Option::<String>::deserialize(deserializer)?.unwrap_or_default()))
}

/// The work that a query has taken.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = QueryStatistics)]
pub struct StatisticsJson {
    /// The rows that storage nodes have read to evaluate the filter.
    pub rows_examined: u64,
    /// The ranges that were asked.
    pub ranges: u64,
    /// The size of the answers of storage nodes.
    pub bytes_received: u64,
    /// The indexes that at least one range has used.
    pub indexes: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_keep_their_digits() {
        let text =
            br#"{"sql": "", "parameters": [123456789012345678901234567890, [0.10, "a"], null]}"#;
        let query: QueryJson = crate::from_slice(text).unwrap();
        let texts: Vec<&str> = query.parameters.iter().map(|it| it.get()).collect();
        assert_eq!(texts, ["123456789012345678901234567890", r#"[0.10, "a"]"#, "null"]);
        for refused in ["{}", r#"{"sql":"","parameters":"a"}"#, r#"{"sql":"","params":[]}"#] {
            assert!(crate::from_slice::<QueryJson>(refused.as_bytes()).is_err(), "{refused}");
        }
    }
}
