//! The stream of timestamps: serves all requests that wait with one batch, in order.

use super::status::timestamp_status;
use super::{CALL_TIMEOUT, ResponseSender, Services, not_leader};
use crate::leader::LeaderState;
use crate::metrics::{TIMESTAMP_REQUESTS, TIMESTAMP_SECONDS, TIMESTAMPS};
use crate::tso::BATCH_MAX;
use futures::{FutureExt as _, StreamExt as _};
use rangedb_proto::internal::v1 as wire;
use rangedb_service::traces::{TraceContext, TraceSpan};
use rangedb_types::Timestamp;
use tokio::time::Instant;
use tonic::{Status, Streaming};

/// Maximum number of requests that one batch serves.
const REQUESTS_MAX: usize = 64;
/// Maximum number of traces of one request.
const TRACES_MAX: usize = 64;

/// Serves the stream until it ends. The caller receives an error as the last message.
pub(super) async fn serve(
    services: &Services,
    leader: &LeaderState,
    mut requests: Streaming<wire::TimestampRequest>,
    outgoing: &ResponseSender<wire::TimestampBatch>,
) -> Result<(), Status> {
    let mut postponed = None;
    loop {
        let first = match postponed.take() {
            Some(request) => request,
            None => tokio::select! {
                () = leader.ended().cancelled() => return Err(not_leader(&services.consensus)),
                () = outgoing.closed() => return Ok(()),
                request = requests.next() => match request {
                    Some(Ok(request)) => request,
                    // The caller has disconnected.
                    Some(Err(_)) | None => return Ok(()),
                },
            },
        };
        let mut total = checked(&first)?;
        let mut batch = vec![first];
        while batch.len() < REQUESTS_MAX {
            let Some(Some(Ok(request))) = requests.next().now_or_never() else { break };
            let count = checked(&request)?;
            if total + count > BATCH_MAX {
                postponed = Some(request);
                break;
            }
            total += count;
            batch.push(request);
        }
        let spans = trace_spans(&batch, total);
        let first = tokio::select! {
            () = leader.ended().cancelled() => return Err(not_leader(&services.consensus)),
            first = allocate(services, total) => first?,
        };
        drop(spans);
        TIMESTAMP_REQUESTS.inc_by(batch.len() as u64);
        if !send_batches(leader, outgoing, &batch, first).await {
            return Ok(());
        }
    }
}

/// A span of the allocation for each trace that waits for it.
fn trace_spans(requests: &[wire::TimestampRequest], total: u32) -> Vec<TraceSpan> {
    let traces = requests.iter().flat_map(|request| request.traces.iter().take(TRACES_MAX));
    let spans = traces.filter_map(|trace| TraceContext::decode(trace)).map(|parent| {
        let mut span = TraceSpan::server("allocate_timestamps", Some(parent));
        span.set("rangedb.timestamps", total.into());
        span
    });
    spans.collect()
}

fn checked(request: &wire::TimestampRequest) -> Result<u32, Status> {
    if (1..=BATCH_MAX).contains(&request.count) {
        return Ok(request.count);
    }
    Err(Status::invalid_argument(format!("`count` must be from 1 to {BATCH_MAX}")))
}

async fn allocate(services: &Services, total: u32) -> Result<Timestamp, Status> {
    let timer = TIMESTAMP_SECONDS.start_timer();
    let allocated = services.timestamps.batch(total, Instant::now() + CALL_TIMEOUT).await;
    timer.observe_duration();
    let (first, _count) =
        allocated.map_err(|error| timestamp_status(&services.consensus, &error))?;
    TIMESTAMPS.inc_by(u64::from(total));
    Ok(first)
}

/// Divides the timestamps among the requests. False if the caller has disconnected.
async fn send_batches(
    leader: &LeaderState,
    outgoing: &ResponseSender<wire::TimestampBatch>,
    requests: &[wire::TimestampRequest],
    first: Timestamp,
) -> bool {
    let mut next = first.0;
    for request in requests {
        let response = wire::TimestampBatch { tag: request.tag, first: next, count: request.count };
        next += u64::from(request.count);
        let sent = tokio::select! {
            sent = outgoing.send(Ok(response)) => sent.is_ok(),
            () = leader.ended().cancelled() => true,
        };
        if !sent {
            return false;
        }
    }
    true
}
