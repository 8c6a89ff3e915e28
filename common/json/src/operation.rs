//! The operations of batches and commits.

use crate::binary::{InvalidMember, one_of, required_key};
use crate::forms::Member::{Is, May, Set};
use crate::forms::{Forms, KEY};
use rangedb_proto::v1::TransactionWrite;
use rangedb_proto::v1::conditional_operation::Operation;
use rangedb_proto::v1::transaction_write::{Check, Delete, DeleteRange, Increment, WriteOp};
use serde::Deserialize;
use utoipa::ToSchema;

/// `check`: no other transaction may change the key. `get`: only in `then` and `otherwise`. `delete_range`: deletes the
/// keys from `key` to `end`, before all other writes.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Op {
    Put,
    Delete,
    Check,
    Get,
    Increment,
    DeleteRange,
}

/// A write, or a read as part of a conditional batch.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Operation)]
pub struct OperationJson {
    #[schema(inline)]
    op: Op,
    key: Option<String>,
    key_base64: Option<String>,
    /// The first key behind those that a `delete_range` deletes.
    end: Option<String>,
    end_base64: Option<String>,
    /// A `delete_range` starts at the first key. Set it exactly if `key` is empty.
    from_first_key: Option<bool>,
    /// A `delete_range` includes the last key. Set it exactly if `end` is empty.
    to_last_key: Option<bool>,
    /// The value of a put.
    value: Option<String>,
    value_base64: Option<String>,
    /// What an increment adds to the number that the key has at the commit; 1 by default.
    by: Option<i64>,
    /// The increment is also a `check`. Set it at `snapshot` if the transaction has read the key.
    check: Option<bool>,
    /// The key of a put, or one that an increment creates, expires this long after the write.
    #[schema(minimum = 1, maximum = 316224000000u64)]
    ttl_ms: Option<u64>,
    /// Another name of `ttl_ms`: the one that entries have.
    #[schema(minimum = 1, maximum = 316224000000u64)]
    expires_in_ms: Option<u64>,
}

/// A put, a delete, a check, an increment, or the deletion of a span.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = Write)]
pub struct WriteJson(OperationJson);

/// `without_value` are the other operations.
macro_rules! forms {
    ($($without_value:literal),*) => {
        &[
            KEY,
            &[
                &[Is("op", &["put"]), Set("value"), May("ttl_ms")],
                &[Is("op", &["put"]), Set("value_base64"), May("ttl_ms")],
                &[Is("op", &["put"]), Set("value"), Set("expires_in_ms")],
                &[Is("op", &["put"]), Set("value_base64"), Set("expires_in_ms")],
                &[Is("op", &["increment"]), May("by"), May("check"), May("ttl_ms")],
                &[Is("op", &["increment"]), May("by"), May("check"), Set("expires_in_ms")],
                &[Is("op", &["delete_range"]), Set("end"), May("from_first_key"), May("to_last_key")],
                &[
                    Is("op", &["delete_range"]),
                    Set("end_base64"),
                    May("from_first_key"),
                    May("to_last_key"),
                ],
                &[Is("op", &[$($without_value),*])],
            ],
        ]
    };
}

pub(crate) const OPERATION_FORMS: Forms = forms!("delete", "check", "get");
pub(crate) const WRITE_FORMS: Forms = forms!("delete", "check");

impl OperationJson {
    /// Fails if a member is missing, or does not belong to the operation.
    pub(crate) fn into_operation(self) -> Result<Operation, InvalidMember> {
        let ttl_ms = self.checked_ttl_ms()?;
        if self.op != Op::Increment && (self.by.is_some() || self.check.is_some()) {
            return Err(InvalidMember::new("op", "only an increment has `by` and `check`"));
        }
        if self.op != Op::DeleteRange && self.from_first_key.or(self.to_last_key).is_some() {
            let message = "only a `delete_range` has `from_first_key` and `to_last_key`";
            return Err(InvalidMember::new("op", message));
        }
        let key = required_key(self.key, self.key_base64)?;
        let end = one_of("end", self.end, self.end_base64)?;
        if end.is_some() != (self.op == Op::DeleteRange) {
            let message =
                "a `delete_range` needs `end` or `end_base64`, and no other operation has them";
            return Err(InvalidMember::new("end", message));
        }
        let op = match (self.op, one_of("value", self.value, self.value_base64)?) {
            (Op::Put, Some(value)) => WriteOp::Put(value),
            (Op::Put, None) => {
                return Err(InvalidMember::new("value", "a put needs `value` or `value_base64`"));
            }
            (_, Some(_)) => return Err(InvalidMember::new("value", "only a put has a value")),
            (Op::Delete, None) => WriteOp::Delete(Delete {}),
            (Op::DeleteRange, None) => WriteOp::DeleteRange(DeleteRange {
                end: end.unwrap_or_default(),
                from_first_key: self.from_first_key == Some(true),
                to_last_key: self.to_last_key == Some(true),
            }),
            (Op::Check, None) => WriteOp::Check(Check {}),
            (Op::Increment, None) => {
                let (delta, check) = (self.by.unwrap_or(1), self.check == Some(true));
                WriteOp::Increment(Increment { delta, check })
            }
            (Op::Get, None) => return Ok(Operation::Get(key)),
        };
        Ok(Operation::Write(TransactionWrite { key, write_op: Some(op), ttl_ms }))
    }

    /// 0 if the key does not expire.
    fn checked_ttl_ms(&self) -> Result<u64, InvalidMember> {
        let message = match self.ttl_ms.or(self.expires_in_ms) {
            Some(_) if !matches!(self.op, Op::Put | Op::Increment) => {
                "only a put or an increment has a time to live"
            }
            Some(_) if self.ttl_ms.is_some() && self.expires_in_ms.is_some() => {
                "use either `ttl_ms` or `expires_in_ms`"
            }
            Some(0) => {
                "the time to live must be at least 1 ms; leave it out for a key that does not expire"
            }
            ttl_ms => return Ok(ttl_ms.unwrap_or(0)),
        };
        Err(InvalidMember::new("ttl_ms", message))
    }
}

impl WriteJson {
    /// Fails for a `get`, and for an invalid operation.
    pub fn into_write(self) -> Result<TransactionWrite, InvalidMember> {
        match self.0.into_operation()? {
            Operation::Write(write) => Ok(write),
            Operation::Get(_) => {
                Err(InvalidMember::new("op", "only `then` and `otherwise` may contain a `get`"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(text: &str) -> Result<TransactionWrite, String> {
        let json: WriteJson = crate::from_slice(text.as_bytes()).map_err(|it| it.to_string())?;
        json.into_write().map_err(|invalid| invalid.message)
    }

    #[test]
    fn a_write_has_the_members_of_its_operation() {
        let put = || WriteOp::Put(vec![0xff].into());
        let increment = |delta| WriteOp::Increment(Increment { delta, check: false });
        let span_to = |end: &'static str| {
            WriteOp::DeleteRange(DeleteRange {
                end: end.into(),
                from_first_key: false,
                to_last_key: end.is_empty(),
            })
        };
        for (text, op, ttl_ms) in [
            (r#"{"op":"delete_range","key":"k","end":"l"}"#, span_to("l"), 0),
            (
                r#"{"op":"delete_range","key":"k","end_base64":"","to_last_key":true}"#,
                span_to(""),
                0,
            ),
            (r#"{"op":"put","key":"k","value_base64":"/w==","ttl_ms":null}"#, put(), 0),
            (r#"{"op":"put","key":"k","value_base64":"/w==","ttl_ms":30000}"#, put(), 30_000),
            (
                r#"{"op":"put","key":"k","value_base64":"/w==","expires_in_ms":30000}"#,
                put(),
                30_000,
            ),
            (r#"{"op":"delete","key_base64":"aw=="}"#, WriteOp::Delete(Delete {}), 0),
            (r#"{"op":"increment","key":"k"}"#, increment(1), 0),
            (r#"{"op":"increment","key":"k","by":null}"#, increment(1), 0),
            (r#"{"op":"increment","key":"k","by":0}"#, increment(0), 0),
        ] {
            let expected = TransactionWrite { key: "k".into(), write_op: Some(op), ttl_ms };
            assert_eq!(write(text), Ok(expected));
        }
        for (text, words) in [
            (r#"{"op":"delete_range","key":"k"}"#, "needs `end`"),
            (r#"{"op":"delete","key":"k","end":"l"}"#, "no other operation"),
            (r#"{"op":"delete","key":"k","to_last_key":true}"#, "only a `delete_range`"),
            (r#"{"op":"put","key":"k"}"#, "a put needs `value`"),
            (r#"{"op":"delete","key":"k","value":"v"}"#, "only a put has a value"),
            (
                r#"{"op":"delete","key":"k","ttl_ms":1}"#,
                "only a put or an increment has a time to live",
            ),
            (r#"{"op":"put","key":"k","value":"v","ttl_ms":0}"#, "at least 1 ms"),
            (
                r#"{"op":"put","key":"k","value":"","ttl_ms":1,"expires_in_ms":1}"#,
                "either `ttl_ms`",
            ),
            (r#"{"op":"get","key":"k"}"#, "may contain a `get`"),
            (r#"{"op":"put","value":"v"}"#, "either `key`"),
            (r#"{"op":"put","key":"k","key_base64":"aw==","value":"v"}"#, "use either `key`"),
            (r#"{"op":"put","key_base64":"!","value":"v"}"#, "not valid base64"),
            (r#"{"op":"put","kye":"k","value":"v"}"#, "unknown field `kye`"),
        ] {
            let refused = write(text).unwrap_err();
            assert!(refused.contains(words), "{refused}");
        }
    }
}
