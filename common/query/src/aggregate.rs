//! Aggregate functions, and their state for one group.

use crate::arithmetic::Operator;
use crate::encoding::{decode_exact, encode_exact};
use crate::evaluation::{Evaluated, Input};
use crate::expression::Expression;
use crate::framing::{take_array, take_part, write_part};
use crate::number::Number;
use crate::sum::{Base, SUM_BYTES_MAX, Sum};
use crate::value::Value;
use std::collections::BTreeSet;

/// The memory of a distinct value besides its encoding.
const DISTINCT_OVERHEAD_BYTES: usize = 48;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Function {
    Count,
    Sum,
    Average,
    Min,
    Max,
}

/// `count(*)` counts the keys.
#[derive(Clone, Debug, PartialEq)]
pub struct Aggregate {
    pub function: Function,
    pub of: Expression,
    /// Never for `min` and `max`, where it changes nothing.
    pub is_distinct: bool,
    /// Of its sum.
    pub base: Base,
}

impl Aggregate {
    /// The value that a row adds.
    pub fn operand<'a>(&'a self, input: &Input<'a>) -> Evaluated<'a, Value<'a>> {
        let value = self.of.value(input)?;
        let is_sum = matches!(self.function, Function::Sum | Function::Average);
        if is_sum && !matches!(value, Value::Number(_)) {
            input.wrong_type::<()>(&self.of, &value, "number")?;
        }
        Ok(value)
    }
}

/// What an aggregate has seen. Each function uses only some of the fields.
#[derive(Clone, Debug, Default)]
pub struct State {
    count: u64,
    sum: Sum,
    /// The exact encoding of the least or greatest value; empty if there is none.
    extreme: Box<[u8]>,
    distinct: Option<Box<DistinctValues>>,
}

/// Several ranges may have the same value, so the function is applied only after all pages are merged.
#[derive(Clone, Debug, Default)]
struct DistinctValues {
    encodings: BTreeSet<Box<[u8]>>,
    bytes: usize,
}

impl State {
    /// The most by which [`Self::bytes`] grows when the value is added.
    pub fn growth_max<'a>(aggregate: &Aggregate, value: impl FnOnce() -> Value<'a>) -> usize {
        let encoded_max = || (2 * value().text_len() + 3).max(32);
        match aggregate.function {
            _ if aggregate.is_distinct => encoded_max() + DISTINCT_OVERHEAD_BYTES,
            Function::Count => 0,
            Function::Sum | Function::Average => SUM_BYTES_MAX,
            Function::Min | Function::Max => encoded_max(),
        }
    }

    /// Its size in memory, which is above that of what [`Self::write`] appends.
    pub fn bytes(&self) -> usize {
        let distinct = self.distinct.as_ref().map_or(0, |distinct| distinct.bytes);
        size_of::<Self>() + self.sum.heap_bytes() + self.extreme.len() + distinct
    }

    /// `scratch` saves an allocation for each value.
    pub fn add(&mut self, aggregate: &Aggregate, value: &Value<'_>, scratch: &mut Vec<u8>) {
        if aggregate.is_distinct {
            scratch.clear();
            encode_exact(value, scratch);
            self.keep_distinct(scratch);
        } else {
            self.apply(aggregate, value, scratch);
        }
    }

    fn keep_distinct(&mut self, encoded: &[u8]) {
        let distinct = self.distinct.get_or_insert_default();
        if distinct.encodings.insert(encoded.into()) {
            distinct.bytes += encoded.len() + DISTINCT_OVERHEAD_BYTES;
        }
    }

    fn apply(&mut self, aggregate: &Aggregate, value: &Value<'_>, scratch: &mut Vec<u8>) {
        let function = aggregate.function;
        match (function, value) {
            (_, Value::Null) => {}
            (Function::Count, _) => self.count += 1,
            (Function::Sum | Function::Average, Value::Number(number)) => {
                self.count += 1;
                self.sum.add(*number, aggregate.base);
            }
            (Function::Sum | Function::Average, _) => {}
            (Function::Min | Function::Max, _) => {
                scratch.clear();
                encode_exact(value, scratch);
                self.keep_extreme(function, scratch);
            }
        }
    }

    fn keep_extreme(&mut self, function: Function, encoded: &[u8]) {
        let kept = &self.extreme[..];
        let is_beyond = if function == Function::Min { encoded < kept } else { encoded > kept };
        if !encoded.is_empty() && (kept.is_empty() || is_beyond) {
            self.extreme = encoded.into();
        }
    }

    pub fn write(&self, aggregate: &Aggregate, out: &mut Vec<u8>) {
        match aggregate.function {
            _ if aggregate.is_distinct => write_part(out, |out| {
                for encoded in self.distinct.iter().flat_map(|distinct| &distinct.encodings) {
                    write_part(out, |out| out.extend_from_slice(encoded));
                }
            }),
            Function::Count => out.extend_from_slice(&self.count.to_le_bytes()),
            Function::Sum | Function::Average => {
                out.extend_from_slice(&self.count.to_le_bytes());
                self.sum.write(out);
            }
            Function::Min | Function::Max => {
                write_part(out, |out| out.extend_from_slice(&self.extreme));
            }
        }
    }

    /// Adds a state that it takes from the start of the bytes.
    pub fn merge(&mut self, aggregate: &Aggregate, bytes: &mut &[u8]) -> Option<()> {
        let function = aggregate.function;
        if aggregate.is_distinct {
            let mut encodings = take_part(bytes)?;
            while !encodings.is_empty() {
                self.keep_distinct(take_part(&mut encodings)?);
            }
            return Some(());
        }
        if matches!(function, Function::Min | Function::Max) {
            self.keep_extreme(function, take_part(bytes)?);
            return Some(());
        }
        self.count = self.count.checked_add(u64::from_le_bytes(take_array(bytes)?))?;
        if function == Function::Count { Some(()) } else { self.sum.merge(bytes, aggregate.base) }
    }

    /// `None` if a page was malformed.
    pub fn into_result(mut self, aggregate: &Aggregate) -> Option<Value<'static>> {
        for encoded in self.distinct.take().into_iter().flat_map(|distinct| distinct.encodings) {
            self.apply(aggregate, &decode_exact(&mut &encoded[..])?, &mut Vec::new());
        }
        let count = Number::Integer(self.count.into());
        let total = || self.sum.total(aggregate.base).filter(|_| self.count > 0);
        let result = match aggregate.function {
            Function::Count => Some(Value::Number(count)),
            Function::Sum => total().map(Value::Number),
            Function::Average => {
                let divided = |total| match aggregate.base {
                    Base::Binary => Operator::Divide.apply(total, count),
                    Base::Decimal => Operator::Divide.apply_to_decimals(total, count),
                };
                total().and_then(divided).map(Value::Number)
            }
            Function::Min | Function::Max => decode_exact(&mut &self.extreme[..]),
        };
        Some(result.unwrap_or(Value::Null))
    }
}
