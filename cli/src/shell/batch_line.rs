//! The writes of a `BATCH` line. Invariant: its words are read one by one, so a line that is refused has cost no more
//! memory than the largest batch.

use super::grammar::is_operation;
use super::words::{Quoting, Word};
use crate::data::batch::{Write, Writes};
use crate::data::keys::Encoding;
use crate::support::exit::Failure;
use std::time::Duration;

pub const UNCLOSED: &str = "a quote must be closed, at the end of a word";

/// The writes of `PUT k1 v1 DELETE k2`, whose first word is taken already. As in the CLI, a batch with only one such
/// word may have several keys after it.
pub fn writes(
    mut is_put: bool,
    words: impl Iterator<Item = Word>,
    ttl: Option<Duration>,
    encoding: Encoding,
) -> Result<Vec<Write>, Failure> {
    let (mut writes, mut key) = (Writes::default(), None);
    // The number of the present operation, and of its words so far.
    let (mut operation, mut count) = (1, 0);
    let size = |is_put| if is_put { 2 } else { 1 };
    for word in words {
        if word.quoting == Quoting::Unclosed {
            return Err(Failure::usage(UNCLOSED));
        }
        if is_operation(&word) {
            if count != size(is_put) {
                return Err(malformed(operation, is_put));
            }
            (is_put, operation, count) = (word.is("put"), operation + 1, 0);
            continue;
        }
        count += 1;
        let bytes = encoding.bytes(word.argument())?;
        match key.take() {
            Some(key) => writes.add(Write { key, value: Some(bytes), ttl, end: None })?,
            None if is_put => key = Some(bytes),
            None => writes.add(Write { key: bytes, value: None, ttl: None, end: None })?,
        }
    }
    if key.is_some() || (operation > 1 && count != size(is_put)) {
        return Err(malformed(operation, is_put));
    }
    writes.finish()
}

fn malformed(operation: usize, is_put: bool) -> Failure {
    let form = if is_put { "PUT KEY VALUE" } else { "DELETE KEY" };
    Failure::usage(format!(
        "operation {operation} of the batch is not `{form}`; quote keys and values that contain blanks, or that are \
         the words PUT, DELETE or DEL"
    ))
}
