//! The client's side of a call with one request.

use super::{AnyMessage, Decode, StubCodec, Wire, decode_as, encode_any, shared_codec};
use tonic::client::{Grpc, GrpcService};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body, StdError};
use tonic::{GrpcMethod, Request, Response, Status, Streaming};

/// The body of a client's method.
macro_rules! call {
    (unary, $grpc:expr, $path:expr, $request:expr, $response:ty) => {{
        use $crate::stubs::{AnyMessage, Wire, client::send, map_request, map_response};
        let request = map_request!($request, |message| AnyMessage(Box::new(message)));
        let result = send($grpc, $path, request, <$response as Wire>::decode_from).await;
        map_response!(result, |message| <$response as Wire>::restore(message))
    }};
    (server_streaming, $grpc:expr, $path:expr, $request:expr, $response:ty) => {{
        use $crate::stubs::{AnyMessage, client::open, map_request};
        let request = map_request!($request, |message| AnyMessage(Box::new(message)));
        open::<_, $response>($grpc, $path, request).await
    }};
}
pub(crate) use call;

pub(crate) async fn send<T>(
    grpc: &mut Grpc<T>,
    path: &'static str,
    request: Request<AnyMessage>,
    decode: Decode,
) -> Result<Response<AnyMessage>, Status>
where
    T: GrpcService<tonic::body::Body>,
    T::ResponseBody: Send + 'static,
    <T::ResponseBody as Body>::Error: Into<StdError>,
{
    if let Err(error) = grpc.ready().await {
        return Err(not_ready(error.into()));
    }
    let request = with_method(request, path);
    grpc.unary(request, PathAndQuery::from_static(path), shared_codec(decode)).await
}

pub(crate) async fn open<T, R: Wire>(
    grpc: &mut Grpc<T>,
    path: &'static str,
    request: Request<AnyMessage>,
) -> Result<Response<Streaming<R>>, Status>
where
    T: GrpcService<tonic::body::Body>,
    T::ResponseBody: Send + 'static,
    <T::ResponseBody as Body>::Error: Into<StdError>,
{
    if let Err(error) = grpc.ready().await {
        return Err(not_ready(error.into()));
    }
    let codec = StubCodec::<AnyMessage, R> { encode: encode_any, decode: decode_as::<R> };
    grpc.server_streaming(with_method(request, path), PathAndQuery::from_static(path), codec).await
}

fn not_ready(error: StdError) -> Status {
    Status::unknown(format!("Service was not ready: {error}"))
}

/// Tells interceptors which method is called.
fn with_method(mut request: Request<AnyMessage>, path: &'static str) -> Request<AnyMessage> {
    let (service, method) = path[1..].split_once('/').expect("a path is /service/method");
    request.extensions_mut().insert(GrpcMethod::new(service, method));
    request
}
