//! The data family: values that are too long for their write record. Format byte, then the value.

use crate::codec::Reader;
use crate::{MvccError, Result};
use bytes::{Buf, Bytes};
use rangedb_engine::Family;

const FORMAT: u8 = 1;

/// Encodes a value.
pub fn encode_value(value: &[u8]) -> Bytes {
    let mut record = Vec::with_capacity(1 + value.len());
    record.push(FORMAT);
    record.extend_from_slice(value);
    record.into()
}

/// Decodes a value. It shares the memory of the record.
pub fn decode_value(mut record: Bytes) -> Result<Bytes, MvccError> {
    Reader::with_format(Family::Data, &record, FORMAT)?;
    record.advance(1);
    Ok(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip() {
        for value in [&b""[..], b"v", &[0xff; 300]] {
            assert_eq!(decode_value(encode_value(value)), Ok(Bytes::copy_from_slice(value)));
        }
        assert!(matches!(
            decode_value(Bytes::new()).expect_err("empty"),
            MvccError::Damaged { .. }
        ));
        let newer = decode_value(Bytes::from_static(&[2, 1])).expect_err("newer");
        assert_eq!(newer, MvccError::NewerFormat { family: Family::Data, found: 2 });
    }
}
