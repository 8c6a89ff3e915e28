//! The server of a generated service.

use super::{AnyMessage, Decode, StubCodec, Wire, shared_codec};
use bytes::Bytes;
use std::convert::Infallible;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::codegen::tokio_stream::{Stream, StreamExt as _};
use tonic::codegen::{BoxFuture, Service, StdError, http};
use tonic::server::{Grpc, NamedService};
use tonic::{Request, Response, Status, Streaming};

pub type Served = BoxFuture<http::Response<Body>, Infallible>;
pub(crate) type Reply<R> = BoxFuture<Response<R>, Status>;
pub(crate) type AnyStream = Pin<Box<dyn Stream<Item = Result<AnyMessage, Status>> + Send>>;
/// A method of the service `T` that takes one request.
type Method<T, R> = fn(Arc<T>, Request<AnyMessage>) -> Reply<R>;
type Handler<R> = Box<dyn FnOnce(Request<AnyMessage>) -> Reply<R> + Send>;

/// The future of a method that takes a stream.
pub(crate) trait Answer<R>:
    Future<Output = Result<Response<R>, Status>> + Send + 'static
{
}

impl<R, F: Future<Output = Result<Response<R>, Status>> + Send + 'static> Answer<R> for F {}

pub trait RequestBody:
    tonic::codegen::Body<Data = Bytes, Error: Into<StdError> + Send> + Send + 'static
{
}

impl<B> RequestBody for B where
    B: tonic::codegen::Body<Data = Bytes, Error: Into<StdError> + Send> + Send + 'static
{
}

/// Passes a call to the method of `T` that its path names. Generated for each service.
pub trait Router<T> {
    const NAME: &'static str;

    fn route(service: Arc<T>, call: Call<impl RequestBody>) -> Served;
}

#[derive(Clone, Copy)]
struct Limits {
    request_bytes_max: usize,
    response_bytes_max: usize,
}

impl Limits {
    /// Those of tonic.
    const DEFAULT: Self = Self { request_bytes_max: 4 << 20, response_bytes_max: usize::MAX };

    fn grpc<C: Codec>(self, codec: C) -> Grpc<C> {
        Grpc::new(codec)
            .max_decoding_message_size(self.request_bytes_max)
            .max_encoding_message_size(self.response_bytes_max)
    }
}

pub struct Server<T, R> {
    service: Arc<T>,
    limits: Limits,
    router: PhantomData<R>,
}

impl<T, R> Server<T, R> {
    pub fn new(service: T) -> Self {
        Self::from_arc(Arc::new(service))
    }

    pub fn from_arc(service: Arc<T>) -> Self {
        Self { service, limits: Limits::DEFAULT, router: PhantomData }
    }

    #[must_use]
    pub fn max_decoding_message_size(mut self, bytes: usize) -> Self {
        self.limits.request_bytes_max = bytes;
        self
    }

    #[must_use]
    pub fn max_encoding_message_size(mut self, bytes: usize) -> Self {
        self.limits.response_bytes_max = bytes;
        self
    }
}

impl<T, R> Clone for Server<T, R> {
    fn clone(&self) -> Self {
        Self { service: Arc::clone(&self.service), ..*self }
    }
}

impl<T, R: Router<T>> NamedService for Server<T, R> {
    const NAME: &'static str = R::NAME;
}

impl<T, R: Router<T>, B: RequestBody> Service<http::Request<B>> for Server<T, R> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Served;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Served {
        R::route(Arc::clone(&self.service), Call { request, limits: self.limits })
    }
}

/// A call whose body has not been read.
pub struct Call<B> {
    request: http::Request<B>,
    limits: Limits,
}

impl<B: RequestBody> Call<B> {
    pub(crate) fn path(&self) -> &str {
        self.request.uri().path()
    }

    pub(crate) fn unimplemented(self) -> Served {
        Box::pin(async { Ok(Status::unimplemented("").into_http()) })
    }

    pub(crate) fn unary<T: Send + Sync + 'static>(
        self,
        service: Arc<T>,
        decode: Decode,
        method: Method<T, AnyMessage>,
    ) -> Served {
        self.shared_unary(decode, Box::new(move |request| method(service, request)))
    }

    fn shared_unary(self, decode: Decode, handler: Handler<AnyMessage>) -> Served {
        let mut grpc = self.limits.grpc(shared_codec(decode));
        Box::pin(async move { Ok(grpc.unary(Once(Some(handler)), self.request).await) })
    }

    pub(crate) fn server_streaming<T: Send + Sync + 'static>(
        self,
        service: Arc<T>,
        decode: Decode,
        method: Method<T, AnyStream>,
    ) -> Served {
        self.shared_server_streaming(decode, Box::new(move |request| method(service, request)))
    }

    fn shared_server_streaming(self, decode: Decode, handler: Handler<AnyStream>) -> Served {
        let mut grpc = self.limits.grpc(shared_codec(decode));
        Box::pin(async move { Ok(grpc.server_streaming(Once(Some(handler)), self.request).await) })
    }

    pub(crate) fn client_streaming<Q: Wire, R: Wire, A: Answer<R>>(
        self,
        method: impl FnOnce(Request<Streaming<Q>>) -> A + Send + 'static,
    ) -> Served {
        let mut grpc = self.limits.grpc(StubCodec::<R, Q>::default());
        let handler = Once(Some(|request| Box::pin(method(request))));
        Box::pin(async move { Ok(grpc.client_streaming(handler, self.request).await) })
    }

    pub(crate) fn streaming<Q: Wire, R: Wire, S, A: Answer<S>>(
        self,
        method: impl FnOnce(Request<Streaming<Q>>) -> A + Send + 'static,
    ) -> Served
    where
        S: Stream<Item = Result<R, Status>> + Send + 'static,
    {
        let mut grpc = self.limits.grpc(StubCodec::<R, Q>::default());
        Box::pin(async move { Ok(grpc.streaming(Once(Some(method)), self.request).await) })
    }
}

pub(crate) fn erase_all<R: Wire>(
    messages: impl Stream<Item = Result<R, Status>> + Send + 'static,
) -> AnyStream {
    Box::pin(messages.map(|message: Result<R, Status>| match message {
        Ok(message) => Ok(AnyMessage(Box::new(message))),
        Err(status) => Err(status),
    }))
}

/// The handler of one call, in the form that tonic takes.
struct Once<F>(Option<F>);

impl<F: FnOnce(Request<Q>) -> A, A: Future<Output = Result<R, Status>>, Q, R> Service<Request<Q>>
    for Once<F>
{
    type Response = R;
    type Error = Status;
    type Future = A;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Q>) -> A {
        self.0.take().expect("tonic calls a handler once")(request)
    }
}
