//! The client's side of a unary call.

use super::{AnyMessage, Decode, Wire, erase, shared_codec};
use tonic::client::{Grpc, GrpcService};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body, StdError};
use tonic::{GrpcMethod, Request, Response, Status};

pub(crate) async fn call<T, Q: Wire, R: Wire>(
    grpc: &mut Grpc<T>,
    path: &'static str,
    request: Request<Q>,
) -> Result<Response<R>, Status>
where
    T: GrpcService<tonic::body::Body>,
    T::ResponseBody: Send + 'static,
    <T::ResponseBody as Body>::Error: Into<StdError>,
{
    let (metadata, extensions, message) = request.into_parts();
    let request = Request::from_parts(metadata, extensions, erase(message));
    let (metadata, message, extensions) =
        send(grpc, path, request, R::decode_from).await?.into_parts();
    Ok(Response::from_parts(metadata, R::restore(message), extensions))
}

async fn send<T>(
    grpc: &mut Grpc<T>,
    path: &'static str,
    mut request: Request<AnyMessage>,
    decode: Decode,
) -> Result<Response<AnyMessage>, Status>
where
    T: GrpcService<tonic::body::Body>,
    T::ResponseBody: Send + 'static,
    <T::ResponseBody as Body>::Error: Into<StdError>,
{
    if let Err(error) = grpc.ready().await {
        return Err(Status::unknown(format!("Service was not ready: {}", error.into())));
    }
    let (service, method) = path[1..].split_once('/').expect("a path is /service/method");
    request.extensions_mut().insert(GrpcMethod::new(service, method));
    grpc.unary(request, PathAndQuery::from_static(path), shared_codec(decode)).await
}
