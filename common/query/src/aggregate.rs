//! Aggregate functions, and their state for one group.

use crate::encoding::{decode_exact, encode_exact};
use crate::filter::Source;
use crate::framing::{take_array, take_part, write_part};
use crate::number::Number;
use crate::sum::{SUM_BYTES_MAX, Sum};
use crate::value::Value;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Function {
    Count,
    Sum,
    Average,
    Min,
    Max,
}

/// `count(*)` counts the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Aggregate {
    pub function: Function,
    pub of: Source,
}

/// What an aggregate has seen. Each function uses only some of the fields.
#[derive(Clone, Debug, Default)]
pub struct State {
    count: u64,
    sum: Sum,
    /// The exact encoding of the least or greatest value; empty if there is none.
    extreme: Vec<u8>,
}

impl State {
    /// The most by which [`Self::bytes`] grows when the value is added.
    pub fn growth_max<'a>(function: Function, value: impl FnOnce() -> Value<'a>) -> usize {
        match function {
            Function::Count => 0,
            Function::Sum | Function::Average => SUM_BYTES_MAX,
            Function::Min | Function::Max => match value() {
                Value::String(bytes) | Value::Composite(bytes) => 2 * bytes.len() + 3,
                _ => 32,
            },
        }
    }

    /// Its size in memory, which is above that of what [`Self::write`] appends.
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.sum.heap_bytes() + self.extreme.len()
    }

    /// `scratch` saves an allocation for each value.
    pub fn add(&mut self, function: Function, value: &Value<'_>, scratch: &mut Vec<u8>) {
        match (function, value) {
            (_, Value::Null) => {}
            (Function::Count, _) => self.count += 1,
            (Function::Sum | Function::Average, Value::Number(number)) => {
                self.count += 1;
                self.sum.add(*number);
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
            self.extreme = encoded.to_vec();
        }
    }

    pub fn write(&self, function: Function, out: &mut Vec<u8>) {
        match function {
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
    pub fn merge(&mut self, function: Function, bytes: &mut &[u8]) -> Option<()> {
        if matches!(function, Function::Min | Function::Max) {
            self.keep_extreme(function, take_part(bytes)?);
            return Some(());
        }
        self.count = self.count.checked_add(u64::from_le_bytes(take_array(bytes)?))?;
        if function == Function::Count { Some(()) } else { self.sum.merge(bytes) }
    }

    pub fn result(&self, function: Function) -> Value<'static> {
        let total = || self.sum.total().filter(|_| self.count > 0);
        let result = match function {
            Function::Count => Some(Value::Number(Number::Integer(self.count.into()))),
            Function::Sum => total().map(Value::Number),
            Function::Average => total().map(|total| Value::Number(quotient(total, self.count))),
            Function::Min | Function::Max => decode_exact(&mut &self.extreme[..]),
        };
        result.unwrap_or(Value::Null)
    }
}

fn quotient(total: Number, count: u64) -> Number {
    match total {
        Number::Integer(total) if total % i128::from(count) == 0 => {
            Number::Integer(total / i128::from(count))
        }
        _ => Number::from_f64(total.to_f64() / count as f64),
    }
}
