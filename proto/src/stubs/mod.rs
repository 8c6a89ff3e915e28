//! What the generated clients and servers call. The wire format, the limits and the errors are those of tonic's code
//! with [`BoundedCodec`](crate::codec::BoundedCodec), but far less is compiled:
//!
//! * tonic is generic over the messages of a call, and takes some 300 functions for each side of each method. So calls
//!   share one instance, which sends a boxed message and receives bytes. Neither is copied. Only a side that receives
//!   or a client that sends a stream has its own instance.
//! * prost is generic over its buffer, so each crate would compile the encoders and decoders that it uses. [`Encode`]
//!   and [`Decode`] are compiled here, once.
//! * The traits of the servers have native `async fn`. With `#[async_trait]` the compiler proves again for each method
//!   that all futures below it are `Send`. The traits in [`crate::v1`] remain tonic's, because programs implement them.

pub(crate) mod client;
#[cfg(feature = "server")]
pub mod server;
#[cfg(all(test, feature = "server"))]
mod tests;

use crate::codec::buffer_settings;
use bytes::{Buf as _, Bytes};
use std::marker::PhantomData;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

pub(crate) trait Encode: Send + Sync + 'static {
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>);
}

pub(crate) trait Decode: Sized + Send + 'static {
    fn decode_from(encoded: Bytes) -> Result<Self, Status>;
}

/// Implements both traits for a request or a response.
macro_rules! message {
    ($message:ty) => {
        impl Encode for $message {
            #[inline(never)]
            fn encode_to(&self, buffer: &mut EncodeBuf<'_>) {
                crate::codec::encode(self, buffer);
            }
        }

        impl Decode for $message {
            #[inline(never)]
            fn decode_from(encoded: Bytes) -> Result<Self, Status> {
                crate::codec::decode(encoded)
            }
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/messages.rs"));

/// Not an alias: the compiler cannot prove that tonic's futures are `Send` if one of their parameters is a `dyn`.
struct AnyMessage(Box<dyn Encode>);

fn erase(message: impl Encode) -> AnyMessage {
    AnyMessage(Box::new(message))
}

impl Encode for AnyMessage {
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>) {
        self.0.encode_to(buffer);
    }
}

impl Decode for Bytes {
    fn decode_from(encoded: Bytes) -> Result<Self, Status> {
        Ok(encoded)
    }
}

/// Sends `E` and receives `D`.
pub(crate) struct StubCodec<E, D>(PhantomData<(E, D)>);

type SharedCodec = StubCodec<AnyMessage, Bytes>;

impl<E, D> Default for StubCodec<E, D> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<E: Encode, D: Decode> Codec for StubCodec<E, D> {
    type Encode = E;
    type Decode = D;
    type Encoder = StubCodec<E, ()>;
    type Decoder = StubCodec<(), D>;

    fn encoder(&mut self) -> Self::Encoder {
        StubCodec(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        StubCodec(PhantomData)
    }
}

impl<E: Encode> Encoder for StubCodec<E, ()> {
    type Item = E;
    type Error = Status;

    fn encode(&mut self, message: E, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_to(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

impl<D: Decode> Decoder for StubCodec<(), D> {
    type Item = D;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        D::decode_from(buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}
