//! The request of a gRPC call that cannot start at once.

use axum::body::{Body, BodyDataStream, Bytes};
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::response::Response;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use rangedb_gateway_core::admission::{CallQueue, CountedCall, Requester};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::metrics::REFUSED;
use rangedb_proto::v1::PutRequest;
use rangedb_service::grpc::parse_timeout;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

const PUT: &str = "/rangedb.v1.KeyValue/Put";
const TIMEOUT_HEADER: &str = "grpc-timeout";
/// A flag and the length precede a message.
const PREFIX_BYTES: usize = 5;
/// A call waits for at most half of its timeout, and at most this long.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Encoded once, because an overloaded gateway may refuse more calls than it serves.
static REFUSAL: LazyLock<Status> = LazyLock::new(|| Failure::Overloaded.into());
static REFUSAL_HEADERS: LazyLock<HeaderMap> =
    LazyLock::new(|| REFUSAL.clone().into_http::<Body>().into_parts().0.headers);

/// Waits until the call may start, and deducts the wait from its timeout. The renewal of a lock starts at once.
pub(super) async fn wait(
    queue: &Arc<CallQueue>,
    requester: Requester,
    request: &mut Request,
    message_bytes_max: usize,
) -> Result<CountedCall, Status> {
    let began = Instant::now();
    let mut frames = std::mem::take(request.body_mut()).into_data_stream();
    let message = receive(&mut frames, message_bytes_max).await;
    let message = message.map_err(|it| Status::from_error(it.into()))?;
    let is_renewal = request.uri().path() == PUT
        && PutRequest::decode(message.slice(PREFIX_BYTES.min(message.len())..))
            .is_ok_and(|put| put.keep_value && put.condition.is_some());
    let timeout = timeout_of(request);
    let until = began + timeout.map_or(WAIT_MAX, |it| WAIT_MAX.min(it / 2));
    let counted =
        if is_renewal { Ok(CountedCall::default()) } else { queue.wait(requester, until).await };
    let Ok(counted) = counted else {
        REFUSED[requester.priority as usize].inc();
        return Err(REFUSAL.clone());
    };
    *request.body_mut() = Body::from_stream(stream::iter([Ok(message)]).chain(frames));
    if let Some(timeout) = timeout {
        // The header has at most eight digits.
        let millis = timeout.saturating_sub(began.elapsed()).as_millis().min(99_999_999);
        request
            .headers_mut()
            .insert(TIMEOUT_HEADER, format!("{millis}m").parse().expect("it is ASCII"));
    }
    Ok(counted)
}

/// The longest delay of a refusal. It leaves the client time to try again.
pub(super) fn delay_max(request: &Request) -> Duration {
    timeout_of(request).map_or(WAIT_MAX, |it| WAIT_MAX.min(it / 4))
}

/// Like [`Status::into_http`], but cheaper for a refusal.
pub(super) fn error_response(status: Status) -> Response {
    if status.details() != REFUSAL.details() {
        return status.into_http();
    }
    let mut response = Response::new(Body::empty());
    response.headers_mut().clone_from(&REFUSAL_HEADERS);
    response
}

fn timeout_of(request: &Request) -> Option<Duration> {
    parse_timeout(request.headers().get(TIMEOUT_HEADER)?.to_str().ok()?)
}

/// Receives a request, unless it has too long a message or several. Unread requests would fill the window of their
/// connection, which running calls need too, and `h2` closes a connection after too many frames for refused calls.
async fn receive(frames: &mut BodyDataStream, bytes_max: usize) -> Result<Bytes, axum::Error> {
    let mut bytes = Vec::new();
    while let Some(frame) = frames.try_next().await? {
        bytes.extend_from_slice(&frame);
        if let Some(&[_, length @ ..]) = bytes.first_chunk::<PREFIX_BYTES>() {
            let length = u32::from_be_bytes(length) as usize;
            if length > bytes_max || bytes.len() > PREFIX_BYTES + length {
                break;
            }
            bytes.reserve_exact(PREFIX_BYTES + length - bytes.len());
        }
    }
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_gateway_core::admission::OpenCalls;
    use tokio::time::advance;

    fn put(keep_value: bool) -> (Request, Vec<u8>) {
        let condition = Some(Default::default());
        let put = PutRequest { keep_value, condition, ..PutRequest::default() }.encode_to_vec();
        let bytes = [vec![0, 0, 0, 0, u8::try_from(put.len()).unwrap()], put].concat();
        let frames = stream::iter(bytes.clone()).map(|byte| Ok::<_, Status>(vec![byte]));
        let head = Request::post(PUT).header(TIMEOUT_HEADER, "4S");
        (head.body(Body::from_stream(frames)).unwrap(), bytes)
    }

    #[tokio::test(start_paused = true)]
    async fn a_renewal_passes_and_another_put_waits_within_its_timeout() {
        let (queue, requester) = (OpenCalls::default().writes, Requester::default());
        let running: Vec<_> = (0..300).map(|_| queue.try_start(requester)).collect();
        advance(Duration::from_secs(1)).await;
        let began = Instant::now();
        assert!(wait(&queue, requester, &mut put(true).0, 100).await.is_ok());
        assert!(wait(&queue, requester, &mut put(false).0, 100).await.is_err());
        assert_eq!(began.elapsed().as_secs(), 2);
        let (mut request, sent) = put(false);
        let (started, ()) = tokio::join!(wait(&queue, requester, &mut request, 100), async {
            advance(Duration::from_secs(1)).await;
            drop(running);
        });
        assert!(started.is_ok());
        assert_eq!(request.headers()[TIMEOUT_HEADER], "3000m");
        assert_eq!(axum::body::to_bytes(request.into_body(), 100).await.unwrap(), sent);
    }

    #[test]
    fn the_prepared_refusal_stands_for_no_other_error() {
        let other = Status::resource_exhausted("other");
        for status in [Failure::Overloaded.into(), Failure::WatchTooSlow.into(), other] {
            let response = error_response(Status::clone(&status));
            assert_eq!(response.headers(), status.into_http::<Body>().headers());
        }
    }

    #[tokio::test]
    async fn a_message_for_which_no_memory_is_reserved_is_not_received() {
        let frames = stream::iter([[0_u8, 0, 0, 0, 101]; 2]).map(|it| Ok::<_, Status>(it.to_vec()));
        let received = receive(&mut Body::from_stream(frames).into_data_stream(), 100).await;
        assert_eq!(received.unwrap().len(), PREFIX_BYTES);
    }
}
