//! Divides the body of a request into messages, and frames responses for gRPC.

use crate::error::Error;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use prost::{DecodeError, Message};
use tonic::Code;

/// Before each message of gRPC: a flag for compression, and the length.
pub const PREFIX_BYTES: usize = 5;

/// The parts of a body, or encoded messages. Nothing is read after an error.
pub type Chunks = BoxStream<'static, Result<Bytes, Error>>;

/// What a response needs of [`Message`], in a form that can be erased.
pub trait Encodable: Send + Sync {
    fn length(&self) -> usize;
    fn append_to(&self, frame: &mut Vec<u8>);
}

impl<T: Message> Encodable for T {
    fn length(&self) -> usize {
        self.encoded_len()
    }

    fn append_to(&self, frame: &mut Vec<u8>) {
        self.encode_raw(frame);
    }
}

/// A response of any type, so that the code that sends it is compiled once.
pub struct AnyResponse(Box<dyn Encodable>);

pub fn erase(response: impl Message + 'static) -> AnyResponse {
    AnyResponse(Box::new(response))
}

impl Encodable for AnyResponse {
    fn length(&self) -> usize {
        self.0.length()
    }

    fn append_to(&self, frame: &mut Vec<u8>) {
        self.0.append_to(frame);
    }
}

/// A message with its prefix. `length` is its `encoded_len`.
/// Fails if the message is larger than clients can receive.
pub fn framed(message: &impl Encodable, length: usize) -> Result<Bytes, Error> {
    let advice = "an answer has at most 2 GiB; ask for fewer keys at a time";
    let prefix =
        i32::try_from(length).map_err(|_| Error::other(Code::ResourceExhausted, advice))?;
    let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_i32(prefix);
    message.append_to(&mut frame);
    Ok(frame.into())
}

/// The messages in the body of a gRPC call. The body has passed the gateway's admission, which limits their length and
/// decompresses gzip.
pub fn read_messages(body: Chunks) -> Chunks {
    let reader = Reader { body, received: Bytes::new() };
    let next = |mut reader: Reader| async move {
        let message = reader.next_message().await?;
        Ok::<_, Error>(message.map(|message| (message, reader)))
    };
    stream::try_unfold(reader, next).boxed()
}

/// A whole body.
pub async fn read_body(mut body: Chunks, bytes_max: usize) -> Result<Bytes, Error> {
    let mut all = BytesMut::new();
    while let Some(chunk) = body.try_next().await? {
        if all.len() + chunk.len() > bytes_max {
            return Err(Error::RequestTooLarge);
        }
        all.extend_from_slice(&chunk);
    }
    Ok(all.freeze())
}

struct Reader {
    body: Chunks,
    /// The rest of the last chunk.
    received: Bytes,
}

impl Reader {
    async fn next_message(&mut self) -> Result<Option<Bytes>, Error> {
        if !self.receive().await? {
            return Ok(None);
        }
        let mut prefix = self.take(PREFIX_BYTES).await?;
        if prefix.get_u8() != 0 {
            return Err(Error::other(Code::Unimplemented, "the only compression is gzip"));
        }
        self.take(prefix.get_u32() as usize).await.map(Some)
    }

    /// Waits until some bytes are there. False at the end of the body.
    async fn receive(&mut self) -> Result<bool, Error> {
        while self.received.is_empty() {
            let Some(chunk) = self.body.try_next().await? else { return Ok(false) };
            self.received = chunk;
        }
        Ok(true)
    }

    async fn take(&mut self, length: usize) -> Result<Bytes, Error> {
        if self.received.len() >= length {
            return Ok(self.received.split_to(length));
        }
        let mut all = BytesMut::with_capacity(length);
        while all.len() < length {
            if !self.receive().await? {
                return Err(Error::other(
                    Code::InvalidArgument,
                    "the request ends within a message",
                ));
            }
            let part = self.received.len().min(length - all.len());
            all.extend_from_slice(&self.received.split_to(part));
        }
        Ok(all.freeze())
    }
}

/// Decodes a request without its prefix.
pub fn decode<T: Message + Default>(mut request: Bytes) -> Result<T, Error> {
    let mut message = T::default();
    message.merge(&mut request).map_err(malformed)?;
    Ok(message)
}

fn malformed(error: DecodeError) -> Error {
    Error::other(Code::InvalidArgument, error)
}
