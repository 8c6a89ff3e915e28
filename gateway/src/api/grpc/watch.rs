//! The stream of a Watch call.

use crate::auth::OpenCall;
use futures::stream::{self, BoxStream, StreamExt as _};
use prost::Message as _;
use rangedb_gateway_core::dispatch::Dispatcher;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::metrics::CallTimer;
use rangedb_gateway_core::watch::Watcher;
use rangedb_proto::v1::{WatchRequest, WatchResponse};
use rangedb_service::calls::{
    CALL_BYTES, CallReservation, RESERVATION_TIMEOUT, ResponseReservation,
};
use rangedb_types::{Span, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Response, Status};

/// How often the permission of an open watch is checked again.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const STOPPING: &str =
    "the gateway is stopping; watch at another one, after the version of the last response";
/// Metadata of a Watch request. With `true`, the watch ends when this gateway is cut off, so that its client tries another.
pub const REQUIRE_PLACEMENT_METADATA: &str = "rangedb-require-placement";
/// Such a watch ends after this time without a response and without a report of placement. A gateway that still reaches
/// the nodes sends progress every ten seconds.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// Reads metadata or a header that is true or false; `field` names it in the error.
pub fn flag_of(value: Option<impl AsRef<[u8]>>, field: &'static str) -> Result<bool, Failure> {
    match value.as_ref().map(AsRef::as_ref) {
        None | Some(b"false") => Ok(false),
        Some(b"true") => Ok(true),
        Some(_) => Err(Failure::invalid(field, "use `true` or `false`")),
    }
}

/// A watch whose client waits for changes.
pub(super) struct OpenWatch {
    pub dispatcher: Arc<Dispatcher>,
    pub watcher: Watcher,
    pub open: OpenCall<WatchRequest>,
    /// The deadline of the call, if it has one.
    pub ends_at: Option<Instant>,
    pub requires_placement: bool,
    /// The keys and the start of the watch, if its client has not said which cluster that version is from.
    pub unproven: Option<(Span, Timestamp)>,
}

/// The end of a watch.
enum End {
    Failed(Failure),
    /// The gateway stops; the client goes on at another one.
    Stopping,
    Deadline,
}

impl OpenWatch {
    pub(super) fn into_response(
        self,
        call: CallTimer<'static>,
        stop: CancellationToken,
    ) -> Response<BoxStream<'static, Result<WatchResponse, Status>>> {
        let reservation = ResponseReservation::of_stream();
        let added = reservation.clone();
        let responses = stream::unfold(Some((self, call)), move |open| {
            let (stop, added) = (stop.clone(), added.clone());
            async move {
                let (mut watch, call) = open?;
                let (code, status) = match watch.next(&stop).await {
                    Ok((response, reservation)) => {
                        added.add(reservation);
                        return Some((Ok(response), Some((watch, call))));
                    }
                    Err(End::Failed(failure)) => (failure.code(), failure.into()),
                    Err(End::Stopping) => (Code::Ok, Status::unavailable(STOPPING)),
                    Err(End::Deadline) => {
                        (Code::Ok, Status::deadline_exceeded("the deadline of the watch"))
                    }
                };
                call.record(code);
                Some((Err(status), None))
            }
        });
        let mut response = Response::new(responses.boxed());
        response.extensions_mut().insert(reservation);
        response
    }

    async fn next(
        &mut self,
        stop: &CancellationToken,
    ) -> Result<(WatchResponse, CallReservation), End> {
        let Self { dispatcher, watcher, open, ends_at, requires_placement, unproven } = self;
        let Dispatcher { cluster, memory, .. } = &**dispatcher;
        let waits_since = Instant::now();
        // Not cancelled by the other branches: it would lose changes.
        let mut next = std::pin::pin!(watcher.next());
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (response, mut reservation) = loop {
            tokio::select! {
                response = &mut next => break response.map_err(End::Failed)?,
                _ = checks.tick() => {
                    open.check_again().map_err(End::Failed)?;
                    let is_stalled = waits_since.elapsed() > SILENCE_MAX;
                    if *requires_placement && is_stalled && cluster.contact_age() > SILENCE_MAX {
                        let why = "this gateway may be cut off; watch at another one".to_owned();
                        return Err(End::Failed(Failure::PlacementUnavailable { why }));
                    }
                }
                () = stop.cancelled() => return Err(End::Stopping),
                () = sleep_until(ends_at.unwrap_or(waits_since)), if ends_at.is_some() => return Err(End::Deadline),
            }
        };
        let bytes = response.encoded_len() as u64;
        // While memory is short, the changes wait in the queue of the watch.
        while bytes > reservation.bytes() + CALL_BYTES {
            let until = Instant::now() + RESERVATION_TIMEOUT;
            match memory.grow(&mut reservation, bytes, until).await {
                Ok(()) => {}
                Err(exhausted) if exhausted.is_final() => {
                    return Err(End::Failed(exhausted.into()));
                }
                Err(_) if stop.is_cancelled() => return Err(End::Stopping),
                Err(_) => {}
            }
        }
        // A watch that always has a response ready never waits for the timer above.
        open.check_again().map_err(End::Failed)?;
        // Applications may move to a standby before it is promoted.
        if let Some((span, after)) = unproven {
            cluster.history_start.check_takeovers(span, *after, true).map_err(End::Failed)?;
        }
        Ok((response, reservation))
    }
}
