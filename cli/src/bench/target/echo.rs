//! A gRPC service that does nothing, and its clients. Its rate is the ceiling for every service on the same transport.

use super::{Answer, OperationError};
use crate::support::connect::request;
use crate::support::exit::Failure;
use futures::channel::{mpsc, oneshot};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use rangedb_client::AuthenticatedChannel;
use rangedb_host::{boxed, net};
use rangedb_service::grpc::{self, PortService, Security};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::codegen::{Service as _, http};
use tonic::service::AxumBody;
use tonic::{Request, Response, Status, Streaming};
use wire::Nothing;
use wire::echo_client::EchoClient;
use wire::echo_server::{Echo, EchoServer};

#[allow(clippy::all, reason = "generated code")]
mod wire {
    tonic::include_proto!("rangedb.bench");
}

/// Serves with the transport of a gateway, until a signal ends the process.
pub async fn serve(address: SocketAddr) -> Result<(), Failure> {
    let listener = net::listen(&address.to_string())
        .map_err(|error| Failure::other(format!("cannot listen on {address}: {error}")))?;
    let port = Arc::new(EchoPort(EchoServer::new(EchoService)));
    grpc::serve_port(
        port,
        listener,
        grpc::Port::Applications,
        Security::default(),
        Default::default(),
    )
    .await;
    Ok(())
}

struct EchoPort(EchoServer<EchoService>);

impl PortService for EchoPort {
    fn serve(
        self: Arc<Self>,
        request: http::Request<AxumBody>,
    ) -> BoxFuture<'static, http::Response<AxumBody>> {
        self.0.clone().call(request).map(|Ok(response)| response.map(AxumBody::new)).boxed()
    }
}

struct EchoService;

#[tonic::async_trait]
impl Echo for EchoService {
    type EachStream = Streaming<Nothing>;

    async fn once(&self, request: Request<Nothing>) -> Result<Response<Nothing>, Status> {
        Ok(Response::new(request.into_inner()))
    }

    async fn each(
        &self,
        request: Request<Streaming<Nothing>>,
    ) -> Result<Response<Self::EachStream>, Status> {
        Ok(Response::new(request.into_inner()))
    }
}

/// One call for each echo.
pub struct EchoCalls {
    rpc: EchoClient<AuthenticatedChannel>,
    timeout: Duration,
}

impl EchoCalls {
    pub fn new(channel: AuthenticatedChannel, timeout: Duration) -> Self {
        Self { rpc: EchoClient::new(channel), timeout }
    }

    pub async fn echo(&self) -> Answer<()> {
        self.rpc.clone().once(request(Nothing {}, self.timeout)).await?;
        Ok(())
    }
}

type Waiter = oneshot::Sender<()>;

/// One message of a stream for each echo. Its queues have at most one entry for each unanswered operation.
pub struct EchoStream {
    unsent: mpsc::UnboundedSender<Waiter>,
    _reader: JoinSet<()>,
}

impl EchoStream {
    pub async fn open(channel: AuthenticatedChannel, timeout: Duration) -> Answer<Self> {
        let (unsent, to_send) = mpsc::unbounded();
        let (sent, unanswered) = mpsc::unbounded();
        let mut rpc = EchoClient::new(channel);
        let answers = rpc.each(request(messages(to_send, sent), timeout)).await?.into_inner();
        let mut reader = JoinSet::new();
        reader.spawn(boxed(wake_in_order(answers, unanswered)));
        Ok(Self { unsent, _reader: reader })
    }

    pub async fn echo(&self) -> Answer<()> {
        let (waiter, answer) = oneshot::channel();
        // If the stream has ended, the waiter is dropped, which the next line reports.
        let _ = self.unsent.unbounded_send(waiter);
        answer.await.map_err(|_| OperationError::failed("the stream has ended"))
    }
}

fn messages(
    to_send: mpsc::UnboundedReceiver<Waiter>,
    sent: mpsc::UnboundedSender<Waiter>,
) -> BoxStream<'static, Nothing> {
    let message = move |waiter: Waiter| {
        let _ = sent.unbounded_send(waiter);
        Nothing {}
    };
    to_send.map(message).boxed()
}

async fn wake_in_order(
    mut answers: Streaming<Nothing>,
    mut unanswered: mpsc::UnboundedReceiver<Waiter>,
) {
    while let Ok(Some(_)) = answers.message().await {
        let Some(waiter) = unanswered.next().await else { return };
        let _ = waiter.send(());
    }
}
