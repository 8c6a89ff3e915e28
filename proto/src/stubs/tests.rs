use super::server::{Call, RequestBody, Router, Served, Server};
use crate::codec::BoundedCodec;
use crate::v1::admin_client::AdminClient;
use crate::v1::{ListNodesRequest, SplitAtKeysRequest};
use bytes::Bytes;
use futures::executor::block_on;
use prost::Message as _;
use std::sync::Arc;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, GrpcMethod, Request, Response, Status};

const TYPED: &str = "/test/Typed";
const OVER_BYTES: &str = "/test/OverBytes";

/// Returns the message and the metadata of a request.
struct Echo;

async fn echo<M>(request: Request<M>) -> Result<Response<M>, Status> {
    let (metadata, extensions, message) = request.into_parts();
    Ok(Response::from_parts(metadata, message, extensions))
}

impl Router<()> for Echo {
    const NAME: &'static str = "test";

    fn route(service: Arc<()>, call: Call<impl RequestBody>) -> Served {
        match call.path() {
            TYPED => call.unary(service, |(), it| Box::pin(echo::<SplitAtKeysRequest>(it))),
            OVER_BYTES => {
                call.unary_over_bytes(service, |(), it| Box::pin(echo::<SplitAtKeysRequest>(it)))
            }
            _ => call.unimplemented(),
        }
    }
}

fn server() -> Server<(), Echo> {
    Server::new(())
}

fn keys(count: usize, bytes: usize) -> SplitAtKeysRequest {
    SplitAtKeysRequest { keys: vec![Bytes::from(vec![7; bytes]); count], ..Default::default() }
}

#[test]
fn both_kinds_of_client_and_server_exchange_messages_and_metadata() {
    let request = || {
        let mut request = Request::new(keys(3, 1000));
        request.metadata_mut().insert("colour", "blue".parse().unwrap());
        request
    };
    let mut grpc = Grpc::new(server());
    for path in [TYPED, OVER_BYTES] {
        let codec = BoundedCodec::<_, SplitAtKeysRequest>::default();
        let typed = block_on(grpc.unary(request(), PathAndQuery::from_static(path), codec));
        let over_bytes = block_on(super::client::call(&mut grpc, path, request()));
        for response in [typed.unwrap(), over_bytes.unwrap()] {
            assert_eq!(response.metadata().get("colour").unwrap(), "blue");
            assert_eq!(response.into_inner(), keys(3, 1000));
        }
    }
}

#[test]
fn a_call_over_bytes_has_the_limits_and_errors_of_a_typed_one() {
    let cases = [
        (server(), keys(20_001, 0).encode_to_vec(), Code::InvalidArgument),
        (server(), vec![0xff; 3], Code::Internal),
        (server(), keys(1, 4 << 20).encode_to_vec(), Code::OutOfRange),
        (server().max_decoding_message_size(9), keys(1, 9).encode_to_vec(), Code::OutOfRange),
        (server().max_encoding_message_size(9), keys(1, 9).encode_to_vec(), Code::OutOfRange),
    ];
    for (server, message, code) in cases {
        let mut grpc = Grpc::new(server);
        let [typed, over_bytes] = [TYPED, OVER_BYTES].map(|path| {
            let (request, path) = (Request::new(message.clone()), PathAndQuery::from_static(path));
            block_on(grpc.unary(request, path, super::BytesCodec)).unwrap_err()
        });
        assert_eq!((typed.code(), over_bytes.code()), (code, code), "{typed}");
        assert_eq!(typed.message(), over_bytes.message());
    }
}

#[test]
fn an_interceptor_sees_the_method_and_an_unknown_one_is_unimplemented() {
    let mut seen = None;
    let mut client = AdminClient::with_interceptor(server(), |request: Request<()>| {
        let method = request.extensions().get::<GrpcMethod>();
        seen = method.map(|it| format!("{} {}", it.service(), it.method()));
        Ok(request)
    });
    let refusal = block_on(client.list_nodes(ListNodesRequest::default())).unwrap_err();
    assert_eq!(refusal.code(), Code::Unimplemented);
    assert_eq!(seen.unwrap(), "rangedb.v1.Admin ListNodes");
}

#[test]
fn generated_clients_use_bytes_except_on_the_request_path() {
    let code = include_str!(concat!(env!("OUT_DIR"), "/rangedb.v1.rs"));
    let code: String = code.split_whitespace().collect();
    let uses_bytes = |path| code.contains(&format!("call(&mutself.inner,\"/rangedb.v1.{path}\""));
    assert!(uses_bytes("Admin/ListNodes"));
    assert!(!uses_bytes("KeyValue/Get"));
}
