//! What the generated clients and servers call. The wire format, the limits and the errors are those of tonic's code
//! with [`BoundedCodec`](crate::codec::BoundedCodec), but far less is compiled:
//!
//! * tonic is generic over the messages of a call, and takes some 300 functions for each side of each method. So calls
//!   share one instance, which carries boxed messages. Only calls with a stream of requests, and clients that receive
//!   a stream, have their own.
//! * What remains for each method is a macro, because a generic function or closure would be compiled for each.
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
                Ok(AnyMessage(Box::new(crate::codec::decode::<Self>(encoded)?)))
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
pub(crate) struct AnyMessage(pub(crate) Box<dyn Wire>);

/// Replaces the message of a request.
macro_rules! map_request {
    ($request:expr, |$message:ident| $replacement:expr) => {{
        let (metadata, extensions, $message) = $request.into_parts();
        tonic::Request::from_parts(metadata, extensions, $replacement)
    }};
}
pub(crate) use map_request;

/// Replaces the message in the result of a call.
macro_rules! map_response {
    ($result:expr, |$message:ident| $replacement:expr) => {
        match $result {
            Ok(response) => {
                let (metadata, $message, extensions) = response.into_parts();
                Ok(tonic::Response::from_parts(metadata, $replacement, extensions))
            }
            Err(status) => Err(status),
        }
    };
}
pub(crate) use map_response;

/// Sends `E` and receives `D`.
pub(crate) struct StubCodec<E, D> {
    encode: fn(&E, &mut EncodeBuf<'_>),
    decode: fn(Bytes) -> Result<D, Status>,
}

type Decode = fn(Bytes) -> Result<AnyMessage, Status>;

fn encode_any(message: &AnyMessage, buffer: &mut EncodeBuf<'_>) {
    message.0.encode_to(buffer);
}

fn decode_as<D: Wire>(encoded: Bytes) -> Result<D, Status> {
    Ok(D::restore(D::decode_from(encoded)?))
}

/// The codec of the shared instance.
fn shared_codec(decode: Decode) -> StubCodec<AnyMessage, AnyMessage> {
    StubCodec { encode: encode_any, decode }
}

impl<E: Wire, D: Wire> Default for StubCodec<E, D> {
    fn default() -> Self {
        Self { encode: E::encode_to, decode: decode_as::<D> }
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
