use super::layer::CallLimits;
use super::request_body::RequestBody;
use super::response_body::ResponseBody;
use super::*;
use crate::{Bytes as Size, MemoryLimit, MemoryUsage};
use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::Request;
use axum::routing::post;
use futures::stream::{self, StreamExt as _};
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::codegen::Service as _;

const STREAM: &str = "/a/Stream";
const GRPC: super::Protocol = super::Protocol::Grpc { message_bytes_max: 24 << 20 };

fn limits() -> CallLimits {
    let limit = MemoryLimit::resolve(Some(Size(1 << 30)), 1).unwrap();
    let memory = CallMemory::new(limit, MemoryUsage::new(limit));
    let refusal =
        |exhausted: &CallMemoryExhausted| Status::resource_exhausted(exhausted.to_string());
    CallLimits {
        server: "test",
        memory,
        streams: &[STREAM],
        refusal,
        oversized: Status::out_of_range,
    }
}

fn used(memory: &CallMemory) -> u64 {
    memory.budgets().iter().map(|(_, budget)| budget.used_bytes()).sum()
}

async fn next(
    body: &mut (impl HttpBody<Data = Bytes, Error = axum::Error> + Unpin),
) -> Option<Result<usize, String>> {
    let frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await?;
    Some(
        frame
            .map(|frame| frame.data_ref().map_or(0, Bytes::len))
            .map_err(|error| error.to_string()),
    )
}

/// A message that announces `claimed` bytes, but ends after `sent`.
fn unfinished(claimed: u32, sent: usize) -> Body {
    let mut first = vec![0; 5 + sent];
    first[1..5].copy_from_slice(&claimed.to_be_bytes());
    Body::from_stream(stream::iter([Ok::<_, Infallible>(first)]).chain(stream::pending()))
}

#[tokio::test(start_paused = true)]
async fn a_stalled_request_is_cancelled_and_its_memory_released() {
    let limits = limits();
    let stop = CancellationToken::new();
    let watching = tokio::spawn(limits.memory.clone().watch("test", stop.clone()));
    let reservation = RequestReservation::new(CallReservation::default());
    let mut body =
        RequestBody::new(unfinished(8 << 20, 100), reservation.clone(), limits.clone(), GRPC, true);
    assert_eq!(next(&mut body).await, Some(Ok(105)));
    assert!(used(&limits.memory) >= 8 << 20, "memory is reserved before the rest arrives");
    let began = Instant::now();
    let ended = next(&mut body).await.unwrap().unwrap_err();
    assert!(ended.contains("bytes of memory"), "{ended}");
    assert_eq!(began.elapsed().as_secs(), 20);
    drop((body, reservation));
    assert_eq!(used(&limits.memory), 0);
    stop.cancel();
    watching.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_request_that_does_not_end_after_its_message_is_cancelled() {
    let limits = limits();
    let stop = CancellationToken::new();
    let watching = tokio::spawn(limits.memory.clone().watch("test", stop.clone()));
    let reservation = RequestReservation::new(CallReservation::default());
    let mut body = RequestBody::new(unfinished(100, 100), reservation, limits, GRPC, false);
    assert_eq!(next(&mut body).await, Some(Ok(105)));
    let ended = tokio::time::timeout(Duration::from_secs(30), next(&mut body)).await;
    assert!(matches!(ended, Ok(Some(Err(_)))), "{ended:?}");
    stop.cancel();
    watching.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_message_without_memory_is_refused_unread() {
    let limits = limits();
    let mut others = CallReservation::default();
    limits.memory.try_grow(&mut others, limits.memory.large_bytes_max()).unwrap();
    let body = |claimed| {
        let reservation = RequestReservation::new(CallReservation::default());
        RequestBody::new(unfinished(claimed, 100), reservation, limits.clone(), GRPC, false)
    };
    let refused = next(&mut body(1 << 20)).await.unwrap().unwrap_err();
    assert!(refused.contains("bytes of memory"), "{refused}");
    let refused = next(&mut body(25 << 20)).await.unwrap().unwrap_err();
    assert!(refused.contains("larger than max"), "{refused}");
}

fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
    [&[flag][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat()
}

/// A compressed message whose end states `length`, rightly or not.
fn gzip(plain: &[u8], length: u32) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::Write::write_all(&mut encoder, plain).unwrap();
    let mut message = encoder.finish().unwrap();
    *message.last_chunk_mut().unwrap() = length.to_le_bytes();
    framed(1, &message)
}

/// The body that a service gets for a compressed request, which arrives in frames of three bytes.
fn decompressed(limits: &CallLimits, sent: &[u8]) -> Body {
    let frames: Vec<_> = sent.chunks(3).map(|it| Ok::<_, Infallible>(it.to_vec())).collect();
    let head = Request::post(STREAM).header("grpc-encoding", "gzip");
    let mut request = head.body(Body::from_stream(stream::iter(frames))).unwrap();
    limits.begin(&mut request, GRPC).unwrap();
    assert!(!request.headers().contains_key("grpc-encoding"));
    request.into_body()
}

#[tokio::test]
async fn compressed_and_plain_messages_of_one_request_arrive_plain() {
    let sent = [gzip(b"one", 3), framed(0, b"two"), gzip(b"", 0), gzip(&[7; 300], 300)].concat();
    let plain = [&b"one"[..], b"two", b"", &[7; 300]].map(|it| framed(0, it)).concat();
    assert_eq!(axum::body::to_bytes(decompressed(&limits(), &sent), 1_000).await.unwrap(), plain);
}

#[tokio::test]
async fn memory_is_reserved_before_a_message_is_decompressed() {
    let limits = limits();
    let mut body = decompressed(&limits, &gzip(&vec![7; 1 << 20], 1 << 20));
    assert_eq!(next(&mut body).await, Some(Ok(5)));
    assert!(used(&limits.memory) >= 1 << 20);
    assert_eq!(next(&mut body).await, Some(Ok(1 << 20)));
    drop(body);
    assert_eq!(used(&limits.memory), 0);
}

#[test]
fn a_cancelled_call_keeps_its_memory_while_its_message_is_decompressed() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().max_blocking_threads(1).build().unwrap().block_on(async {
        let limits = limits();
        // The only thread is busy until `release` is dropped, and then works in order.
        let (release, released) = std::sync::mpsc::channel::<()>();
        drop(rangedb_host::blocking(move || released.recv()));
        let mut body = decompressed(&limits, &gzip(&vec![7; 1 << 20], 1 << 20));
        assert_eq!(next(&mut body).await, Some(Ok(5)));
        assert!(futures::FutureExt::now_or_never(next(&mut body)).is_none());
        drop(body);
        assert!(used(&limits.memory) >= 1 << 20);
        drop(release);
        rangedb_host::blocking(|| ()).await;
        assert_eq!(used(&limits.memory), 0);
    });
}

#[tokio::test]
async fn a_compressed_message_that_is_too_long_or_damaged_is_refused() {
    let mut flipped = gzip(b"one", 3);
    let checksum = flipped.len() - 8;
    flipped[checksum] ^= 1;
    for (sent, why) in [
        (gzip(b"one", 25 << 20), "larger than max"),
        (gzip(b"one", 0), "gzip"),
        (gzip(b"one", 2), "gzip"),
        (gzip(b"one", 4), "gzip"),
        (flipped, "gzip"),
        (framed(1, b""), "gzip"),
        (gzip(b"one", 3)[..9].to_vec(), "ends within a message"),
    ] {
        let error = axum::body::to_bytes(decompressed(&limits(), &sent), 1_000).await.unwrap_err();
        assert!(error.to_string().contains(why), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_is_cancelled_if_others_wait_for_memory() {
    const BYTES: u64 = 1 << 20;
    let limits = limits();
    let memory = limits.memory.clone();
    let stop = CancellationToken::new();
    let watching = tokio::spawn(memory.clone().watch("test", stop.clone()));
    let mut others = CallReservation::default();
    memory.try_grow(&mut others, memory.large_bytes_max() - BYTES).unwrap();
    let mut first = vec![0; 5];
    first[1..].copy_from_slice(&u32::try_from(BYTES).unwrap().to_be_bytes());
    let rest = stream::unfold((), |()| async {
        // tidy: simulates the pace of the client on a paused clock
        tokio::time::sleep(Duration::from_millis(900)).await;
        Some((Ok(vec![7]), ()))
    });
    let body = Body::from_stream(stream::iter([Ok::<_, Infallible>(first)]).chain(rest));
    let reservation = RequestReservation::new(CallReservation::default());
    let mut trickling = RequestBody::new(body, reservation.clone(), limits, GRPC, true);
    assert_eq!(next(&mut trickling).await, Some(Ok(5)));
    for _ in 0..100 {
        assert_eq!(next(&mut trickling).await, Some(Ok(1)), "no other call waits for memory");
    }
    let mut other = CallReservation::default();
    let waiting = memory.grow(&mut other, BYTES, Instant::now() + Duration::from_secs(2));
    let trickling = async {
        while next(&mut trickling).await.unwrap().is_ok() {}
        drop((trickling, reservation));
    };
    let (made, ()) = tokio::join!(waiting, trickling);
    made.unwrap();
    stop.cancel();
    watching.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_pause_within_a_prefix_is_not_judged_by_the_deadline_of_the_last_message() {
    let limits = limits();
    let memory = limits.memory.clone();
    let parts = stream::iter([vec![0, 0, 0, 0, 1, 7], vec![0, 0]]).map(Ok::<_, Infallible>);
    let body = Body::from_stream(parts.chain(stream::pending()));
    let reservation = RequestReservation::new(CallReservation::default());
    let mut body = RequestBody::new(body, reservation, limits, GRPC, true);
    assert_eq!(next(&mut body).await, Some(Ok(6)));
    tokio::time::advance(Duration::from_secs(60)).await;
    assert_eq!(next(&mut body).await, Some(Ok(2)));
    let mut others = CallReservation::default();
    memory.try_grow(&mut others, memory.large_bytes_max()).unwrap();
    let began = Instant::now();
    tokio::select! {
        biased;
        _ = memory.wait_for(1 << 20, 0, began + Duration::from_secs(10)) => panic!("not cancelled"),
        ended = next(&mut body) => assert!(matches!(ended, Some(Err(_))), "{ended:?}"),
    }
    assert_eq!(began.elapsed().as_secs(), 3);
}

#[tokio::test(start_paused = true)]
async fn an_unread_response_is_cancelled_if_others_wait_for_memory() {
    let limits = limits();
    let memory = limits.memory.clone();
    let stop = CancellationToken::new();
    let watching = tokio::spawn(memory.clone().watch("test", stop.clone()));
    let mut reservation = CallReservation::default();
    memory.try_grow(&mut reservation, memory.large_bytes_max()).unwrap();
    let call = RequestReservation::new(CallReservation::default());
    let body = Body::from(vec![7; 1 << 20]);
    let mut unread =
        ResponseBody::new(body, Some(ResponseReservation::new(reservation)), memory.clone(), call);
    assert_eq!(next(&mut unread).await, Some(Ok(64 << 10)));
    tokio::time::advance(Duration::from_secs(10)).await;
    assert!(used(&memory) > 0, "no other call waits for memory");
    let began = Instant::now();
    let mut other = CallReservation::default();
    memory.grow(&mut other, 8 << 20, began + Duration::from_secs(60)).await.unwrap();
    assert!(began.elapsed() <= Duration::from_secs(1), "{:?}", began.elapsed());
    let ended = next(&mut unread).await.unwrap().unwrap_err();
    assert!(ended.contains("did not read the response in time"), "{ended}");
    stop.cancel();
    watching.await.unwrap();
}

#[tokio::test]
async fn a_response_arrives_complete_and_its_memory_is_released() {
    let memory = limits().memory;
    let mut reservation = CallReservation::default();
    memory.try_grow(&mut reservation, 1 << 20).unwrap();
    let call = RequestReservation::new(CallReservation::default());
    let body = Body::from(vec![7; (1 << 20) + 5]);
    let mut response =
        ResponseBody::new(body, Some(ResponseReservation::new(reservation)), memory.clone(), call);
    let mut parts = Vec::new();
    while let Some(part) = next(&mut response).await {
        parts.push(part.unwrap());
    }
    assert_eq!((parts.iter().sum::<usize>(), parts.len()), ((1 << 20) + 5, 17));
    assert_eq!(used(&memory), 0);
}

#[tokio::test]
async fn health_checks_are_served_without_free_memory() {
    const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
    let limits = limits();
    let mut others = Vec::new();
    loop {
        let mut reservation = CallReservation::default();
        if limits.memory.try_grow(&mut reservation, CALL_BYTES).is_err() {
            break;
        }
        others.push(reservation);
    }
    let served = || post(|| async { "served" });
    let router = Router::new().route(HEALTH_CHECK, served()).route("/a/Call", served());
    let mut services = limit(router.into(), limits);
    for (path, is_refused) in [(HEALTH_CHECK, false), ("/a/Call", true)] {
        let request = Request::post(path).body(Body::empty()).unwrap();
        let response = services.call(request).await.unwrap();
        assert_eq!(response.headers().contains_key("grpc-status"), is_refused, "{path}");
    }
}
