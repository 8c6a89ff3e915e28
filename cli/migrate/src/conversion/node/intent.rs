//! The record of an intent. The old one lacks the digest of the transaction's writes, and has the same format byte.

use rangedb_mvcc::record::LockRecord;

/// Format, kind, flags and start timestamp precede the digest.
const DIGEST_OFFSET: usize = 11;
/// Matches every attempt to commit the transaction, as the old release did.
const NO_DIGEST: [u8; 8] = [0; 8];

/// Returns the new record, or why the bytes are not an old one. A record does not show whether it is converted: the
/// caller must know.
pub(super) fn convert(old: &[u8]) -> Result<Vec<u8>, String> {
    let (head, tail) = old.split_at_checked(DIGEST_OFFSET).ok_or("an intent is cut short")?;
    let record = [head, &NO_DIGEST, tail].concat();
    LockRecord::decode(&record).map_err(|error| error.to_string())?;
    Ok(record)
}
