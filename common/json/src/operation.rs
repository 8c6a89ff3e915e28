//! The operations of batches and commits.

use crate::binary::{InvalidMember, one_of, required_key};
use crate::forms::Member::{Is, May, Set};
use crate::forms::{Forms, KEY};
use bytes::Bytes;
use serde::Deserialize;
use std::time::Duration;
use utoipa::ToSchema;

/// What a write does to its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOp {
    Put {
        value: Bytes,
        ttl: Option<Duration>,
    },
    Delete,
    /// Only requires that no other transaction changes the key.
    Check,
    Increment {
        by: i64,
        ttl: Option<Duration>,
        check: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub key: Bytes,
    pub op: WriteOp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    Write(Write),
    Get(Bytes),
}

/// `check`: no other transaction may change the key. `get`: only in `then` and `otherwise`.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Op {
    Put,
    Delete,
    Check,
    Get,
    Increment,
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

/// A put, a delete, a check or an increment.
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
                &[Is("op", &[$($without_value),*])],
            ],
        ]
    };
}

pub(crate) const OPERATION_FORMS: Forms = forms!("delete", "check", "get");
pub(crate) const WRITE_FORMS: Forms = forms!("delete", "check");

impl OperationJson {
    /// Fails if a member is missing, or does not belong to the operation.
    pub fn into_operation(self) -> Result<Operation, InvalidMember> {
        let ttl = self.ttl()?;
        if self.op != Op::Increment && (self.by.is_some() || self.check.is_some()) {
            return Err(InvalidMember::new("op", "only an increment has `by` and `check`"));
        }
        let key = required_key(self.key, self.key_base64)?;
        let op = match (self.op, one_of("value", self.value, self.value_base64)?) {
            (Op::Put, Some(value)) => WriteOp::Put { value, ttl },
            (Op::Put, None) => {
                return Err(InvalidMember::new("value", "a put needs `value` or `value_base64`"));
            }
            (_, Some(_)) => return Err(InvalidMember::new("value", "only a put has a value")),
            (Op::Delete, None) => WriteOp::Delete,
            (Op::Check, None) => WriteOp::Check,
            (Op::Increment, None) => WriteOp::Increment {
                by: self.by.unwrap_or(1),
                ttl,
                check: self.check == Some(true),
            },
            (Op::Get, None) => return Ok(Operation::Get(key)),
        };
        Ok(Operation::Write(Write { key, op }))
    }

    fn ttl(&self) -> Result<Option<Duration>, InvalidMember> {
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
            ttl_ms => return Ok(ttl_ms.map(Duration::from_millis)),
        };
        Err(InvalidMember::new("ttl_ms", message))
    }
}

impl WriteJson {
    /// Fails for a `get`, and for an invalid operation.
    pub fn into_write(self) -> Result<Write, InvalidMember> {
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

    fn write(text: &str) -> Result<Write, String> {
        let json: WriteJson = crate::from_slice(text.as_bytes()).map_err(|it| it.to_string())?;
        json.into_write().map_err(|invalid| invalid.message)
    }

    #[test]
    fn a_write_has_the_members_of_its_operation() {
        let put = |ttl| WriteOp::Put { value: vec![0xff].into(), ttl };
        let increment = |by| WriteOp::Increment { by, ttl: None, check: false };
        let ttl = Some(Duration::from_secs(30));
        for (text, op) in [
            (r#"{"op":"put","key":"k","value_base64":"/w==","ttl_ms":null}"#, put(None)),
            (r#"{"op":"put","key":"k","value_base64":"/w==","ttl_ms":30000}"#, put(ttl)),
            (r#"{"op":"put","key":"k","value_base64":"/w==","expires_in_ms":30000}"#, put(ttl)),
            (r#"{"op":"delete","key_base64":"aw=="}"#, WriteOp::Delete),
            (r#"{"op":"increment","key":"k"}"#, increment(1)),
            (r#"{"op":"increment","key":"k","by":null}"#, increment(1)),
            (r#"{"op":"increment","key":"k","by":0}"#, increment(0)),
        ] {
            assert_eq!(write(text), Ok(Write { key: "k".into(), op }));
        }
        for (text, words) in [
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
