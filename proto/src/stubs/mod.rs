//! What the generated clients and servers call. The wire format, the limits and the errors are those of tonic's code
//! with [`BoundedCodec`](crate::codec::BoundedCodec), but far less is compiled:
//!
//! * tonic is generic over the messages of a call, and takes some 300 functions for each side of each method. So calls
//!   share one instance, which carries boxed messages. Only clients of streaming methods, and servers that receive a
//!   stream, have their own.
//! * prost is generic over its buffer, so each crate would compile the encoders and decoders that it uses. Those behind
//!   `Wire` are compiled here, once.
//! * The traits of the servers have native `async fn`. With `#[async_trait]` the compiler proves again for each method
//!   that all futures below it are `Send`. The traits in [`crate::v1`] remain tonic's, because programs implement them.

pub(crate) mod client;
#[cfg(feature = "server")]
pub mod server;
#[cfg(test)]
#[cfg(feature = "server")]
mod tests;

use crate::codec::{FnDecoder, FnEncoder};
use bytes::Bytes;
use std::any::Any;
use tonic::Status;
use tonic::codec::{Codec, EncodeBuf};

/// A request or a response.
pub(crate) trait Wire: Any + Send + Sync {
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>);

    fn decode_from(encoded: Bytes) -> Result<AnyMessage, Status>
    where
        Self: Sized;

    /// Takes what `decode_from` of the same type has returned.
    fn restore(decoded: AnyMessage) -> Self
    where
        Self: Sized;
}

macro_rules! message {
    ($message:ty) => {
        impl Wire for $message {
            #[inline(never)]
            fn encode_to(&self, buffer: &mut EncodeBuf<'_>) {
                crate::codec::encode(self, buffer);
            }

            #[inline(never)]
            fn decode_from(encoded: Bytes) -> Result<AnyMessage, Status> {
                Ok(erase(crate::codec::decode::<Self>(encoded)?))
            }

            #[inline(never)]
            fn restore(decoded: AnyMessage) -> Self {
                let decoded: Box<dyn Any> = decoded.0;
                *decoded.downcast().expect("a message is restored as the type that was decoded")
            }
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/messages.rs"));

/// Not an alias: the compiler cannot prove that tonic's futures are `Send` if one of their parameters is a `dyn`.
pub(crate) struct AnyMessage(Box<dyn Wire>);

fn erase(message: impl Wire) -> AnyMessage {
    AnyMessage(Box::new(message))
}

/// Sends `E` and receives `D`.
pub(crate) struct StubCodec<E, D> {
    encode: fn(&E, &mut EncodeBuf<'_>),
    decode: fn(Bytes) -> Result<D, Status>,
}

type Decode = fn(Bytes) -> Result<AnyMessage, Status>;

/// The codec of the shared instance.
fn shared_codec(decode: Decode) -> StubCodec<AnyMessage, AnyMessage> {
    StubCodec { encode: |message: &AnyMessage, buffer| message.0.encode_to(buffer), decode }
}

impl<E: Wire, D: Wire> Default for StubCodec<E, D> {
    fn default() -> Self {
        Self { encode: E::encode_to, decode: |encoded| Ok(D::restore(D::decode_from(encoded)?)) }
    }
}

impl<E: Send + 'static, D: Send + 'static> Codec for StubCodec<E, D> {
    type Encode = E;
    type Decode = D;
    type Encoder = FnEncoder<E>;
    type Decoder = FnDecoder<D>;

    fn encoder(&mut self) -> Self::Encoder {
        FnEncoder(self.encode)
    }

    fn decoder(&mut self) -> Self::Decoder {
        FnDecoder(self.decode)
    }
}
