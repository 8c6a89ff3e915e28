//! Keeps the stream of a pipeline open.

use super::state::State;
use crate::client::{Shared, key_value};
use crate::cluster::{endpoints_refusal, repeatable_refusal};
use crate::endpoints::Gateway;
use crate::error::refusing_cluster;
use rangedb_host::Backoff;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tonic::{Code, Status};

const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const SWEEP_PERIOD: Duration = Duration::from_millis(20);
const RECONNECT_FIRST: Duration = Duration::from_millis(10);
const RECONNECT_LONGEST: Duration = Duration::from_millis(500);

/// Runs until the pipeline is closed and its last operation has completed.
pub async fn run(state: Arc<State>, shared: Arc<Shared>) {
    let mut backoff = Backoff::new(RECONNECT_FIRST, RECONNECT_LONGEST);
    while !state.is_closed() || state.is_busy() {
        let gateway = shared.endpoints.current();
        let (began, mut is_settled) = (Instant::now(), false);
        let ended = tokio::select! {
            ended = serve(&state, &shared, &gateway, &mut is_settled) => ended,
            never = sweep(&state) => never,
        };
        state.stream_broke();
        if state.is_closed() {
            // All callers have dropped their handles, so no one waits for the remaining operations.
            return;
        }
        if let Err(status) = ended {
            tracing::debug!(gateway = gateway.address, %status, "the pipeline's stream broke");
        }
        if !is_settled {
            shared.endpoints.switch_from(&gateway);
        }
        if began.elapsed() > RECONNECT_LONGEST * 2 {
            backoff.reset();
        }
        tokio::select! {
            () = sleep(backoff.pause()) => {}
            () = state.closed() => {}
        }
        state.expire(Instant::now());
    }
}

/// Runs one stream until it ends. Sets `is_settled` if the gateway has only named its cluster, and accepts the next one.
async fn serve(
    state: &Arc<State>,
    shared: &Shared,
    gateway: &Gateway,
    is_settled: &mut bool,
) -> Result<(), Status> {
    let mut rpc = key_value(gateway);
    let opened = timeout(OPEN_TIMEOUT, rpc.pipeline(state.open())).await;
    let opened = opened.map_err(|_| Status::unavailable("the gateway did not open the stream"))?;
    if let Err(status) = &opened
        && matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied)
    {
        // Another attempt would fail, too, unless the key was replaced.
        shared.endpoints.find_new_key(&mut 0).await;
        state.refuse(status);
    }
    if let Some(found) = opened.as_ref().err().and_then(refusing_cluster) {
        let settled = shared.settle_cluster(gateway, found, OPEN_TIMEOUT).await;
        // The gateway has read no operation, so their callers repeat them as new ones.
        state.refuse(&match settled {
            Ok(()) => {
                *is_settled = true;
                repeatable_refusal()
            }
            Err(error) => endpoints_refusal(&error),
        });
    }
    let mut responses = opened?.into_inner();
    while let Some(message) = responses.message().await? {
        state.finish(message.results);
    }
    Ok(())
}

async fn sweep(state: &State) -> Result<(), Status> {
    let mut ticks = interval(SWEEP_PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let now = ticks.tick().await;
        if state.is_busy() {
            state.expire(now);
        }
    }
}
