//! A gRPC client that sends what no library would: arbitrary bytes, and uploads that never end. It keeps the small
//! default windows of HTTP/2, so that unread responses stay at the server.

use anyhow::Result;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use prost::Message as _;
use rangedb_client::proto::pipeline_operation::Operation;
use rangedb_client::proto::transaction_write::WriteOp;
use rangedb_client::proto::{
    CommitRequest, GetRequest, PipelineOperation, PipelineRequest, TransactionWrite,
};
use rangedb_tests::bytes_codec::BytesCodec;
use std::time::Duration;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The client.
#[derive(Clone)]
pub struct Raw(Grpc<Channel>);

impl Raw {
    pub async fn connect(address: &str) -> Result<Self> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
        let channel = endpoint.connect_timeout(CONNECT_TIMEOUT).connect().await?;
        Ok(Self(Grpc::new(channel)))
    }

    fn path(method: &str) -> Result<PathAndQuery, Status> {
        let path = PathAndQuery::try_from(format!("/rangedb.v1.{method}"));
        path.map_err(|error| Status::internal(error.to_string()))
    }

    async fn ready(&mut self) -> Result<(), Status> {
        self.0.ready().await.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Calls a method with one message.
    pub async fn unary(&mut self, method: &str, message: Bytes) -> Result<Bytes, Status> {
        self.ready().await?;
        let answer = self.0.unary(Request::new(message), Self::path(method)?, BytesCodec).await?;
        Ok(answer.into_inner())
    }

    /// Opens a stream that sends one message and stays open.
    pub async fn pipeline(&mut self, message: Bytes) -> Result<Streaming<Bytes>, Status> {
        self.ready().await?;
        let messages = stream::iter([message]).chain(stream::pending());
        let path = Self::path("KeyValue/Pipeline")?;
        let answers = self.0.streaming(Request::new(messages), path, BytesCodec).await?;
        Ok(answers.into_inner())
    }

    /// Starts a Commit that sends one write of `bytes` bytes, and never ends.
    pub async fn begin_commit(&mut self, bytes: usize) -> Result<Bytes, Status> {
        self.ready().await?;
        let write = TransactionWrite {
            key: "k".into(),
            write_op: Some(WriteOp::Put(vec![7; bytes].into())),
            ttl_ms: 0,
        };
        let message = CommitRequest { writes: vec![write], ..CommitRequest::default() };
        let messages = stream::iter([message.encode_to_vec().into()]).chain(stream::pending());
        let path = Self::path("Transactions/Commit")?;
        let answer = self.0.client_streaming(Request::new(messages), path, BytesCodec).await?;
        Ok(answer.into_inner())
    }
}

/// A message that requests a key many times, with the longest timeout.
pub fn gets(key: &'static str, count: u64) -> Bytes {
    let get = GetRequest { key: key.into(), context: None };
    let operations = (0..count)
        .map(|tag| PipelineOperation {
            tag,
            timeout_ms: u32::MAX,
            operation: Some(Operation::Get(get.clone())),
            ..Default::default()
        })
        .collect();
    PipelineRequest { operations }.encode_to_vec().into()
}

/// A message whose first field is a list of empty elements.
pub fn empty_elements(bytes: usize) -> Bytes {
    [0x0a, 0].repeat(bytes / 2).into()
}
