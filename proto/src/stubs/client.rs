//! The client's side of a unary call over bytes.

use super::BytesCodec;
use crate::codec::decode_into;
use bytes::Bytes;
use prost::{Message, Name};
use tonic::client::{Grpc, GrpcService};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body, StdError};
use tonic::{GrpcMethod, Request, Response, Status};

pub(crate) async fn call<T, Q: Message, R: Name + Default>(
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
        Request::from_parts(metadata, extensions, message.encode_to_vec())
    };
    let (metadata, encoded, extensions) = send(grpc, path, request).await?.into_parts();
    let mut message = R::default();
    decode_into(&mut message, encoded)?;
    Ok(Response::from_parts(metadata, message, extensions))
}

async fn send<T>(
    grpc: &mut Grpc<T>,
    path: &'static str,
    mut request: Request<Vec<u8>>,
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
    grpc.unary(request, PathAndQuery::from_static(path), BytesCodec).await
}
