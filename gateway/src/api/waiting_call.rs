//! The request of a call that cannot start at once.

use super::call_kind::{CallKind, Treatment, parameter};
use axum::body::{Body, Bytes, HttpBody as _};
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::response::Response;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rangedb_gateway_core::admission::{CallQueue, CountedCall, Requester};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::metrics::REFUSED;
use rangedb_service::budget::halfway;
use rangedb_service::calls::Protocol;
use rangedb_service::grpc::parse_timeout;
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

pub(super) const TIMEOUT_HEADER: &str = "grpc-timeout";
/// A flag and the length precede a message.
const PREFIX_BYTES: usize = 5;
/// A call waits for at most half of its timeout, and at most this long.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Encoded once, because an overloaded gateway may refuse more calls than it serves.
static REFUSAL: LazyLock<Status> = LazyLock::new(|| Failure::Overloaded.into());
static REFUSAL_HEADERS: LazyLock<HeaderMap> =
    LazyLock::new(|| REFUSAL.clone().into_http::<Body>().into_parts().0.headers);

/// Waits until the call may start, and deducts the wait from its timeout.
pub(super) async fn wait(
    queue: &Arc<CallQueue>,
    requester: Requester,
    kind: CallKind,
    request: &mut Request,
    protocol: Protocol,
) -> Result<CountedCall, Status> {
    let began = Instant::now();
    let timeout = timeout_of(request);
    let until = wait_end(timeout);
    let whole = receive(request.body_mut(), protocol, until).await;
    let whole = whole.map_err(|it| Status::from_error(it.into()))?;
    let is_whole = whole.is_some();
    let message = whole.filter(|it| protocol != Protocol::Http && it.len() >= PREFIX_BYTES);
    let treatment = kind.treatment(request, message.map(|it| it.slice(PREFIX_BYTES..)));
    // The rest of a long Commit would block its connection during a wait.
    let until = if treatment == Treatment::LaterStep && !is_whole { began } else { until };
    let counted = take_turn(queue, requester, treatment, until).await?;
    if let Some(timeout) = timeout {
        // The header has at most eight digits.
        let millis = timeout.saturating_sub(began.elapsed()).as_millis().min(99_999_999);
        request
            .headers_mut()
            .insert(TIMEOUT_HEADER, format!("{millis}m").parse().expect("it is ASCII"));
    }
    Ok(counted)
}

/// As [`wait`], for an operation of a list. A refusal is delayed like that of a call.
pub(super) async fn wait_in_list(
    queue: &Arc<CallQueue>,
    requester: Requester,
    treatment: Treatment,
    deadline: Instant,
) -> Result<CountedCall, Status> {
    let until = || wait_end(Some(deadline - Instant::now()));
    let started = take_turn(queue, requester, treatment, until()).await;
    if started.is_err()
        && let Some(delay) = queue.delay_refusal(halfway(until()) - Instant::now(), false)
    {
        delay.await;
    }
    started
}

async fn take_turn(
    queue: &Arc<CallQueue>,
    requester: Requester,
    treatment: Treatment,
    until: Instant,
) -> Result<CountedCall, Status> {
    match treatment {
        Treatment::Renewal => Ok(CountedCall::default()),
        Treatment::LaterStep => Ok(queue.wait_without_refusal(requester, until).await),
        Treatment::NewWork => queue.wait(requester, until).await.map_err(|_| {
            REFUSED[requester.priority as usize].inc();
            REFUSAL.clone()
        }),
    }
}

/// The longest delay of a refusal. It leaves the client time to try again.
pub(super) fn delay_max(request: &Request) -> Duration {
    halfway(wait_end(timeout_of(request))) - Instant::now()
}

fn wait_end(timeout: Option<Duration>) -> Instant {
    halfway(Instant::now() + timeout.unwrap_or(Duration::MAX).min(2 * WAIT_MAX))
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

/// The timeout of gRPC, which is what remains after an earlier wait, or else that of REST.
fn timeout_of(request: &Request) -> Option<Duration> {
    let header = |name: &str| request.headers().get(name)?.to_str().ok();
    header(TIMEOUT_HEADER).and_then(parse_timeout).or_else(|| {
        let millis = parameter(request.uri(), "timeout_ms").or_else(|| header("timeout-ms"))?;
        millis.parse().ok().map(Duration::from_millis)
    })
}

/// Receives a request and puts it back. `None` if it is too long, has several messages, or is not whole at `until`.
///
/// Unread requests would fill the window of their connection, which running calls need too, and `h2` closes a
/// connection after too many frames for refused calls.
async fn receive(
    body: &mut Body,
    protocol: Protocol,
    until: Instant,
) -> Result<Option<Bytes>, axum::Error> {
    let announced = body.size_hint().exact().map(|length| length as usize);
    if announced.is_some_and(|length| length > MESSAGE_BYTES_MAX) {
        return Ok(None);
    }
    let (mut frames, mut bytes) = (std::mem::take(body).into_data_stream(), Vec::new());
    while let Ok(frame) = timeout_at(until, frames.try_next()).await {
        let Some(frame) = frame? else {
            let bytes = Bytes::from(bytes);
            *body = Body::from(bytes.clone());
            return Ok(Some(bytes));
        };
        bytes.extend_from_slice(&frame);
        let (length, bytes_max) = match (protocol, bytes.first_chunk::<PREFIX_BYTES>()) {
            (Protocol::Grpc { message_bytes_max }, Some(&[_, length @ ..])) => {
                let length = u32::from_be_bytes(length) as usize;
                (PREFIX_BYTES + length, PREFIX_BYTES + message_bytes_max)
            }
            _ => (announced.unwrap_or(bytes.len()), MESSAGE_BYTES_MAX),
        };
        if length > bytes_max || bytes.len() > length {
            break;
        }
        bytes.reserve_exact(length - bytes.len());
    }
    *body = Body::from_stream(stream::iter([Ok(Bytes::from(bytes))]).chain(frames));
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;
    use rangedb_gateway_core::admission::OpenCalls;
    use rangedb_proto::v1::PutRequest;
    use tokio::time::advance;

    const PUT: &str = "/rangedb.v1.KeyValue/Put";
    const GRPC: Protocol = Protocol::Grpc { message_bytes_max: 100 };

    /// A queue in which no further call of the default caller can start, and its running calls.
    async fn full_queue() -> (Arc<CallQueue>, Vec<Option<CountedCall>>) {
        let queue = OpenCalls::default().writes;
        let running = (0..300).map(|_| queue.try_start(Requester::default())).collect();
        advance(Duration::from_secs(1)).await;
        (queue, running)
    }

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
        let ((queue, running), requester) = (full_queue().await, Requester::default());
        let began = Instant::now();
        assert!(wait(&queue, requester, CallKind::Write, &mut put(true).0, GRPC).await.is_ok());
        assert!(wait(&queue, requester, CallKind::Write, &mut put(false).0, GRPC).await.is_err());
        assert_eq!(began.elapsed().as_secs(), 2);
        let (mut request, sent) = put(false);
        let (started, ()) =
            tokio::join!(wait(&queue, requester, CallKind::Write, &mut request, GRPC), async {
                advance(Duration::from_secs(1)).await;
                drop(running);
            });
        assert!(started.is_ok());
        assert_eq!(request.headers()[TIMEOUT_HEADER], "3000m");
        assert_eq!(axum::body::to_bytes(request.into_body(), 100).await.unwrap(), sent);
    }

    #[tokio::test(start_paused = true)]
    async fn a_begin_over_rest_is_refused_and_a_commit_only_waits() {
        let ((queue, _running), requester) = (full_queue().await, Requester::default());
        for (kind, starts) in [(CallKind::Begin, false), (CallKind::Commit, true)] {
            let mut request = Request::post("/?timeout_ms=4000").body(Body::from("{}")).unwrap();
            let started = wait(&queue, requester, kind, &mut request, Protocol::Http).await;
            assert_eq!((started.is_ok(), request.body().size_hint().exact()), (starts, Some(2)));
            assert_eq!(timeout_of(&request).unwrap().as_secs(), if starts { 2 } else { 4 });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_with_several_messages_starts_at_once() {
        let ((queue, _running), began) = (full_queue().await, Instant::now());
        let frames = stream::iter([[0_u8; PREFIX_BYTES]; 3]).map(|it| Ok::<_, Status>(it.to_vec()));
        let mut request = Request::new(Body::from_stream(frames));
        wait(&queue, Requester::default(), CallKind::Commit, &mut request, GRPC).await.unwrap();
        assert!(began.elapsed() < Duration::from_millis(10));
        assert_eq!(axum::body::to_bytes(request.into_body(), 100).await.unwrap().len(), 15);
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
        let frames = stream::iter([Ok(vec![0_u8, 0, 0, 0, 101]), Err(Status::internal("read"))]);
        let until = Instant::now() + WAIT_MAX;
        assert_eq!(receive(&mut Body::from_stream(frames), GRPC, until).await.unwrap(), None);
    }
}
