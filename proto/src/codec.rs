//! A codec that rejects messages whose lists would take far more memory than their encoded size.
//!
//! An empty list element has two bytes on the wire and up to 200 bytes in memory, so a message of a few MiB could take
//! several hundred MiB. The codec therefore counts the elements before it decodes a message.
//!
//! Most requests of clients have stricter limits, which are checked later with better error messages.

use bytes::{Buf as _, Bytes};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost::{DecodeError, Message, Name, decode_length_delimiter};
use std::marker::PhantomData;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The limits for one kind of request.
struct ListLimits {
    /// Maximum number of fields in the message itself.
    fields_max: usize,
    /// The field numbers that lead to nested lists.
    paths: &'static [&'static [u32]],
    /// Maximum number of fields in all messages on those paths.
    nested_max: usize,
}

/// Maximum number of operations in one list of a Share or Pipeline.
pub const PIPELINE_OPERATIONS_MAX: usize = 16_384;
/// Slightly more than the limit of a transaction, so that a request just above that limit gets the more specific error.
const TRANSACTION_FIELDS_MAX: usize = 1_000_100;
const CALL_FIELDS_MAX: usize = 20_000;

/// The limits for the request with this name, if it has any.
fn list_limits(message: &str) -> Option<ListLimits> {
    let flat = |fields_max| ListLimits { fields_max, paths: &[], nested_max: 0 };
    Some(match message {
        "PipelineRequest" => {
            // The BatchGet, Batch, Conditional or Commit of each operation, and the reads of that Commit.
            let paths: &[&[u32]] = &[&[1, 6], &[1, 9], &[1, 10], &[1, 11, 3]];
            ListLimits { paths, nested_max: 500_000, ..flat(PIPELINE_OPERATIONS_MAX) }
        }
        "BatchGetRequest" | "ConditionalRequest" | "QueryRequest" | "CreateLinkRequest" => {
            flat(CALL_FIELDS_MAX)
        }
        "ExecuteRequest" => {
            // The parameters of the query.
            ListLimits { paths: &[&[1]], nested_max: CALL_FIELDS_MAX, ..flat(CALL_FIELDS_MAX) }
        }
        "PutUserRequest" | "PutRoleRequest" | "CreateApiKeyRequest" => flat(CALL_FIELDS_MAX),
        "SplitAtKeysRequest" | "BeginAgainRequest" | "LocateRequest" => flat(CALL_FIELDS_MAX),
        "BatchRequest" | "AcquireRequest" => flat(TRANSACTION_FIELDS_MAX),
        "CommitRequest" => ListLimits {
            fields_max: TRANSACTION_FIELDS_MAX,
            // The reads.
            paths: &[&[3]],
            nested_max: TRANSACTION_FIELDS_MAX,
        },
        _ => return None,
    })
}

/// Like `tonic_prost::ProstCodec`, with limits.
#[derive(Clone, Debug)]
pub struct BoundedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for BoundedCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for BoundedCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Name + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = FnEncoder<T>;
    type Decoder = FnDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        FnEncoder(encode)
    }

    fn decoder(&mut self) -> Self::Decoder {
        FnDecoder(decode)
    }
}

/// Buffers start small, because each unary call has two of them. A stream sends when it has collected 32 KiB.
fn buffer_settings() -> BufferSettings {
    BufferSettings::new(512, 32 << 10)
}

/// An encoder that calls a function.
pub struct FnEncoder<T>(pub(crate) fn(&T, &mut EncodeBuf<'_>));

impl<T> Encoder for FnEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, bytes: &mut EncodeBuf<'_>) -> Result<(), Status> {
        (self.0)(&message, bytes);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

/// A decoder that calls a function.
pub struct FnDecoder<U>(pub(crate) fn(Bytes) -> Result<U, Status>);

impl<U> Decoder for FnDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        (self.0)(bytes.copy_to_bytes(bytes.remaining())).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

/// Grows the buffer once, so that a large message is not copied again.
#[inline]
pub(crate) fn encode(message: &impl Message, buffer: &mut EncodeBuf<'_>) {
    buffer.reserve(message.encoded_len());
    message.encode_raw(buffer);
}

#[inline]
pub(crate) fn decode<U: Name + Default>(mut encoded: Bytes) -> Result<U, Status> {
    #[inline(never)]
    fn malformed(error: DecodeError) -> Status {
        Status::internal(error.to_string())
    }
    check_lists(U::NAME, &encoded)?;
    // `Message::decode` does the same, as one more function for each type.
    let mut message = U::default();
    message.merge(&mut encoded).map_err(malformed)?;
    Ok(message)
}

fn check_lists(name: &str, message: &[u8]) -> Result<(), Status> {
    list_limits(name).map_or(Ok(()), |limits| limits.check(message))
}

impl ListLimits {
    fn check(&self, message: &[u8]) -> Result<(), Status> {
        let (mut own, mut nested) = (0, 0);
        for (number, content) in fields(message) {
            own += 1;
            nested += count_nested(number, content, self.paths, 0);
            for (found, max) in [(own, self.fields_max), (nested, self.nested_max)] {
                if found > max {
                    let text = format!("the request has more than {max} elements in a list");
                    return Err(Status::invalid_argument(text));
                }
            }
        }
        Ok(())
    }
}

/// Counts the fields in a field that lies on one of the paths at this depth, and in those of them that do, too. The
/// paths of a message differ only in their second step, so the steps need not be matched as a whole.
fn count_nested(number: u32, content: &[u8], paths: &[&[u32]], depth: usize) -> usize {
    if !paths.iter().any(|path| path.get(depth) == Some(&number)) {
        return 0;
    }
    fields(content).map(|(number, it)| 1 + count_nested(number, it, paths, depth + 1)).sum()
}

/// The number and content of each field. Stops at malformed data, which the decoder reports later.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        let (number, wire_type) = decode_key(&mut message).ok()?;
        let length = match wire_type {
            WireType::Varint => decode_varint(&mut message).map(|_| 0).ok()?,
            WireType::SixtyFourBit => 8,
            WireType::LengthDelimited => decode_length_delimiter(&mut message).ok()?,
            // The fields of a group are counted like others.
            WireType::StartGroup | WireType::EndGroup => 0,
            WireType::ThirtyTwoBit => 4,
        };
        Some((number, message.split_off(..length)?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::pipeline_operation::Operation;
    use crate::v1::{
        BatchGetRequest, CommitRequest, PipelineOperation, PipelineRequest, TransactionReads,
    };

    fn check<M: Message + Name>(message: &M) -> Result<(), Status> {
        let limits = list_limits(M::NAME).unwrap();
        limits.check(&message.encode_to_vec())
    }

    #[test]
    fn empty_elements_are_counted_before_they_take_memory() {
        let pipeline = |count| PipelineRequest { operations: vec![Default::default(); count] };
        check(&pipeline(PIPELINE_OPERATIONS_MAX)).unwrap();
        let refused = check(&pipeline(PIPELINE_OPERATIONS_MAX + 1)).unwrap_err();
        assert!(refused.message().contains("more than 16384 elements"), "{refused}");
    }

    #[test]
    fn elements_of_nested_lists_are_counted() {
        let keys = vec![Default::default(); 10_000];
        let batch = Operation::BatchGet(BatchGetRequest { keys, context: None });
        let operation = PipelineOperation { operation: Some(batch), ..Default::default() };
        let pipeline = |count| PipelineRequest { operations: vec![operation.clone(); count] };
        check(&pipeline(49)).unwrap();
        check(&pipeline(50)).unwrap_err();
        let keys = vec![Default::default(); TRANSACTION_FIELDS_MAX + 1];
        let reads = Some(TransactionReads { keys, spans: Vec::new() });
        let commit = CommitRequest { reads, ..Default::default() };
        check(&commit).unwrap_err();
        let operation = Some(Operation::Commit(commit));
        let operations = vec![PipelineOperation { operation, ..Default::default() }];
        check(&PipelineRequest { operations }).unwrap_err();
    }

    #[test]
    fn invalid_bytes_end_the_count() {
        assert_eq!(fields(&[0x0a, 5, 1]).count(), 0);
        assert_eq!(fields(&[0x08, 1, 0x0b, 0x0a, 1, 7, 0x0c, 0x0f]).count(), 4);
        assert_eq!(fields(&[0xff; 20]).count(), 0);
    }
}
