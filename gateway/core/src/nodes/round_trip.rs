//! Measures the network's round trip to each node.
//!
//! A probe is a call that the node answers at once. It does not use the data stream, so it waits behind no request.
//! Busy processors and links still delay some probes, so the round trip is the minimum of the latest ones.
//! Between saturated processes, cpu quotas and queues delay every probe, so such a delay does not count as distance.

use super::{Node, NodeChannel, Nodes};
use rangedb_proto::BUSY_METADATA;
use rangedb_proto::internal::v1::ReplicaChecksumRequest;
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_types::NodeId;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

/// The round trip rises only after this many slower probes in a row.
const SAMPLES_MAX: usize = 32;
/// The bounds of the pause after a probe that confirms the round trip, and the pause after any other.
const PAUSE_STEADY_MIN: Duration = Duration::from_secs(2);
const PAUSE_STEADY_MAX: Duration = Duration::from_secs(8);
const PAUSE_UNSURE: Duration = Duration::from_millis(100);
/// Leaves time to connect, with TLS, over the longest links.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Scheduling alone causes differences of this size.
const NOISE: Duration = Duration::from_millis(1);
/// From this round trip on, saving one is worth more memory or more requests.
const DISTANT: Duration = Duration::from_millis(2);
/// From here on a process may be saturated, because the figure lags by some seconds.
const BUSY_PERCENT: u8 = 50;
/// The delay that busy processes explain: the usual period of a cpu quota.
const BUSY_DELAY_MAX: Duration = Duration::from_millis(100);

impl Nodes {
    /// The round trip to the farthest node that answers.
    pub fn longest_round_trip(&self) -> Duration {
        Duration::from_micros(self.longest_micros.load(Ordering::Relaxed))
    }

    pub(super) fn update_longest_round_trip(&self, by_id: &HashMap<NodeId, Arc<Node>>) {
        let longest = by_id.values().filter_map(|it| *it.round_trip.lock()).max();
        self.longest_micros.store(longest.map_or(0, |it| it.as_micros() as u64), Ordering::Relaxed);
    }

    /// The network's round trip to a node, without queues and execution; zero for the node of this process. `None`
    /// while the node is down or silent, and until it is measured.
    pub fn round_trip(&self, node: NodeId) -> Option<Duration> {
        let (by_id, now) = (self.by_id.read(), Instant::now());
        let node = by_id.get(&node)?;
        let measured = *node.round_trip.lock();
        measured.filter(|_| node.connections.iter().any(|it| it.is_answering(now)))
    }

    pub fn is_distant(&self, node: NodeId) -> bool {
        self.round_trip(node).is_some_and(|it| it >= DISTANT)
    }
}

/// True if `round_trip` is not clearly longer than `nearest`.
pub fn is_as_near(round_trip: Duration, nearest: Duration) -> bool {
    round_trip <= nearest.saturating_add(NOISE.max(nearest / 4))
}

/// Keeps the round trip of a node in another process current. Never returns.
pub(super) async fn measure(node: Arc<Node>, nodes: Arc<Nodes>) {
    let mut samples = Samples::default();
    loop {
        let is_up = node.connections.iter().any(|it| it.is_up());
        let sample = if is_up { probe(node.channel()).await } else { None };
        let is_steady = sample.is_some_and(|(took, is_busy)| samples.record(took, is_busy));
        *node.round_trip.lock() = sample.and_then(|_| samples.round_trip());
        let steady = {
            let by_id = nodes.by_id.read();
            nodes.update_longest_round_trip(&by_id);
            steady_pause(by_id.len())
        };
        sleep(if is_steady { steady } else { PAUSE_UNSURE }).await;
    }
}

/// A gateway probes about one node a second. Beyond the longest pause, keepalives would only take the probes' place.
fn steady_pause(nodes: usize) -> Duration {
    Duration::from_secs(nodes.saturating_sub(1) as u64).clamp(PAUSE_STEADY_MIN, PAUSE_STEADY_MAX)
}

/// Asks for the checksum of range 0, which does not exist. Nodes of every release answer that from memory, whereas
/// they close the connection after a call that they do not know. Also returns whether either process is busy.
async fn probe(channel: NodeChannel) -> Option<(Duration, bool)> {
    let (mut client, began) = (NodeClient::new(channel), Instant::now());
    let call = client.replica_checksum(ReplicaChecksumRequest::default());
    let failure = timeout(PROBE_TIMEOUT, call).await.ok()?.err();
    let reported = failure
        .as_ref()
        .and_then(|it| it.metadata().get(BUSY_METADATA)?.to_str().ok()?.parse().ok());
    let is_busy = rangedb_host::busy_percent().max(reported.unwrap_or(0)) >= BUSY_PERCENT;
    failure.is_none_or(|it| it.code() == Code::NotFound).then(|| (began.elapsed(), is_busy))
}

/// The durations of the latest probes, oldest first.
#[derive(Default)]
struct Samples(VecDeque<Duration>);

impl Samples {
    /// Returns true if the sample confirms the round trip.
    fn record(&mut self, took: Duration, is_busy: bool) -> bool {
        let known = self.round_trip();
        let explained = known.filter(|known| is_busy && took <= *known + BUSY_DELAY_MAX);
        let sample = explained.map_or(took, |known| known.min(took));
        // A node that has been busy from the first probe on gets more chances to show that it is near.
        let is_doubtful = is_busy && sample >= DISTANT && self.0.len() < SAMPLES_MAX;
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(sample);
        !is_doubtful && known.is_some_and(|known| is_as_near(sample.max(known), sample.min(known)))
    }

    /// The first probe is not enough, because it also opens the connection.
    fn round_trip(&self) -> Option<Duration> {
        self.0.iter().min().copied().filter(|_| self.0.len() > 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_round_trip_falls_at_once_and_rises_only_if_all_probes_are_slower() {
        let mut samples = Samples::default();
        let mut record = |millis| {
            let is_steady = samples.record(Duration::from_millis(millis), false);
            (samples.round_trip().map(|it| it.as_millis()), is_steady)
        };
        assert_eq!(record(120), (None, false));
        assert_eq!(record(40), (Some(40), false));
        assert_eq!(record(45), (Some(40), true));
        assert_eq!(record(2), (Some(2), false));
        for _ in 1..SAMPLES_MAX {
            assert_eq!(record(80), (Some(2), false));
        }
        assert_eq!(record(80), (Some(80), false));
        assert_eq!(record(80), (Some(80), true));
    }

    #[test]
    fn more_nodes_are_probed_less_often() {
        assert_eq!([0, 3, 9, 1000].map(|it| steady_pause(it).as_secs()), [2, 2, 8, 8]);
    }

    #[test]
    fn the_pauses_of_busy_processes_are_no_distance_and_cause_no_further_probes() {
        let mut samples = Samples::default();
        let mut record = |millis, times| {
            let steady = (0..times).filter(|_| samples.record(Duration::from_millis(millis), true));
            (steady.count(), samples.round_trip().unwrap().as_millis())
        };
        assert_eq!(record(21, 10), (0, 21));
        assert_eq!(record(0, 1), (0, 0));
        assert_eq!(record(42, 100), (100, 0));
        assert_eq!(record(400, SAMPLES_MAX), (0, 400));
    }
}
