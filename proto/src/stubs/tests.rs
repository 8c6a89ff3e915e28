use super::client::call;
use super::server::{Call, RequestBody, Router, Served, Server, erase_all};
use super::{AnyMessage, StubCodec, Wire};
use crate::codec::BoundedCodec;
use crate::v1::admin_client::AdminClient;
use crate::v1::{ListNodesRequest, SplitAtKeysRequest};
use bytes::{BufMut as _, Bytes};
use futures::executor::block_on;
use prost::Message as _;
use std::sync::Arc;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::tokio_stream::{iter, once};
use tonic::{Code, GrpcMethod, Request, Response, Status, Streaming};

const UNARY: &str = "/test/Unary";
const PATHS: [&str; 4] =
    [UNARY, "/test/ServerStreaming", "/test/ClientStreaming", "/test/Streaming"];

type Keys = SplitAtKeysRequest;

/// Sends bytes as they are.
fn raw_codec() -> StubCodec<Vec<u8>, Keys> {
    let decode = StubCodec::<Keys, Keys>::default().decode;
    StubCodec { encode: |bytes: &Vec<u8>, buffer| buffer.put_slice(bytes), decode }
}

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
            UNARY => call.unary(service, Keys::decode_from, |_, it| Box::pin(echo(it))),
            "/test/ServerStreaming" => {
                call.server_streaming(service, Keys::decode_from, |_, it| {
                    let stream = |keys: AnyMessage| erase_all(once(Ok(Keys::restore(keys))));
                    Box::pin(echo(it.map(stream)))
                })
            }
            "/test/ClientStreaming" => {
                call.client_streaming(|mut it: Request<Streaming<Keys>>| async move {
                    let keys = it.get_mut().message().await?.unwrap();
                    echo(it.map(|_| keys)).await
                })
            }
            "/test/Streaming" => call.streaming(echo::<Streaming<Keys>>),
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
fn every_kind_of_call_carries_messages_and_metadata() {
    let request = || {
        let mut request = Request::new(keys(3, 1000));
        request.metadata_mut().insert("colour", "blue".parse().unwrap());
        request
    };
    let mut grpc = Grpc::new(server());
    for path in PATHS {
        let codec = BoundedCodec::<_, SplitAtKeysRequest>::default();
        let typed = block_on(grpc.unary(request(), PathAndQuery::from_static(path), codec));
        let shared = block_on(async { call!(unary, &mut grpc, path, request(), Keys) });
        for response in [typed.unwrap(), shared.unwrap()] {
            assert_eq!(response.metadata().get("colour").unwrap(), "blue");
            assert_eq!(response.into_inner(), keys(3, 1000));
        }
        let opened = block_on(async { call!(server_streaming, &mut grpc, path, request(), Keys) });
        let mut response = opened.unwrap();
        assert_eq!(response.metadata().get("colour").unwrap(), "blue");
        assert_eq!(block_on(response.get_mut().message()).unwrap(), Some(keys(3, 1000)));
    }
}

#[test]
fn every_kind_of_call_refuses_long_lists_and_large_or_malformed_messages() {
    let cases = [
        (server(), keys(20_001, 0).encode_to_vec(), Code::InvalidArgument),
        (server(), vec![0xff; 3], Code::Internal),
        (server(), keys(1, 4 << 20).encode_to_vec(), Code::OutOfRange),
        (server().max_decoding_message_size(9), keys(1, 9).encode_to_vec(), Code::OutOfRange),
        (server().max_encoding_message_size(9), keys(1, 9).encode_to_vec(), Code::OutOfRange),
    ];
    for (server, message, code) in cases {
        let mut grpc = Grpc::new(server);
        for path in PATHS {
            let (request, codec) = (Request::new(message.clone()), raw_codec());
            let refusal =
                block_on(grpc.unary(request, PathAndQuery::from_static(path), codec)).unwrap_err();
            assert_eq!(refusal.code(), code, "{path}: {refusal}");
        }
    }
}

#[test]
fn a_malformed_second_message_fails_a_unary_call() {
    let messages = Request::new(iter([keys(1, 1).encode_to_vec(), vec![0xff; 3]]));
    let mut grpc = Grpc::new(server());
    let called = grpc.client_streaming(messages, PathAndQuery::from_static(UNARY), raw_codec());
    assert_eq!(block_on(called).unwrap_err().code(), Code::Internal);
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
fn no_generated_unary_call_has_its_own_instance_of_tonic() {
    let code = include_str!(concat!(env!("OUT_DIR"), "/rangedb.v1.rs"));
    let code: String = code.split_whitespace().collect();
    assert!(code.contains("stubs::client::call!(unary,"));
    assert!(!code.contains("self.inner.unary("));
}
