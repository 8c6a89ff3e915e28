//! gRPC calls as bytes, which can be sent any number of times.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use prost::Message;
use rangedb_proto::v1;
use rangedb_types::Timestamp;
use std::error::Error;
use std::fmt::Display;
use std::future::{poll_fn, ready};
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;
use tonic::codegen::Service as _;
use tonic::codegen::http::{HeaderMap, Request, Response, Uri, request, response};
use tonic::metadata::MetadataMap;
use tonic::service::AxumBody as Body;
use tonic::transport::Channel;
use tonic::{Code, Extensions, Status, TimeoutExpired};

const WRITES: [&str; 8] =
    ["Put", "Delete", "Increment", "DeleteRange", "Commit", "Acquire", "Renew", "Rollback"];
/// A flag and a length precede each message.
const PREFIX_BYTES: usize = 5;

#[derive(Clone)]
pub struct Call {
    head: request::Parts,
    body: Bytes,
}

/// What lets the servers recognise a copy.
#[derive(PartialEq, Eq)]
pub enum Identity {
    None,
    Request {
        seen: Timestamp,
    },
    Commit,
    /// Another call with the token of a transaction. Its answer changes as the transaction goes on.
    Step,
}

/// The answer of a call that has succeeded.
#[derive(Clone)]
pub struct Answer {
    head: response::Parts,
    pub message: Bytes,
    trailers: HeaderMap,
}

impl Call {
    pub fn is_write(request: &Request<Body>) -> bool {
        request.uri().path().rsplit('/').next().is_some_and(|method| WRITES.contains(&method))
    }

    pub fn is_share(request: &Request<Body>) -> bool {
        request.uri().path().ends_with("/Share")
    }

    pub async fn read(request: Request<Body>) -> Result<Self, Status> {
        let (head, body) = request.into_parts();
        Ok(Self { head, body: body.collect().await.map_err(broken)?.to_bytes() })
    }

    pub fn message<M: Message + Default>(&self) -> M {
        decode(&self.body)
    }

    /// A request of a generated client, with the metadata of this call.
    pub fn request<M>(&self, message: M) -> tonic::Request<M> {
        let metadata = MetadataMap::from_headers(self.head.headers.clone());
        tonic::Request::from_parts(metadata, Extensions::default(), message)
    }

    /// Another call with the metadata of this one.
    pub fn with_method(&self, path: &'static str, body: Bytes, timeout: Duration) -> Self {
        let (mut head, mut timed) = (self.head.clone(), self.request(()));
        timed.set_timeout(timeout);
        (head.uri, head.headers) = (Uri::from_static(path), timed.into_parts().0.into_headers());
        Self { head, body }
    }

    pub fn method(&self) -> &str {
        self.head.uri.path().rsplit('/').next().unwrap_or_default()
    }

    pub fn identity(&self) -> Identity {
        let context = match self.method() {
            "Put" => decode::<v1::PutRequest>(&self.body).context,
            "Delete" => decode::<v1::DeleteRequest>(&self.body).context,
            "Increment" => decode::<v1::IncrementRequest>(&self.body).context,
            "DeleteRange" => decode::<v1::DeleteRangeRequest>(&self.body).context,
            "Commit" if !self.head.headers.contains_key("rangedb-non-atomic") => {
                return Identity::Commit;
            }
            _ => return Identity::Step,
        };
        let context = context.filter(|it| !it.request_id.is_empty());
        context.map_or(Identity::None, |it| Identity::Request { seen: Timestamp(it.seen_version) })
    }

    pub fn version_in(&self, answer: &Answer) -> Timestamp {
        Timestamp(match self.method() {
            "Increment" => decode::<v1::IncrementResponse>(&answer.message).version,
            // The answers of deletions and commits have the same field.
            _ => decode::<v1::PutResponse>(&answer.message).version,
        })
    }

    pub async fn send(&self, gateway: &Channel) -> Result<Answer, Status> {
        let request = Request::from_parts(self.head.clone(), Body::from(self.body.clone()));
        let (head, body) = forward(gateway, request).await?.into_parts();
        let body = body.collect().await.map_err(broken)?;
        let trailers = body.trailers().unwrap_or(&head.headers).clone();
        match Status::from_header_map(&trailers).ok_or_else(|| broken("no status"))? {
            status if status.code() != Code::Ok => Err(status),
            _ => Ok(Answer { head, message: body.to_bytes(), trailers }),
        }
    }
}

impl Answer {
    /// For a result in a shared request, which has no headers of its own.
    pub fn of_message(message: Bytes) -> Self {
        Self { head: Response::new(()).into_parts().0, message, trailers: HeaderMap::new() }
    }

    pub fn into_response(self) -> Response<Body> {
        let body = Full::new(self.message).with_trailers(ready(Some(Ok(self.trailers))));
        Response::from_parts(self.head, Body::new(body))
    }
}

/// Passes a call on, with its streams.
pub async fn forward(gateway: &Channel, request: Request<Body>) -> Result<Response<Body>, Status> {
    let mut gateway = gateway.clone();
    poll_fn(|context| gateway.poll_ready(context)).await.map_err(broken)?;
    let response = gateway.call(request.map(tonic::body::Body::new)).await.map_err(|error| {
        let mut status = broken(&error);
        status.set_source(Arc::new(error));
        status
    })?;
    Ok(response.map(Body::new))
}

/// True if the call's timeout has passed at the proxy.
pub fn has_timed_out(status: &Status) -> bool {
    successors(status.source(), |it| (*it).source()).any(<dyn Error>::is::<TimeoutExpired>)
}

/// A request that its client has cancelled may be incomplete, and counts as empty.
pub fn decode<M: Message + Default>(body: &Bytes) -> M {
    body.get(PREFIX_BYTES..).and_then(|message| M::decode(message).ok()).unwrap_or_default()
}

pub fn encode(message: &impl Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).expect("a message is far below 4 GiB");
    [&[0][..], &length.to_be_bytes()[..], &message.encode_to_vec()[..]].concat().into()
}

pub fn broken(error: impl Display) -> Status {
    Status::unknown(format!("the proxy has lost a connection: {error}"))
}
