//! The server of a generated service.

use super::BytesCodec;
use crate::codec::{BoundedCodec, decode_into};
use bytes::Bytes;
use prost::{Message, Name};
use std::convert::Infallible;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::codegen::tokio_stream::Stream;
use tonic::codegen::{BoxFuture, Service, StdError, http};
use tonic::server::{Grpc, NamedService};
use tonic::{Request, Response, Status, Streaming};

pub type Served = BoxFuture<http::Response<Body>, Infallible>;
type Answer<'a, R> = Pin<Box<dyn Future<Output = Result<Response<R>, Status>> + Send + 'a>>;
type Method<T, Q, R> = for<'a> fn(&'a T, Request<Q>) -> Answer<'a, R>;
type BytesHandler = Box<dyn FnOnce(Request<Bytes>) -> Answer<'static, Vec<u8>> + Send>;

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

/// Writes the function for a kind of call that has its own instance of tonic.
macro_rules! typed {
    ($kind:ident($request:ty) -> $response:ty) => {
        pub(crate) fn $kind<T, Q, R>(
            self,
            service: Arc<T>,
            method: Method<T, $request, $response>,
        ) -> Served
        where
            T: Send + Sync + 'static,
            Q: Name + Default + 'static,
            R: Message + 'static,
        {
            let handler =
                move |request: Request<$request>| async move { method(&service, request).await };
            let mut grpc = self.limits.grpc(BoundedCodec::<R, Q>::default());
            Box::pin(async move { Ok(grpc.$kind(Once(Some(handler)), self.request).await) })
        }
    };
}

impl<B: RequestBody> Call<B> {
    pub(crate) fn path(&self) -> &str {
        self.request.uri().path()
    }

    pub(crate) fn unimplemented(self) -> Served {
        Box::pin(async { Ok(Status::unimplemented("").into_http()) })
    }

    typed!(unary(Q) -> R);
    typed!(client_streaming(Streaming<Q>) -> R);
    typed!(server_streaming(Q) -> impl Stream<Item = Result<R, Status>> + Send + 'static);
    typed!(streaming(Streaming<Q>) -> impl Stream<Item = Result<R, Status>> + Send + 'static);

    pub(crate) fn unary_over_bytes<T, Q, R>(
        self,
        service: Arc<T>,
        method: Method<T, Q, R>,
    ) -> Served
    where
        T: Send + Sync + 'static,
        Q: Name + Default + 'static,
        R: Message + 'static,
    {
        let handler: BytesHandler = Box::new(move |request| {
            Box::pin(async move {
                let (metadata, extensions, encoded) = request.into_parts();
                let mut message = Q::default();
                decode_into(&mut message, encoded)?;
                let request = Request::from_parts(metadata, extensions, message);
                let (metadata, message, extensions) = method(&service, request).await?.into_parts();
                Ok(Response::from_parts(metadata, message.encode_to_vec(), extensions))
            })
        });
        serve_bytes(self.request.map(Body::new), self.limits, handler)
    }
}

fn serve_bytes(request: http::Request<Body>, limits: Limits, handler: BytesHandler) -> Served {
    Box::pin(async move { Ok(limits.grpc(BytesCodec).unary(Once(Some(handler)), request).await) })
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
