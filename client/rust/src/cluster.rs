//! Keeps a client within one cluster.
//!
//! Every call names the cluster that the client expects. A gateway of another one refuses it and names its own, which is
//! also how a new client learns it. Only then are the other gateways asked. Invariants: a client uses only the first
//! cluster that it has accepted; while gateways of two clusters answer, it expects none, so both refuse all its calls.

use crate::endpoints::{Endpoints, Gateway};
use crate::error::Error;
use crate::survey::cluster_of;
use futures::future::{OptionFuture, maybe_done, select};
use futures::stream::{FuturesUnordered, StreamExt as _};
use rangedb_proto::error::status_with_detail;
use rangedb_proto::v1::error_detail::Kind;
use rangedb_proto::v1::{ErrorDetail, InvalidRequest, RetryAdvice};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};

/// How long a new client waits for the other gateways. One that answers later is checked when it gets a call.
const FIRST_WAIT: Duration = Duration::from_millis(500);
/// The same after the client has met another cluster.
const LATER_WAIT: Duration = Duration::from_secs(2);

impl Endpoints {
    /// Decides after `gateway` has refused a call as one of the cluster `found`. Takes at most `time`. After `Ok` the
    /// call may be repeated, at a nearer gateway if the survey has found one.
    pub async fn settle_cluster(
        &self,
        gateway: &Gateway,
        found: AsciiMetadataValue,
        time: Duration,
    ) -> Result<(), Error> {
        let began = Instant::now();
        let Ok(mut has_asked) = timeout_at(began + time, self.has_asked.lock()).await else {
            return Ok(());
        };
        if self.expected_cluster.is(&found) {
            return Ok(());
        }
        let wait = if *has_asked { LATER_WAIT } else { FIRST_WAIT };
        let mut other = pin!(maybe_done(self.other_cluster(gateway, &found)));
        let asked = async {
            let mut survey = pin!(maybe_done(OptionFuture::from(self.survey_if(|_| true))));
            let _ = select(&mut survey, &mut other).await;
            survey.await;
            // A survey takes two round trips, and the others need three to connect and answer.
            timeout(wait + began.elapsed(), &mut other).await
        };
        // Without all answers in time, the gateways count as one cluster.
        let _ = timeout_at(began + time, asked).await;
        *has_asked = true;
        let (address, id) = (&gateway.address, text(&found));
        if let Some((other_address, other_id)) = other.take_output().flatten() {
            self.expected_cluster.suspend();
            let message = format!(
                "the endpoints belong to different clusters: {address} to {id}, {other_address} to {}; correct them, or stop the server that does not belong",
                text(&other_id)
            );
            return Err(Error::Invalid { field: "endpoints".to_owned(), message });
        }
        self.expected_cluster.accept(&found).map_err(|own| {
            let message = format!(
                "cluster {} has been replaced: {address} belongs to {id}; bring the former data folder back, or, to use the new cluster, restart this program or create a new client",
                text(own)
            );
            Error::Invalid { field: "endpoints".to_owned(), message }
        })
    }

    /// The address and the cluster of a gateway that does not belong to `found`.
    async fn other_cluster(
        &self,
        refusing: &Gateway,
        found: &AsciiMetadataValue,
    ) -> Option<(String, AsciiMetadataValue)> {
        let others = self.in_turn().into_iter().filter(|it| it.address != refusing.address);
        let mut answers: FuturesUnordered<_> = others.map(ask).collect();
        while let Some(answer) = answers.next().await {
            if answer.as_ref().is_some_and(|(_, id)| id != found) {
                return answer;
            }
        }
        None
    }
}

/// The error of [`Endpoints::settle_cluster`], for a caller that expects a status.
pub fn endpoints_refusal(error: &Error) -> Status {
    let kind = Kind::InvalidRequest(InvalidRequest { field: "endpoints".to_owned() });
    let detail =
        ErrorDetail { retry: RetryAdvice::Never.into(), kind: Some(kind), ..Default::default() };
    status_with_detail(Code::InvalidArgument, &error.to_string(), &detail)
}

async fn ask(gateway: Gateway) -> Option<(String, AsciiMetadataValue)> {
    let cluster = cluster_of(&gateway).await?;
    Some((gateway.address, cluster))
}

fn text(id: &AsciiMetadataValue) -> &str {
    id.to_str().unwrap_or_default()
}
