//! Sends first attempts where the [`Locator`] says, and makes its polls.
//!
//! A server that hangs would hold the calls of all clients for its ranges. So an attempt leaves a chosen gateway
//! that is silent, sooner than another leader is elected.

use crate::endpoints::{Endpoints, Gateway};
use crate::error::{AttemptError, Error};
use crate::locator::{Locator, POLL_INTERVAL, PollAnswer, Target};
use crate::survey::cluster_of;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use rangedb_host::{boxed, detached};
use rangedb_proto::v1::LocateRequest;
use rangedb_proto::v1::locations_client::LocationsClient;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

/// An attempt that has waited this long has its gateway checked, unless that has answered another call meanwhile.
const OVERDUE_AFTER: Duration = Duration::from_millis(250);
/// The time limit of that check without distance.
const SILENT_AFTER: Duration = Duration::from_millis(500);

impl Endpoints {
    /// The gateway for an attempt, and whether it is another one than the current one.
    pub fn gateway_for(&self, target: Option<Target>, now: Instant) -> (&Gateway, bool) {
        let current = self.choice.lock().current();
        let (Some(shared), Some(target)) = (&self.locator, target) else {
            return (self.at(current), false);
        };
        let (keys, chosen) = {
            let mut locator = shared.lock();
            (locator.count_call(now), locator.choose(&target))
        };
        if let Some(keys) = keys {
            let gateways = (0..self.len()).map(|index| self.gateway(index)).collect();
            tokio::spawn(boxed(poll(Arc::clone(shared), gateways, current, keys)));
        }
        let chosen = chosen.unwrap_or(current);
        (self.at(chosen), chosen != current)
    }

    /// Leaves a gateway after an attempt that may be repeated. The locator keeps one that has refused the call because of
    /// load or a conflict, which another gateway would meet as well.
    pub fn record_failure(&self, gateway: &Gateway, error: &AttemptError) {
        match (error, &self.locator) {
            (AttemptError::Final(_), _) => return,
            (
                AttemptError::MaybeApplied(..)
                | AttemptError::NotApplied(Error::NoGateway { .. } | Error::Unavailable { .. }),
                Some(locator),
            ) => {
                locator.lock().record_failure(gateway.index, Instant::now());
            }
            _ => {}
        }
        self.switch_from(gateway);
    }
}

async fn poll(
    locator: Arc<Mutex<Locator>>,
    gateways: Vec<Gateway>,
    current: usize,
    keys: Vec<Bytes>,
) {
    tracing::debug!(keys = keys.len(), "polling the gateways");
    let mut requests = vec![LocateRequest::default(); gateways.len()];
    requests[current].keys = keys;
    let (mut asked, mut answers) = (Vec::new(), Vec::new());
    for (gateway, request) in gateways.into_iter().zip(requests) {
        asked.push(detached(ask(gateway, request)));
    }
    for answer in asked {
        answers.push(answer.await.unwrap_or(PollAnswer::Failed));
    }
    locator.lock().end_poll(current, answers, Instant::now());
}

async fn ask(gateway: Gateway, request: LocateRequest) -> PollAnswer {
    let (mut rpc, sent) = (LocationsClient::new(gateway.channel), Instant::now());
    match timeout(POLL_INTERVAL, rpc.locate(request)).await {
        Ok(Ok(answer)) => PollAnswer::Located(answer.into_inner(), sent.elapsed()),
        Ok(Err(_)) => PollAnswer::Failed,
        Err(_) => PollAnswer::Late,
    }
}

/// The result of an attempt; `None` after `limit`. `allowance` is the client's, unless the gateway is the current one.
pub async fn await_attempt<A: Future>(
    mut attempt: Pin<&mut A>,
    limit: Duration,
    gateway: &Gateway,
    allowance: Option<Duration>,
) -> Option<A::Output> {
    let first = if allowance.is_some() { OVERDUE_AFTER } else { limit };
    if let Ok(ended) = timeout(first, &mut attempt).await {
        return Some(ended);
    }
    let mut abandoned = until_abandoned(gateway, limit.saturating_sub(first), allowance?);
    poll_fn(|context| match attempt.as_mut().poll(context) {
        Poll::Ready(ended) => Poll::Ready(Some(ended)),
        Poll::Pending if abandoned.as_mut().poll(context).is_ready() => Poll::Ready(None),
        Poll::Pending => Poll::Pending,
    })
    .await
}

/// Boxed, because the future of every call would otherwise have room for a check.
fn until_abandoned(gateway: &Gateway, limit: Duration, allowance: Duration) -> BoxFuture<'_, ()> {
    Box::pin(timeout(limit, until_silent(gateway, allowance)).map(drop))
}

/// Resolves when a gateway answers neither calls nor a check. All attempts that wait for it share their checks.
async fn until_silent(gateway: &Gateway, allowance: Duration) {
    let began = Instant::now();
    let mut silent_at = gateway.health.silent_at.lock().await;
    while silent_at.is_none_or(|it| it < began) {
        let answered_at = gateway.answered_at();
        if let Some(due) =
            answered_at.map(|it| it + OVERDUE_AFTER).filter(|it| *it > Instant::now())
        {
            sleep_until(due).await;
        } else if timeout(SILENT_AFTER + allowance / 8, cluster_of(gateway)).await.is_ok() {
            // A broken connection ends the attempt by itself.
            gateway.mark_reached(Instant::now());
        } else if gateway.answered_at() == answered_at {
            tracing::debug!(address = gateway.address, "leaving a silent gateway");
            *silent_at = Some(Instant::now());
        }
    }
}
