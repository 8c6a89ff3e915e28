//! Reads values from a snapshot, within the limits of an answer.

use super::view::RangeSnapshot;
use crate::execution::error::RequestError;
use bytes::Bytes;
use rangedb_host::fault_point;
use rangedb_mvcc::{Page, ReadContext, ScanOptions, Value};
use rangedb_types::Span;
use rangedb_types::limits::MESSAGE_BYTES_MAX;

/// The values, in the order of the keys.
pub type GetResult = Result<Vec<Option<Value>>, RequestError>;

/// Maximum number of keys in one read of the engine, which bounds the memory for their values.
const KEYS_PER_READ: usize = 16;
/// Maximum bytes of values in one answer. The rest of a message is for its framing and for other answers.
const ANSWER_BYTES_MAX: usize = MESSAGE_BYTES_MAX - (4 << 20);

pub(super) fn page(
    view: &RangeSnapshot,
    span: &Span,
    context: ReadContext<'_>,
    options: &ScanOptions,
) -> Result<Page, RequestError> {
    fault_point!(thread "between a snapshot and its scan");
    Ok(rangedb_mvcc::scan(&*view.snapshot, &view.metadata.tombstones, span, context, options)?)
}

pub(super) fn values(
    view: &RangeSnapshot,
    keys: &[Bytes],
    context: ReadContext<'_>,
    bytes_max: usize,
) -> GetResult {
    let tombstones = &view.metadata.tombstones;
    if let [key] = keys {
        let value = rangedb_mvcc::get_and_cache(&*view.snapshot, tombstones, key, context)?;
        return first_within_limit(vec![value], bytes_max);
    }
    let mut answer = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    let limit = bytes_max.min(ANSWER_BYTES_MAX);
    let (mut rest, mut batch_size) = (keys, 1);
    while !rest.is_empty() {
        let (next, later) = rest.split_at(batch_size.min(rest.len()));
        let next: Vec<&[u8]> = next.iter().map(Bytes::as_ref).collect();
        let values = rangedb_mvcc::multi_get(&*view.snapshot, tombstones, &next, context)?;
        if !add_within_limit(&mut answer, values, &mut bytes, limit) {
            break;
        }
        rest = later;
        // Large values are read one by one, so that none is read that does not fit.
        batch_size = if bytes / answer.len() * KEYS_PER_READ <= limit { KEYS_PER_READ } else { 1 };
    }
    first_within_limit(answer, bytes_max)
}

/// Fails with `AnswerTooLarge` if the first value alone exceeds `bytes_max`. Only the first value of an answer is added
/// regardless of its size.
fn first_within_limit(answer: Vec<Option<Value>>, bytes_max: usize) -> GetResult {
    match answer.first() {
        Some(Some(first)) if first.bytes.len() > bytes_max => {
            Err(RequestError::AnswerTooLarge(first.bytes.len() as u64))
        }
        _ => Ok(answer),
    }
}

/// Adds values until the answer is full, but at least one of any size. False once it is full: the gateway requests the
/// missing keys again.
fn add_within_limit(
    answer: &mut Vec<Option<Value>>,
    values: Vec<Option<Value>>,
    bytes: &mut usize,
    limit: usize,
) -> bool {
    for value in values {
        *bytes += value.as_ref().map_or(0, |value| value.bytes.len());
        if *bytes > limit && !answer.is_empty() {
            return false;
        }
        answer.push(value);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::Timestamp;

    #[test]
    fn an_answer_is_cut_at_its_limit_and_holds_at_least_one_value() {
        let value = |len: usize| {
            Some(Value { bytes: Bytes::from(vec![0; len]), version: Timestamp(1), expiry: None })
        };
        let (mut answer, mut bytes) = (Vec::new(), 0);
        assert!(add_within_limit(&mut answer, vec![value(101)], &mut bytes, 100));
        assert!(!add_within_limit(&mut answer, vec![value(1), None], &mut bytes, 100));
        assert_eq!(answer.len(), 1);
        assert_eq!(first_within_limit(answer.clone(), 100), Err(RequestError::AnswerTooLarge(101)));
        assert_eq!(first_within_limit(answer, 101).unwrap().len(), 1);
        let (mut answer, mut bytes) = (Vec::new(), 0);
        let values = vec![value(50), None, value(50), value(1), None];
        assert!(!add_within_limit(&mut answer, values, &mut bytes, 100));
        assert_eq!(answer.len(), 3);
    }
}
