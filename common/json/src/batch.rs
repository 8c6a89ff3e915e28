//! Batches, their conditions and their results.

use crate::binary::{InvalidMember, one_of, required_key};
use crate::entry::{EntryJson, VersionNumber};
use crate::forms::Member::Set;
use crate::forms::{Forms, KEY};
use crate::operation::{OperationJson, WriteJson};
use rangedb_proto::v1::key_condition::{Absent, Predicate, Present};
use rangedb_proto::v1::{BatchRequest, ConditionalOperation, ConditionalRequest, KeyCondition};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The call that a batch is.
#[derive(Debug)]
pub enum Batch {
    Plain(BatchRequest),
    Conditional(ConditionalRequest),
}

/// A key and one other member.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Condition)]
struct ConditionJson {
    key: Option<String>,
    key_base64: Option<String>,
    /// The key has this version.
    #[schema(pattern = "^[1-9][0-9]{0,18}$")]
    version: Option<String>,
    /// The key has this value.
    value: Option<String>,
    value_base64: Option<String>,
    exists: Option<bool>,
}

pub(crate) const CONDITION_FORMS: Forms =
    &[KEY, &[&[Set("version")], &[Set("value")], &[Set("value_base64")], &[Set("exists")]]];

impl ConditionJson {
    fn into_condition(self) -> Result<KeyCondition, InvalidMember> {
        let key = required_key(self.key, self.key_base64)?;
        let value = one_of("value", self.value, self.value_base64)?;
        let predicate = match (self.version, value, self.exists) {
            (Some(version), None, None) => {
                Predicate::VersionIs(version.parse().map_err(|_| {
                    InvalidMember::new("version", "a version is a string of digits")
                })?)
            }
            (None, Some(value), None) => Predicate::ValueIs(value),
            (None, None, Some(true)) => Predicate::Present(Present {}),
            (None, None, Some(false)) => Predicate::Absent(Absent {}),
            _ => {
                let message = "a condition has a key and one of `version`, `value` and `exists`";
                return Err(InvalidMember::new("conditions", message));
            }
        };
        Ok(KeyCondition { key, predicate: Some(predicate) })
    }
}

/// Either `writes`, or `conditions` with `then` and `otherwise`.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = AnyBatch)]
pub struct BatchJson {
    /// Each key at most once.
    writes: Option<Vec<WriteJson>>,
    /// Together with `then` and `otherwise` at most 10,000.
    conditions: Option<Vec<ConditionJson>>,
    /// Applied if all conditions hold.
    then: Option<Vec<OperationJson>>,
    otherwise: Option<Vec<OperationJson>>,
}

impl BatchJson {
    pub fn into_batch(self) -> Result<Batch, InvalidMember> {
        let Self { writes, conditions, then, otherwise } = self;
        if conditions.is_none() && then.is_none() && otherwise.is_none() {
            let writes = convert_all(writes, WriteJson::into_write)?;
            return Ok(Batch::Plain(BatchRequest { writes }));
        }
        if writes.is_some() {
            let message = "with conditions, the writes belong to `then` or `otherwise`";
            return Err(InvalidMember::new("writes", message));
        }
        let operation = |json: OperationJson| {
            Ok(ConditionalOperation { operation: Some(json.into_operation()?) })
        };
        Ok(Batch::Conditional(ConditionalRequest {
            conditions: convert_all(conditions, ConditionJson::into_condition)?,
            then: convert_all(then, operation)?,
            otherwise: convert_all(otherwise, operation)?,
        }))
    }
}

fn convert_all<T, U>(
    list: Option<Vec<T>>,
    convert: fn(T) -> Result<U, InvalidMember>,
) -> Result<Vec<U>, InvalidMember> {
    list.into_iter().flatten().map(convert).collect()
}

/// The result of a batch with conditions. A key that does not exist is null.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ConditionalResult)]
pub struct ConditionalJson<'a> {
    /// All conditions held, and `then` was applied.
    pub succeeded: bool,
    pub version: VersionNumber,
    /// What the conditions were evaluated on, in their order.
    pub current: Vec<Option<EntryJson<'a>>>,
    /// The result of each `get`, in their order.
    pub values: Vec<Option<EntryJson<'a>>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn predicate(text: &str) -> Option<Predicate> {
        let json: ConditionJson = crate::from_slice(text.as_bytes()).ok()?;
        json.into_condition().ok()?.predicate
    }

    #[test]
    fn a_condition_has_one_predicate() {
        for (text, expected) in [
            (r#"{"key":"k","version":"1152921504606846976"}"#, Some(Predicate::VersionIs(1 << 60))),
            (r#"{"key":"k","exists":false}"#, Some(Predicate::Absent(Absent {}))),
            (r#"{"key":"k","value":""}"#, Some(Predicate::ValueIs("".into()))),
            (r#"{"key":"k"}"#, None),
            (r#"{"key":"k","exists":true,"value":"v"}"#, None),
            (r#"{"key":"k","version":7}"#, None),
            (r#"{"exists":true}"#, None),
        ] {
            assert_eq!(predicate(text), expected, "{text}");
        }
    }
}
