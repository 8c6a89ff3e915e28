//! etcd's calls over gRPC: headers and trailers.

use super::calls::{Answer, Exchange};
use super::{Port, chunks_of};
use crate::Error;
use crate::encoding::{Chunks, Method, read_messages, refusal};
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::stream::{self, StreamExt as _};
use http_body::Frame;
use http_body_util::StreamBody;
use rangedb_service::calls::{Protocol, ResponseReservation};
use std::convert::Infallible;
use std::sync::Arc;
use tonic::codegen::Service as _;
use tonic::{Code, Status};

const HEALTH: &str = "/grpc.health.v1.Health/";

/// Calls that need no identity. Clients ask for the members before they log in.
static OPEN_PATHS: [&str; 4] = [
    "/etcdserverpb.Auth/Authenticate",
    "/etcdserverpb.Cluster/MemberList",
    "/grpc.health.v1.Health/Check",
    "/grpc.health.v1.Health/Watch",
];

/// Calls with client streams of unlimited length.
pub static STREAMS: [&str; 2] = ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"];

pub async fn serve(port: Arc<Port>, request: Request) -> Response {
    let protocol = Protocol::Grpc { message_bytes_max: port.message_bytes_max };
    let method = Method::of_grpc_path(request.uri().path());
    let handler = Box::new(|request| call(&port, method, request).boxed());
    port.admit(protocol, &OPEN_PATHS, method, request, handler).await.unwrap_or_else(refuse)
}

async fn call(port: &Arc<Port>, method: Option<Method>, request: Request) -> Response {
    let path = request.uri().path();
    let Some(method) = method else {
        if path.starts_with(HEALTH) {
            let served = port.parts.grpc_health.clone().call(request);
            let Ok(response) = served.await;
            return response.map(Body::new);
        }
        let advice =
            "this port serves etcd's v3 API; RangeDB's own is on the gRPC port of the gateway";
        return refuse(refusal(path).unwrap_or_else(|| Error::other(Code::Unimplemented, advice)));
    };
    let (head, body) = request.into_parts();
    let requests = read_messages(chunks_of(body));
    match port.call(Exchange::new(method, head), requests).await {
        Err(error) => refuse(error),
        Ok(Answer::One { frame, memory, .. }) => {
            let frames = [Frame::data(frame), trailers(&Status::ok(""))].map(Ok::<_, Infallible>);
            let memory = (memory.bytes() > 0).then(|| ResponseReservation::new(memory));
            respond(Body::new(StreamBody::new(stream::iter(frames))), memory)
        }
        Ok(Answer::Many(frames, memory)) => respond(body_of_stream(frames), Some(memory)),
    }
}

fn body_of_stream(frames: Chunks) -> Body {
    let next = |frames: Option<Chunks>| async move {
        let mut frames = frames?;
        let status = match frames.next().await {
            Some(Ok(frame)) => return Some((Frame::data(frame), Some(frames))),
            Some(Err(error)) => error.into(),
            None => Status::ok(""),
        };
        Some((trailers(&status), None))
    };
    Body::new(StreamBody::new(stream::unfold(Some(frames), next).map(Ok::<_, Infallible>)))
}

fn trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    // Every text has a percent-encoded form.
    let _valid = status.add_header(&mut trailers);
    Frame::trailers(trailers)
}

fn respond(body: Body, memory: Option<ResponseReservation>) -> Response {
    let mut response = Response::new(body);
    let content = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, content);
    if let Some(memory) = memory {
        response.extensions_mut().insert(memory);
    }
    response
}

fn refuse(error: Error) -> Response {
    Status::from(error).into_http()
}
