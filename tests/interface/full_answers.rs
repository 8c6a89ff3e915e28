//! A gRPC server that answers every call with a message in which every field is set.
//!
//! The JSON of some commands has fields for states that a cluster passes only briefly or after a disaster: operators,
//! jobs, recoveries. Against this server the real program prints all of them. Invariant: every string is the server's
//! own address, so a command that follows an address in an answer stays here.

use anyhow::Result;
use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FileDescriptorProto, FileDescriptorSet};
use rangedb_proto::internal::v1::FILE_DESCRIPTOR_SET;
use rangedb_tests::bytes_codec::BytesCodec;
use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};

/// Messages may contain themselves.
const DEPTH_MAX: usize = 4;
/// A list that always has more pages would never end, and the event of a deletion is printed without a value.
const UNSET: [&str; 2] = ["more", "deleted"];

/// The server. Dropping it stops it.
pub struct FullAnswers {
    pub address: String,
    _task: AbortOnDropHandle<Result<(), tonic::transport::Error>>,
}

impl FullAnswers {
    /// Every field of type `bytes` has the value `bytes`.
    pub async fn start(bytes: &[u8]) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let files = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET)?.file;
        let filler = Filler { files: &files, string: &address, bytes };
        let mut answers = HashMap::new();
        for file in &files {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    answers.insert(path, filler.encode(method.output_type(), DEPTH_MAX).into());
                }
            }
        }
        let serving = tonic::transport::Server::builder()
            .serve_with_incoming(Answers(Arc::new(answers)), TcpListenerStream::new(listener));
        Ok(Self { address, _task: AbortOnDropHandle::new(tokio::spawn(serving)) })
    }
}

struct Filler<'a> {
    files: &'a [FileDescriptorProto],
    string: &'a str,
    bytes: &'a [u8],
}

impl Filler<'_> {
    /// Numbers, enums and booleans are 1, and lists have one element.
    fn encode(&self, name: &str, depth: usize) -> Vec<u8> {
        let mut encoded = Vec::new();
        let fields = self.find(name).filter(|_| depth > 0).into_iter().flat_map(|it| &it.field);
        for field in fields.filter(|field| !UNSET.contains(&field.name())) {
            let number = field.number().unsigned_abs();
            let content = match field.r#type() {
                Type::Message => self.encode(field.type_name(), depth - 1),
                Type::String => self.string.into(),
                Type::Bytes => self.bytes.into(),
                Type::Bool | Type::Enum | Type::Uint32 | Type::Uint64 => {
                    encode_key(number, WireType::Varint, &mut encoded);
                    encode_varint(1, &mut encoded);
                    continue;
                }
                _ => continue,
            };
            encode_key(number, WireType::LengthDelimited, &mut encoded);
            encode_varint(content.len() as u64, &mut encoded);
            encoded.extend(content);
        }
        encoded
    }

    /// The message with a full name such as `.rangedb.v1.TransactionWrite.Delete`.
    fn find(&self, name: &str) -> Option<&DescriptorProto> {
        self.files.iter().find_map(|file| {
            let mut names = name.strip_prefix(&format!(".{}.", file.package()))?.split('.');
            let first = names.next()?;
            let outer = file.message_type.iter().find(|it| it.name() == first)?;
            names.try_fold(outer, |outer, name| {
                outer.nested_type.iter().find(|it| it.name() == name)
            })
        })
    }
}

/// The encoded answers by the path of their method.
#[derive(Clone)]
struct Answers(Arc<HashMap<String, Bytes>>);

impl Service<http::Request<Body>> for Answers {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let answer = Answer(self.0.get(request.uri().path()).cloned());
        Box::pin(async move { Ok(Grpc::new(BytesCodec).unary(answer, request).await) })
    }
}

struct Answer(Option<Bytes>);

impl UnaryService<Bytes> for Answer {
    type Response = Bytes;
    type Future = std::future::Ready<Result<Response<Bytes>, Status>>;

    fn call(&mut self, _: Request<Bytes>) -> Self::Future {
        std::future::ready(self.0.take().map(Response::new).ok_or(Status::unimplemented("")))
    }
}
