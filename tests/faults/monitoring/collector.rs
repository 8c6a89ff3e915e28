//! A receiver for OTLP over gRPC, with the service that the OpenTelemetry project generates from its protocol.

use super::LIMIT;
use anyhow::{Result, ensure};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use parking_lot::Mutex;
use rangedb_tests::wait;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// The span of the application, in all traces that it begins.
pub const APPLICATION_SPAN: u64 = 0xa1;

/// The received spans. Their names are prefixed with their process: `gateway:attempt`.
#[derive(Clone, Default)]
pub struct Collector(Arc<Mutex<Vec<Span>>>);

impl Collector {
    /// Serves until the test ends.
    pub async fn start(address: &str) -> Result<Self> {
        let connections = TcpListenerStream::new(TcpListener::bind(address).await?);
        let collector = Self::default();
        let service = TraceServiceServer::new(collector.clone());
        tokio::spawn(Server::builder().serve_with_incoming(service, connections));
        Ok(collector)
    }

    pub fn spans(&self) -> Vec<Span> {
        self.0.lock().clone()
    }

    /// Waits for a span with this chain of parents, in a given trace or in any.
    pub async fn expect(&self, trace: Option<u128>, chain: &[&str]) -> Result<()> {
        let chain = chain.join(" > ");
        wait::until(&chain, LIMIT, async || {
            let mut spans = self.spans();
            spans.retain(|span| trace.is_none_or(|id| span.trace_id == id.to_be_bytes()));
            let chains: BTreeSet<_> = spans.iter().map(|span| chain_of(span, &spans)).collect();
            ensure!(chains.contains(&chain), "{chains:#?}");
            Ok(())
        })
        .await
    }
}

fn chain_of(span: &Span, all: &[Span]) -> String {
    let is_parent = |it: &&Span| it.trace_id == span.trace_id && it.span_id == span.parent_span_id;
    let parent = match all.iter().find(is_parent) {
        Some(parent) => chain_of(parent, all),
        None if span.parent_span_id.is_empty() => return span.name.clone(),
        None if span.parent_span_id == APPLICATION_SPAN.to_be_bytes() => "application".to_owned(),
        None => "missing".to_owned(),
    };
    format!("{parent} > {}", span.name)
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for process in request.into_inner().resource_spans {
            let mut attributes = process.resource.unwrap_or_default().attributes.into_iter();
            let name = attributes.find(|it| it.key == "service.name");
            let Some(Value::StringValue(name)) = name.and_then(|it| it.value?.value) else {
                return Err(Status::invalid_argument("no service.name"));
            };
            for mut span in process.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                span.name = format!("{}:{}", name.trim_start_matches("rangedb-"), span.name);
                self.0.lock().push(span);
            }
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}
