//! Encodings of values whose bytes sort as the values do. None is a prefix of another, so they can be joined.
//!
//! | value | after the tag of its type |
//! |---|---|
//! | null | nothing |
//! | boolean | 0 or 1 |
//! | number | the nearest double, in 8 bytes that sort |
//! | string | its bytes with `00` as `00 ff`, then `00 01` |
//!
//! The encoding for indexes is stored. It cuts strings, and has nothing after the tag of an object or array. The exact
//! encoding sorts and groups results. It adds the digits that a double lacks, and the text of objects and arrays.

use crate::framing::take_array;
use crate::json;
use crate::limits::INDEXED_STRING_BYTES_MAX;
use crate::number::Number;
use crate::value::Value;
use rangedb_types::Span;
use std::borrow::Cow;

const END: [u8; 2] = [0, 1];
const SIGN: u64 = 1 << 63;
/// From this size on, several integers have the same nearest double.
const ROUNDED_MIN: f64 = (1_u64 << 53) as f64;
/// What follows such a double in the exact encoding: the digits of a signed integer, or of an unsigned one below the
/// double; nothing; the digits of an unsigned integer above it.
const DIGITS: u8 = 0;
const NO_DIGITS: u8 = 1;
const DIGITS_ABOVE: u8 = 2;

/// Appends the encoding for indexes. Different values may have the same one, but a greater value never has a smaller one.
pub fn encode_for_index(value: &Value<'_>, out: &mut Vec<u8>) {
    out.push(value.type_tag());
    match value {
        Value::Null | Value::Composite(_) => {}
        Value::Boolean(boolean) => out.push(u8::from(*boolean)),
        Value::Number(number) => {
            let bits = number.to_f64().to_bits();
            out.extend_from_slice(
                &(if bits & SIGN == 0 { bits | SIGN } else { !bits }).to_be_bytes(),
            );
        }
        Value::String(bytes) => {
            write_bytes(&bytes[..bytes.len().min(INDEXED_STRING_BYTES_MAX)], out)
        }
    }
}

/// How the index encodings of all strings with this prefix begin.
pub(crate) fn index_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    encode_for_index(&Value::String(Cow::Borrowed(prefix)), &mut encoded);
    encoded.truncate(encoded.len() - END.len());
    encoded
}

/// The index encodings of all numbers, and those of all texts that begin as a number does.
pub fn mixture_spans() -> [Span; 2] {
    let numbers = Span::of_prefix(&[Value::Number(Number::Integer(0)).type_tag()]);
    [numbers, Span { start: index_prefix(b"-"), end: index_prefix(b":") }]
}

/// The length of the index encoding with which the bytes begin. `None` if they begin with none.
pub fn index_encoding_len(bytes: &[u8]) -> Option<usize> {
    let length = match bytes.first()? {
        1 | 5 => 1,
        2 => 2,
        3 => 9,
        4 => bytes.windows(2).position(|pair| pair == END)? + END.len(),
        _ => return None,
    };
    (length <= bytes.len()).then_some(length)
}

/// True if only equal values have this index encoding.
pub fn is_exact_in_index(mut encoding: &[u8]) -> bool {
    // That of a large number, an object or an array is only the start of the exact encoding.
    match decode_exact(&mut encoding) {
        Some(Value::String(bytes)) => bytes.len() < INDEXED_STRING_BYTES_MAX,
        value => value.is_some(),
    }
}

/// Appends the exact encoding.
pub(crate) fn encode_exact(value: &Value<'_>, out: &mut Vec<u8>) {
    match value {
        Value::String(bytes) => {
            out.push(value.type_tag());
            write_bytes(bytes, out);
        }
        Value::Composite(text) => {
            out.push(value.type_tag());
            json::write_compact(text, out);
            out.extend_from_slice(&END);
        }
        _ => encode_for_index(value, out),
    }
    match value {
        Value::Number(number) if number.to_f64().abs() < ROUNDED_MIN => {}
        Value::Number(Number::Integer(integer)) => {
            out.push(DIGITS);
            out.extend_from_slice(&(integer ^ i128::MIN).to_be_bytes());
        }
        Value::Number(number @ Number::Unsigned(integer)) => {
            let side = number.compare(Number::from_f64(number.to_f64()));
            if side.is_eq() {
                out.push(NO_DIGITS);
            } else {
                out.push(if side.is_lt() { DIGITS } else { DIGITS_ABOVE });
                out.extend_from_slice(&integer.to_be_bytes());
            }
        }
        Value::Number(Number::Float(_)) => out.push(NO_DIGITS),
        _ => {}
    }
}

/// Takes one exact encoding from the start of the bytes.
pub(crate) fn decode_exact(bytes: &mut &[u8]) -> Option<Value<'static>> {
    Some(match bytes.split_off_first()? {
        1 => Value::Null,
        2 => Value::Boolean(*bytes.split_off_first()? != 0),
        3 => Value::Number(read_number(bytes)?),
        4 => Value::String(Cow::Owned(read_bytes(bytes)?)),
        5 => Value::Composite(Cow::Owned(read_bytes(bytes)?)),
        _ => return None,
    })
}

fn read_number(bytes: &mut &[u8]) -> Option<Number> {
    let bits = u64::from_be_bytes(take_array(bytes)?);
    let float = f64::from_bits(if bits & SIGN == 0 { !bits } else { bits & !SIGN });
    let form = if float.abs() < ROUNDED_MIN { NO_DIGITS } else { *bytes.split_off_first()? };
    match form {
        NO_DIGITS => Some(Number::from_f64(float)),
        DIGITS if float <= i128::MAX as f64 => {
            Some(Number::Integer(i128::from_be_bytes(take_array(bytes)?) ^ i128::MIN))
        }
        _ => Number::from_whole(false, u128::from_be_bytes(take_array(bytes)?)),
    }
}

fn write_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    for part in bytes.split_inclusive(|byte| *byte == 0) {
        out.extend_from_slice(part);
        if part.last() == Some(&0) {
            out.push(0xff);
        }
    }
    out.extend_from_slice(&END);
}

fn read_bytes(encoded: &mut &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    loop {
        let zero = encoded.iter().position(|byte| *byte == 0)?;
        bytes.extend_from_slice(encoded.split_off(..zero)?);
        if encoded.split_off(..2)? == END {
            return Some(bytes);
        }
        bytes.push(0);
    }
}
