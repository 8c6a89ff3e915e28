//! Measures the round trips to the gateways, for the [`Choice`].
//!
//! Invariants: a survey takes about two round trips to the gateway in use, whatever the others do; its calls need no
//! identity.

use crate::choice::{Choice, MARGIN};
use crate::credentials::{EXPECTED_CLUSTER_METADATA, UNKNOWN_CLUSTER};
use crate::endpoints::{Endpoints, Gateway};
use crate::error::refusing_cluster;
use parking_lot::Mutex;
use rangedb_host::{SystemRandom, boxed, detached};
use rangedb_proto::v1::BatchGetRequest;
use rangedb_proto::v1::key_value_client::KeyValueClient;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// For the first answer of the gateway in use, which is connected.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest of these round trips counts, because noise only adds time.
const SAMPLES: usize = 3;

impl Endpoints {
    /// Starts a survey in the background if the client has a choice and the condition holds.
    pub fn survey_if(&self, condition: impl FnOnce(&Choice) -> bool) -> Option<JoinHandle<()>> {
        if !self.seeks_nearest {
            return None;
        }
        let mut choice = self.choice.lock();
        if !condition(&choice) {
            return None;
        }
        let others = choice.begin_survey(Instant::now());
        let others = others.into_iter().map(|index| self.gateway(index)).collect();
        let current = self.gateway(choice.current());
        Some(tokio::spawn(boxed(survey(Arc::clone(&self.choice), current, others))))
    }
}

async fn survey(choice: Arc<Mutex<Choice>>, current: Gateway, others: Vec<Gateway>) {
    let began = Instant::now();
    let Ok(Some(cluster)) = timeout(TIMEOUT, cluster_of(&current)).await else { return };
    let first = began.elapsed();
    if first <= MARGIN {
        return;
    }
    // A gateway that is less than half as far answers two calls in this time.
    let (deadline, mut measuring) = (Instant::now() + first + MARGIN, Vec::new());
    for other in others {
        let cluster = cluster.clone();
        measuring.push(detached(async move {
            timeout_at(deadline, is_ready(&other, &cluster)).await.ok()?.then_some(())?;
            Some((other.index, round_trip(&other, &cluster, deadline).await?))
        }));
    }
    let (own, mut round_trips) = (round_trip(&current, &cluster, deadline).await, Vec::new());
    for measured in measuring {
        if let Ok(Some(measured)) = measured.await {
            round_trips.push(measured);
        }
    }
    round_trips.push((current.index, own.unwrap_or(first).min(first)));
    choice.lock().end_survey(current.index, &round_trips, &mut SystemRandom);
}

/// `None` unless the gateway names this cluster in time.
async fn round_trip(
    gateway: &Gateway,
    cluster: &AsciiMetadataValue,
    deadline: Instant,
) -> Option<Duration> {
    let mut samples = Vec::new();
    for _ in 0..SAMPLES {
        let sent = Instant::now();
        match timeout_at(deadline, cluster_of(gateway)).await {
            Ok(Some(found)) if found == *cluster => samples.push(sent.elapsed()),
            _ => break,
        }
    }
    samples.into_iter().min()
}

async fn is_ready(gateway: &Gateway, cluster: &AsciiMetadataValue) -> bool {
    let mut request = Request::new(HealthCheckRequest::default());
    request.metadata_mut().insert(EXPECTED_CLUSTER_METADATA, cluster.clone());
    let response = HealthClient::new(gateway.channel.clone()).check(request).await;
    response.is_ok_and(|it| it.get_ref().status() == ServingStatus::Serving)
}

/// Sends a read of no keys for no cluster, which a gateway refuses before it asks for credentials.
pub async fn cluster_of(gateway: &Gateway) -> Option<AsciiMetadataValue> {
    let mut request = Request::new(BatchGetRequest::default());
    let unknown = AsciiMetadataValue::from_static(UNKNOWN_CLUSTER);
    request.metadata_mut().insert(EXPECTED_CLUSTER_METADATA, unknown);
    let refusal = KeyValueClient::new(gateway.channel.clone()).batch_get(request).await.err()?;
    refusing_cluster(&refusal)
}
