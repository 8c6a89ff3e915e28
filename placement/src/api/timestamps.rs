//! The stream of timestamps. The task of the call itself reads a request, allocates its batch and writes the response,
//! one request at a time: clients have several in flight only while the lease serves them without a wait.

use super::status::timestamp_status;
use super::{CALL_TIMEOUT, ResponseStream, Services, not_leader};
use crate::leader::LeaderState;
use crate::metrics::{OpenStream, TIMESTAMP_REQUESTS, TIMESTAMP_SECONDS, TIMESTAMPS};
use crate::oracle::BATCH_MAX;
use futures::{StreamExt as _, stream};
use rangedb_proto::internal::v1 as wire;
use rangedb_service::traces::{TraceContext, TraceSpan};
use rangedb_types::Timestamp;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Status, Streaming};

/// Maximum number of traces of one request.
const TRACES_MAX: usize = 64;

/// The responses to a stream of requests. They end with the first error, at the latest with the leadership term.
pub(super) fn responses(
    services: Services,
    leader: &LeaderState,
    requests: Streaming<wire::TimestampRequest>,
) -> ResponseStream<wire::TimestampBatch> {
    let (open, consensus) = (OpenStream::new("timestamps"), Arc::clone(&services.consensus));
    let batches = stream::unfold(Box::new((services, requests)), |mut state| async move {
        // Without a request the caller has disconnected.
        let request = state.1.next().await?.ok()?;
        let response = respond(&state.0, request).await;
        Some((response, state))
    });
    let ended = leader.ended().clone();
    let batches = batches.take_until(ended.clone().cancelled_owned());
    let refusal = stream::once(async move {
        drop(open);
        ended.is_cancelled().then(|| Err(not_leader(&consensus)))
    });
    Box::pin(batches.chain(refusal.filter_map(std::future::ready)))
}

async fn respond(
    services: &Services,
    request: wire::TimestampRequest,
) -> Result<wire::TimestampBatch, Status> {
    let wire::TimestampRequest { tag, count, traces } = request;
    if !(1..=BATCH_MAX).contains(&count) {
        return Err(Status::invalid_argument(format!("`count` must be from 1 to {BATCH_MAX}")));
    }
    let parents = traces.iter().take(TRACES_MAX).filter_map(|trace| TraceContext::decode(trace));
    let _spans: Vec<_> = parents.map(|parent| trace_span(parent, count)).collect();
    let started = Instant::now();
    let leased = services.timestamps.batch_under_lease(count);
    let first = match leased {
        Some(first) => Ok(first),
        // Boxed, so that the usual case moves a small future.
        None => Box::pin(after_round(services, count, started + CALL_TIMEOUT)).await,
    };
    TIMESTAMP_SECONDS.observe(started.elapsed().as_secs_f64());
    let first = first?.0;
    TIMESTAMP_REQUESTS.inc();
    rangedb_host::load::count_oracle_request();
    TIMESTAMPS.inc_by(u64::from(count));
    Ok(wire::TimestampBatch {
        tag,
        first,
        count,
        guarded_job_ids: services.consensus.guarded_job_ids(),
        is_under_lease: leased.is_some(),
        busy_percent: rangedb_host::busy_percent().into(),
    })
}

async fn after_round(
    services: &Services,
    count: u32,
    deadline: Instant,
) -> Result<Timestamp, Status> {
    match services.timestamps.batch(count, deadline).await {
        Ok((first, _count)) => Ok(first),
        Err(error) => Err(timestamp_status(&services.consensus, &error)),
    }
}

/// A span of the allocation, for a trace that waits for it.
fn trace_span(parent: TraceContext, count: u32) -> TraceSpan {
    let mut span = TraceSpan::server("allocate_timestamps", Some(parent));
    span.set("rangedb.timestamps", count.into());
    span
}
