//! Failover for the calls that this crate does not wrap, such as those of administration.
//!
//! Invariant: a request that a gateway may have accepted is not sent again, so the channel need not know which calls
//! can be repeated.

use crate::client::{RESPONSE_BYTES_MAX, Shared};
use crate::cluster::endpoints_refusal;
use crate::endpoints::Gateway;
use crate::error::{causes, connect_error, is_refused, refusing_cluster};
use crate::{Client, Error};
use futures::future::{BoxFuture, poll_fn};
use http_body_util::{BodyExt as _, Full};
use rangedb_grpc::{CONNECT_TIMEOUT, look_up};
use rangedb_proto::error::SHORT_ERRORS_METADATA;
use rangedb_proto::v1::admin_client::AdminClient;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::{Code, Status};

/// A connection for generated clients, with the gateways and credentials of a [`Client`]. See [`Client::channel`].
#[derive(Clone, Debug)]
pub struct FailoverChannel {
    shared: Arc<Shared>,
    /// For the first lookups of all names together.
    lookup_timeout: Duration,
}

impl Client {
    /// A connection for any generated client of [`crate::proto`], with the credentials of this client.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), tonic::Status> {
    /// use rangedb_client::proto::ListNodesRequest;
    /// use rangedb_client::proto::admin_client::AdminClient;
    ///
    /// let mut admin = AdminClient::new(client.channel());
    /// let nodes = admin.list_nodes(ListNodesRequest {}).await?.into_inner().nodes;
    /// # let _ = nodes; Ok(()) }
    /// ```
    ///
    /// A call goes to the first gateway that accepts a connection within two seconds, beginning with the one in use. If
    /// none does, its status is `Unavailable`, with [`Error::NoGateway`] as the source. If the connection breaks, or the
    /// gateway responds late or with `Unavailable`, the call fails, and the next one begins with another gateway.
    ///
    /// Calls have the timeout of their request, not that of the client, which only limits the first lookup of the
    /// gateways' names. A request is sent when it is complete, so the channel does not suit calls with a stream of
    /// requests.
    #[must_use]
    pub fn channel(&self) -> FailoverChannel {
        FailoverChannel { shared: self.shared(), lookup_timeout: self.step_timeout() }
    }

    /// The generated client for the administration interface. It fails over as [`Self::channel`] does.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), tonic::Status> {
    /// use rangedb_client::proto::ListNodesRequest;
    ///
    /// let nodes = client.admin().list_nodes(ListNodesRequest {}).await?.into_inner().nodes;
    /// # let _ = nodes; Ok(()) }
    /// ```
    #[must_use]
    pub fn admin(&self) -> AdminClient<FailoverChannel> {
        AdminClient::new(self.channel()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }
}

impl Service<Request<Body>> for FailoverChannel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Body>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(send_to_any(Arc::clone(&self.shared), self.lookup_timeout, request))
    }
}

async fn send_to_any(
    shared: Arc<Shared>,
    lookup_timeout: Duration,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let (mut head, body) = request.into_parts();
    // A generated client does not read the value that a short error leaves out.
    head.headers
        .entry(SHORT_ERRORS_METADATA)
        .or_insert(const { HeaderValue::from_static("false") });
    let body = body.collect().await?.to_bytes();
    let (mut reasons, mut refused) = (Vec::new(), true);
    let began = Instant::now();
    for gateway in shared.endpoints.in_turn() {
        if gateway.answered_at().is_none() {
            look_up(&gateway.address, lookup_timeout.saturating_sub(began.elapsed())).await;
        }
        let request = || Request::from_parts(head.clone(), Body::new(Full::new(body.clone())));
        let mut sent = send(&gateway, request()).await;
        if let Some(found) = early_status(&sent).as_ref().and_then(refusing_cluster) {
            let settled = shared.settle_cluster(&gateway, found, CONNECT_TIMEOUT).await;
            settled.map_err(|error| endpoints_refusal(&error))?;
            sent = send(&gateway, request()).await;
        }
        let is_denied = early_status(&sent).is_some_and(|it| it.code() == Code::Unauthenticated);
        if is_denied && shared.endpoints.find_new_key(&mut 0).await {
            sent = send(&gateway, request()).await;
        }
        let status = match sent {
            Ok(response) => {
                gateway.mark_reached(Instant::now());
                let status = Status::from_header_map(response.headers());
                if status.is_some_and(|status| status.code() == Code::Unavailable) {
                    // The gateway may be stopping, or cut off from placement.
                    shared.endpoints.switch_from(&gateway);
                }
                return Ok(response);
            }
            Err(error) => Status::from_error(Box::new(error)),
        };
        shared.endpoints.switch_from(&gateway);
        let Some(error) = connect_error(&status) else { return Err(status) };
        refused &= is_refused(error);
        // The errors above the innermost one only say that the connection failed.
        let cause = causes(Some(error)).last().unwrap_or(error);
        reasons.push(format!("{}: {cause}", gateway.address));
    }
    let message = format!("no gateway responds: {}", reasons.join(", "));
    let mut status = Status::unavailable(message.clone());
    status.set_source(Arc::new(Error::NoGateway { message, refused }));
    Err(status)
}

fn early_status<E>(sent: &Result<Response<Body>, E>) -> Option<Status> {
    Status::from_header_map(sent.as_ref().ok()?.headers())
}

async fn send(
    gateway: &Gateway,
    request: Request<Body>,
) -> Result<Response<Body>, tonic::transport::Error> {
    let mut channel = gateway.channel.clone();
    poll_fn(|context| Service::<Request<Body>>::poll_ready(&mut channel, context)).await?;
    Ok(channel.call(request).await?.map(Body::new))
}
