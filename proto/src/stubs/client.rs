//! The client's side of a unary call.

use super::{AnyMessage, Decode, Encode, SharedCodec, erase};
use bytes::Bytes;
use tonic::client::{Grpc, GrpcService};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body, StdError};
use tonic::{GrpcMethod, Request, Response, Status};

pub(crate) async fn call<T, Q: Encode, R: Decode>(
    grpc: &mut Grpc<T>,
    path: &'static str,
    request: Request<Q>,
) -> Result<Response<R>, Status>
where
    T: GrpcService<tonic::body::Body>,
    T::ResponseBody: Send + 'static,
    <T::ResponseBody as Body>::Error: Into<StdError>,
{
    let request = {
        let (metadata, extensions, message) = request.into_parts();
        Request::from_parts(metadata, extensions, erase(message))
    };
    let (metadata, encoded, extensions) = send(grpc, path, request).await?.into_parts();
    Ok(Response::from_parts(metadata, R::decode_from(encoded)?, extensions))
}

async fn send<T>(
    grpc: &mut Grpc<T>,
    path: &'static str,
    mut request: Request<AnyMessage>,
) -> Result<Response<Bytes>, Status>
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
    grpc.unary(request, PathAndQuery::from_static(path), SharedCodec::default()).await
}
