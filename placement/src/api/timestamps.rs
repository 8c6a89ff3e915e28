//! The stream of timestamps. The task of the call itself reads a request, allocates its batch and writes the response.
//! The quorum rounds of several requests overlap, but their batches are allocated in order.

use super::status::leadership_status;
use super::{CALL_TIMEOUT, ResponseStream, Services, not_leader};
use crate::consensus::{LeadershipError, Term};
use crate::leader::LeaderState;
use crate::metrics::{OpenStream, TIMESTAMP_REQUESTS, TIMESTAMP_SECONDS, TIMESTAMPS};
use crate::oracle::BATCH_MAX;
use futures::{StreamExt as _, stream};
use rangedb_proto::internal::v1 as wire;
use rangedb_service::traces::{TraceContext, TraceSpan};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Status, Streaming};

/// Maximum number of traces of one request.
const TRACES_MAX: usize = 64;
/// Maximum number of requests of one stream that wait for their rounds.
const CONFIRMING_MAX: usize = 128;

/// A request, with the term in which the leadership was confirmed after its arrival.
struct ConfirmedRequest {
    request: wire::TimestampRequest,
    term: Result<Term, LeadershipError>,
    arrived: Instant,
    _spans: Vec<TraceSpan>,
}

/// The responses to a stream of requests. They end with the first error, at the latest with the leadership term.
pub(super) fn responses(
    services: Services,
    leader: &LeaderState,
    requests: Streaming<wire::TimestampRequest>,
) -> ResponseStream<wire::TimestampBatch> {
    let (open, consensus) = (OpenStream::new("timestamps"), Arc::clone(&services.consensus));
    let services = Arc::new(services);
    let confirming = Arc::clone(&services);
    // Without a request the caller has disconnected.
    let batches = tokio_stream::StreamExt::map_while(requests, Result::ok)
        .map(move |request| confirm(Arc::clone(&confirming), request))
        .buffered(CONFIRMING_MAX)
        .then(move |confirmed| respond(Arc::clone(&services), confirmed));
    let ended = leader.ended.clone();
    let batches = batches.take_until(ended.clone().cancelled_owned());
    let refusal = stream::once(async move {
        drop(open);
        ended.is_cancelled().then(|| Err(not_leader(&consensus)))
    });
    Box::pin(batches.chain(refusal.filter_map(std::future::ready)))
}

async fn confirm(services: Arc<Services>, request: wire::TimestampRequest) -> ConfirmedRequest {
    let parents = request.traces.iter().take(TRACES_MAX).filter_map(|it| TraceContext::decode(it));
    let _spans = parents.map(|parent| trace_span(parent, request.count)).collect();
    let arrived = Instant::now();
    let term = match services.consensus.leased_term() {
        Some(term) => Ok(term),
        None => Box::pin(services.consensus.confirm_for_timestamps(arrived + CALL_TIMEOUT)).await,
    };
    ConfirmedRequest { request, term, arrived, _spans }
}

async fn respond(
    services: Arc<Services>,
    confirmed: ConfirmedRequest,
) -> Result<wire::TimestampBatch, Status> {
    let ConfirmedRequest { request, term, arrived, _spans } = confirmed;
    let (tag, count, oracle) = (request.tag, request.count, &services.timestamps);
    if !(1..=BATCH_MAX).contains(&count) {
        return Err(Status::invalid_argument(format!("`count` must be from 1 to {BATCH_MAX}")));
    }
    let first = match term.map(|term| (term, oracle.batch_at_once(term, count))) {
        Ok((_, Some(first))) => Ok(first),
        // Boxed, so that the usual case moves a small future.
        Ok((term, None)) => Box::pin(oracle.batch_after(term, count, arrived + CALL_TIMEOUT)).await,
        Err(error) => Err(error),
    };
    TIMESTAMP_SECONDS.observe(arrived.elapsed().as_secs_f64());
    let first = first.map_err(|error| leadership_status(&services.consensus, &error))?.0;
    TIMESTAMP_REQUESTS.inc();
    rangedb_host::load::count_oracle_request();
    TIMESTAMPS.inc_by(u64::from(count));
    Ok(wire::TimestampBatch {
        tag,
        first,
        count,
        guarded_job_ids: services.consensus.guarded_job_ids(),
        allows_overlap: true,
        busy_percent: rangedb_host::busy_percent().into(),
    })
}

/// A span of the allocation, for a trace that waits for it.
fn trace_span(parent: TraceContext, count: u32) -> TraceSpan {
    let mut span = TraceSpan::server("allocate_timestamps", Some(parent));
    span.set("rangedb.timestamps", count.into());
    span
}
