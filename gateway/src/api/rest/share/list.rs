//! The body of `/share`.
//!
//! Invariant: each operation is converted as soon as it is decoded, so a list is refused at its first invalid operation,
//! and at the first one above the limit.

use super::super::batch::batch_call;
use super::super::idempotency::IdJson;
use super::super::json::{invalid_member, version};
use super::super::keys::context_at;
use super::super::transactions::{CommitJson, IsolationJson};
use rangedb_gateway_core::errors::Failure;
use rangedb_json::schema::Member::{May, Set};
use rangedb_json::schema::{BASE64_PATTERN, Choice, KEY, restrict};
use rangedb_json::{Batch, BatchJson, decode_base64, one_of, required_key};
use rangedb_proto::v1::condition::{Absent, Predicate};
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::{
    BatchGetRequest, BeginRequest, Condition, DeleteRequest, GetRequest, IncrementRequest,
    Isolation, PipelineOperation, PutRequest, RangeRequest, RequestContext,
};
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use std::fmt;
use tonic::Status;
use utoipa::ToSchema;

const OPERATIONS_MAX: usize = 1000;

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = SharedList)]
pub struct SharedListJson {
    #[serde(deserialize_with = "operations")]
    #[schema(value_type = Vec<CallJson>, max_items = 1000)]
    pub operations: Vec<PipelineOperation>,
}

/// One call. A `begin` stands alone, or beside the read that becomes the first one of its transaction.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = SharedCall)]
struct CallJson {
    /// The time limit of this call, from the receipt of the list.
    #[schema(maximum = 4294967295u64)]
    timeout_ms: Option<u32>,
    /// The W3C trace context of this call, instead of that of the request.
    traceparent: Option<String>,
    begin: Option<BeginJson>,
    get: Option<GetJson>,
    get_many: Option<GetManyJson>,
    range: Option<RangeJson>,
    put: Option<PutJson>,
    delete: Option<DeleteJson>,
    increment: Option<AddJson>,
    batch: Option<BatchJson>,
    commit: Option<CommitJson>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = SharedBegin)]
struct BeginJson {
    #[schema(inline)]
    isolation: Option<IsolationJson>,
    /// The time until the commit; 60 s by default.
    timeout_ms: Option<u64>,
    retry_token: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = SharedGet)]
struct GetJson {
    key: Option<String>,
    key_base64: Option<String>,
    /// A version, or the id of a transaction.
    #[schema(pattern = "^[0-9]{1,19}$")]
    at: Option<String>,
    max_age_ms: Option<u64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = SharedKey)]
struct KeyJson {
    key: Option<String>,
    key_base64: Option<String>,
}

/// Reads several keys from one snapshot.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = SharedGetMany)]
struct GetManyJson {
    keys: Vec<KeyJson>,
    #[schema(pattern = "^[0-9]{1,19}$")]
    at: Option<String>,
    max_age_ms: Option<u64>,
}

/// Reads the first page of a range.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = SharedRange)]
struct RangeJson {
    start: Option<String>,
    start_base64: Option<String>,
    end: Option<String>,
    end_base64: Option<String>,
    #[schema(maximum = 65535)]
    limit: u16,
    reverse: Option<bool>,
    keys_only: Option<bool>,
    #[schema(pattern = "^[0-9]{1,19}$")]
    at: Option<String>,
    max_age_ms: Option<u64>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = SharedPut)]
struct PutJson {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    ttl_ms: Option<u64>,
    #[schema(pattern = "^[0-9]{1,19}$")]
    if_version: Option<String>,
    if_absent: Option<bool>,
    id: Option<IdJson>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = SharedDelete)]
struct DeleteJson {
    key: Option<String>,
    key_base64: Option<String>,
    #[schema(pattern = "^[0-9]{1,19}$")]
    if_version: Option<String>,
    if_absent: Option<bool>,
    id: Option<IdJson>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = SharedIncrement)]
struct AddJson {
    key: Option<String>,
    key_base64: Option<String>,
    /// 1 by default.
    by: Option<i64>,
    /// Only if the increment creates the key.
    ttl_ms: Option<u64>,
    id: Option<IdJson>,
}

const CALL: Choice = &[
    &[Set("begin")],
    &[Set("get"), May("begin")],
    &[Set("get_many"), May("begin")],
    &[Set("range"), May("begin")],
    &[Set("put")],
    &[Set("delete")],
    &[Set("increment")],
    &[Set("batch")],
    &[Set("commit")],
];
const VALUE: Choice = &[&[Set("value")], &[Set("value_base64")]];
const CONDITION: Choice = &[&[May("if_version")], &[Set("if_absent")]];
const START: Choice = &[&[May("start")], &[Set("start_base64")]];
const END: Choice = &[&[May("end")], &[Set("end_base64")]];

/// Adds the forms of these documents to their derived schemas.
pub fn refine(schemas: &mut Value) {
    // A reference has no type, which the forms need.
    for member in CALL.iter().copied().flatten() {
        if let Set(name) = member {
            schemas["SharedCall"]["properties"][*name]["type"] = json!(["object", "null"]);
        }
    }
    restrict(&mut schemas["SharedCall"], &[CALL]);
    for name in ["SharedGet", "SharedKey", "SharedIncrement"] {
        restrict(&mut schemas[name], &[KEY]);
    }
    restrict(&mut schemas["SharedGetMany"], &[]);
    restrict(&mut schemas["SharedRange"], &[START, END]);
    restrict(&mut schemas["SharedPut"], &[KEY, VALUE, CONDITION]);
    restrict(&mut schemas["SharedDelete"], &[KEY, CONDITION]);
    schemas["SharedBegin"]["properties"]["retry_token"]["pattern"] = json!(BASE64_PATTERN);
}

fn operations<'de, D: Deserializer<'de>>(list: D) -> Result<Vec<PipelineOperation>, D::Error> {
    list.deserialize_seq(ListVisitor)
}

struct ListVisitor;

impl<'de> Visitor<'de> for ListVisitor {
    type Value = Vec<PipelineOperation>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of operations")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut operations = Vec::new();
        while let Some(call) = list.next_element::<CallJson>()? {
            let index = operations.len();
            if index == OPERATIONS_MAX {
                let message = format!("a list has more than {OPERATIONS_MAX} operations");
                return Err(A::Error::custom(message));
            }
            operations.push(call.into_operation(index as u64).map_err(|failure| {
                A::Error::custom(format!("operation {index}: {}", Status::from(failure).message()))
            })?);
        }
        Ok(operations)
    }
}

impl CallJson {
    fn into_operation(self, tag: u64) -> Result<PipelineOperation, Failure> {
        let is_read = self.get.is_some() || self.get_many.is_some() || self.range.is_some();
        let named = [
            self.get.map(GetJson::into_operation),
            self.get_many.map(GetManyJson::into_operation),
            self.range.map(RangeJson::into_operation),
            self.put.map(PutJson::into_operation),
            self.delete.map(DeleteJson::into_operation),
            self.increment.map(AddJson::into_operation),
            self.batch.map(batch_operation),
            self.commit.map(|commit| commit.into_request().map(Operation::Commit)),
        ];
        let mut named = named.into_iter().flatten();
        let operation = named.next().transpose()?;
        if named.next().is_some() || (operation.is_none() && self.begin.is_none()) {
            let message = "name one of `get`, `get_many`, `range`, `put`, `delete`, `increment`, \
                           `batch`, `commit` and `begin`";
            return Err(Failure::invalid("operations", message));
        }
        if self.begin.is_some() && operation.is_some() && !is_read {
            let message = "`begin` stands alone, or beside `get`, `get_many` or `range`";
            return Err(Failure::invalid("begin", message));
        }
        Ok(PipelineOperation {
            tag,
            timeout_ms: self.timeout_ms.unwrap_or_default(),
            operation,
            begin: self.begin.map(BeginJson::into_request).transpose()?,
            traceparent: self.traceparent.unwrap_or_default(),
        })
    }
}

impl BeginJson {
    fn into_request(self) -> Result<BeginRequest, Failure> {
        let retry_token = self.retry_token.unwrap_or_default();
        Ok(BeginRequest {
            isolation: self.isolation.map_or(Isolation::Serializable, Isolation::from).into(),
            timeout_ms: self.timeout_ms.unwrap_or_default(),
            retry_token: decode_base64("retry_token", &retry_token).map_err(invalid_member)?,
            ..BeginRequest::default()
        })
    }
}

impl GetJson {
    fn into_operation(self) -> Result<Operation, Failure> {
        let key = required_key(self.key, self.key_base64).map_err(invalid_member)?;
        Ok(Operation::Get(GetRequest { key, context: read_context(self.at, self.max_age_ms)? }))
    }
}

impl GetManyJson {
    fn into_operation(self) -> Result<Operation, Failure> {
        let keys = self.keys.into_iter().map(|it| required_key(it.key, it.key_base64));
        let keys = keys.collect::<Result<_, _>>().map_err(invalid_member)?;
        let context = read_context(self.at, self.max_age_ms)?;
        Ok(Operation::BatchGet(BatchGetRequest { keys, context }))
    }
}

impl RangeJson {
    fn into_operation(self) -> Result<Operation, Failure> {
        let start = one_of("start", self.start, self.start_base64).map_err(invalid_member)?;
        let end = one_of("end", self.end, self.end_base64).map_err(invalid_member)?;
        Ok(Operation::Range(RangeRequest {
            start: start.unwrap_or_default(),
            end: end.unwrap_or_default(),
            limit: self.limit.into(),
            reverse: self.reverse.unwrap_or_default(),
            keys_only: self.keys_only.unwrap_or_default(),
            context: read_context(self.at, self.max_age_ms)?,
            ..RangeRequest::default()
        }))
    }
}

impl PutJson {
    fn into_operation(self) -> Result<Operation, Failure> {
        let value = one_of("value", self.value, self.value_base64).map_err(invalid_member)?;
        let missing = || Failure::invalid("value", "a put needs `value` or `value_base64`");
        Ok(Operation::Put(PutRequest {
            key: required_key(self.key, self.key_base64).map_err(invalid_member)?,
            value: value.ok_or_else(missing)?,
            condition: condition(self.if_version, self.if_absent)?,
            context: self.id.map(IdJson::into_context).transpose()?,
            ttl_ms: self.ttl_ms.unwrap_or_default(),
            keep_value: false,
        }))
    }
}

impl DeleteJson {
    fn into_operation(self) -> Result<Operation, Failure> {
        Ok(Operation::Delete(DeleteRequest {
            key: required_key(self.key, self.key_base64).map_err(invalid_member)?,
            condition: condition(self.if_version, self.if_absent)?,
            context: self.id.map(IdJson::into_context).transpose()?,
        }))
    }
}

impl AddJson {
    fn into_operation(self) -> Result<Operation, Failure> {
        Ok(Operation::Increment(IncrementRequest {
            key: required_key(self.key, self.key_base64).map_err(invalid_member)?,
            delta: self.by,
            context: self.id.map(IdJson::into_context).transpose()?,
            ttl_ms: self.ttl_ms.unwrap_or_default(),
        }))
    }
}

fn batch_operation(batch: BatchJson) -> Result<Operation, Failure> {
    Ok(match batch_call(batch)? {
        Batch::Plain(message) => Operation::Batch(message),
        Batch::Conditional(message) => Operation::Conditional(message),
    })
}

fn read_context(
    at: Option<String>,
    max_age_ms: Option<u64>,
) -> Result<Option<RequestContext>, Failure> {
    Ok(context_at(at.map(|at| version("at", &at)).transpose()?, max_age_ms))
}

fn condition(
    if_version: Option<String>,
    if_absent: Option<bool>,
) -> Result<Option<Condition>, Failure> {
    let predicate = match (if_version, if_absent) {
        (None, None | Some(false)) => return Ok(None),
        (None, Some(true)) => Predicate::Absent(Absent {}),
        (Some(text), None) => Predicate::VersionIs(version("if_version", &text)?),
        (Some(_), Some(_)) => {
            return Err(Failure::invalid("if_version", "use either `if_version` or `if_absent`"));
        }
    };
    Ok(Some(Condition { predicate: Some(predicate) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(operations: &str) -> Result<Vec<PipelineOperation>, String> {
        let text = format!(r#"{{"operations":[{operations}]}}"#);
        let list = rangedb_json::from_slice::<SharedListJson>(text.as_bytes());
        list.map(|list| list.operations).map_err(|error| error.to_string())
    }

    #[test]
    fn a_write_is_a_retry_unless_it_says_otherwise() {
        let put = |more: &str| {
            format!(
                r#"{{"put":{{"key":"k","value":"","id":{{"key":"a","seen_version":"7"{more}}}}}}}"#
            )
        };
        let list = parse(&[put(""), put(r#","first_attempt":true"#)].join(",")).unwrap();
        let found = list.into_iter().map(|it| match it.operation {
            Some(Operation::Put(PutRequest { context: Some(context), .. })) => {
                (it.tag, context.seen_version, context.retry)
            }
            other => panic!("{other:?}"),
        });
        assert_eq!(found.collect::<Vec<_>>(), [(0, 7, true), (1, 7, false)]);
    }

    #[test]
    fn a_refusal_names_the_operation() {
        for (operation, words) in [
            ("{}", "name one of"),
            (r#"{"get":{"key":"k"},"delete":{"key":"k"}}"#, "name one of"),
            (r#"{"begin":{},"delete":{"key":"k"}}"#, "`begin` stands alone"),
            (r#"{"get":{"key":"k","at":"x"}}"#, "a string of digits"),
            (r#"{"put":{"key":"k"}}"#, "a put needs"),
        ] {
            let refused = parse(&format!(r#"{{"begin":{{}}}},{operation}"#)).unwrap_err();
            assert!(refused.starts_with("operation 1: ") && refused.contains(words), "{refused}");
        }
    }

    #[test]
    fn a_long_list_is_refused_before_its_rest_is_decoded() {
        let list = |length: usize| vec![r#"{"begin":{}}"#; length].join(",");
        assert_eq!(parse(&list(OPERATIONS_MAX)).unwrap().len(), OPERATIONS_MAX);
        let refused = parse(&(list(OPERATIONS_MAX + 1) + ",broken")).unwrap_err();
        assert!(refused.contains("more than 1000 operations"), "{refused}");
    }
}
