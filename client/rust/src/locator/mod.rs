//! Chooses the gateway beside the leader of a call's key (`docs/internals/gateway.md#the-gateway-beside-the-leader`).
//!
//! In a *poll*, the client asks each gateway for its node and how busy it is, and the current one for the locations of
//! recent keys. This module is pure: `routing` makes the calls. Gateways are named by their index.
//!
//! Invariant: a gateway is chosen only if it has answered a poll since its last failure.

mod spans;
#[cfg(test)]
mod tests;

use crate::choice::MARGIN;
use bytes::Bytes;
use rangedb_proto::v1::LocateResponse;
use spans::Spans;
use std::time::Duration;
use tokio::time::Instant;

/// A client with more endpoints has no locator, whose polls would keep a connection to each.
pub const GATEWAYS_MAX: usize = 256;
/// A new leader is found after about this time.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A poll also waits for this many calls for each gateway, so polls add at most 3 % to the calls.
const CALLS_PER_QUESTION: usize = 32;
/// A client that makes too few calls for a poll in this time uses only its current gateway.
const POLL_LIFETIME: Duration = Duration::from_secs(10);
/// Follows a poll in which no gateway has named a node.
const PAUSE_WITHOUT_NODES: Duration = Duration::from_secs(15);
/// From this use on, the round trip to a server says little about its distance.
const BUSY_PERCENT: u32 = 70;
/// The queues of a busy server and the pauses of its cpu quota add this much even to its quickest answers.
const BUSY_DELAY: Duration = Duration::from_millis(25);
/// A round trip rises by at most this in one poll, because noise only adds time.
const ROUND_TRIP_STEP: Duration = Duration::from_micros(200);
/// A gateway is avoided after a failure, and four times as long after each further one.
const PENALTY_FIRST: Duration = Duration::from_secs(4);
const PENALTY_MAX: Duration = Duration::from_secs(256);

/// Where a call is served with the least work.
#[derive(Debug)]
pub enum Target {
    /// Where the last call with a key went, whose frames and timestamps it then shares.
    Anywhere,
    /// Beside the leader of this key.
    Leader(Bytes),
}

/// What a gateway has done in a poll.
#[derive(Debug)]
pub enum PollAnswer {
    /// With its round trip.
    Located(LocateResponse, Duration),
    Failed,
    /// Its last answer stays valid: under overload, all calls would otherwise move to the current gateway.
    Late,
}

#[derive(Clone, Debug, Default)]
struct Candidate {
    /// The node beside the gateway; `None` while the gateway must not be chosen.
    node_id: Option<u64>,
    is_busy: bool,
    round_trip: Option<Duration>,
    /// By how much it is farther than the nearest. Zero for the current gateway, which gets the calls otherwise.
    detour: Duration,
    /// The length and the end of the last one.
    penalty: Option<(Duration, Instant)>,
}

impl Candidate {
    fn record(&mut self, answer: &LocateResponse, took: Duration, now: Instant) {
        let is_avoided = self.penalty.is_some_and(|(_, end)| now < end);
        self.node_id = (answer.node_id != 0 && !is_avoided).then_some(answer.node_id);
        self.is_busy = answer.busy_percent >= BUSY_PERCENT;
        let step = if self.is_busy { Duration::ZERO } else { ROUND_TRIP_STEP };
        self.round_trip = Some(self.round_trip.map_or(took, |known| took.min(known + step)));
    }

    fn is_near(&self) -> bool {
        self.node_id.is_some() && self.detour <= MARGIN
    }

    /// If the delay of a busy leader is distance after all, a call would have had to cross it anyway.
    fn is_near_for_leader(&self) -> bool {
        self.detour <= if self.is_busy { MARGIN + BUSY_DELAY } else { MARGIN }
    }
}

#[derive(Debug)]
pub struct Locator {
    gateways: Vec<Candidate>,
    spans: Spans,
    /// The choice for the last call with a key.
    last_chosen: Option<usize>,
    /// The calls with a target since `counted_since`, which lies in the future during a pause.
    calls: usize,
    counted_since: Instant,
}

impl Locator {
    pub fn new(gateways: usize, now: Instant) -> Self {
        Self {
            gateways: vec![Candidate::default(); gateways],
            spans: Spans::default(),
            last_chosen: None,
            calls: 0,
            counted_since: now,
        }
    }

    /// Counts a call. If a poll is due, begins it and returns its keys.
    pub fn count_call(&mut self, now: Instant) -> Option<Vec<Bytes>> {
        let elapsed = now.saturating_duration_since(self.counted_since);
        self.calls += 1;
        if elapsed > POLL_LIFETIME {
            self.gateways.iter_mut().for_each(|it| it.node_id = None);
            (self.spans, self.calls, self.counted_since) = (Spans::default(), 0, now);
        }
        (elapsed >= POLL_INTERVAL && self.calls >= CALLS_PER_QUESTION * self.gateways.len()).then(
            || {
                (self.calls, self.counted_since) = (0, now);
                self.spans.begin_poll()
            },
        )
    }

    /// `None` if nothing speaks against the current gateway.
    pub fn choose(&mut self, target: &Target) -> Option<usize> {
        match target {
            Target::Anywhere => self.last_chosen.filter(|index| self.gateways[*index].is_near()),
            Target::Leader(key) => {
                self.last_chosen = self.beside_leader(key);
                self.last_chosen
            }
        }
    }

    fn beside_leader(&mut self, key: &[u8]) -> Option<usize> {
        let leader = self.spans.find(key)?.leader_node_id;
        self.gateways.iter().position(|it| it.node_id == Some(leader) && it.is_near_for_leader())
    }

    /// Takes the answers of all gateways, in their order.
    pub fn end_poll(&mut self, current: usize, answers: Vec<PollAnswer>, now: Instant) {
        let mut may_have_nodes = false;
        for (gateway, answer) in self.gateways.iter_mut().zip(answers) {
            match answer {
                PollAnswer::Located(answer, took) => {
                    may_have_nodes |= answer.node_id != 0;
                    gateway.record(&answer, took, now);
                    answer.spans.into_iter().for_each(|span| self.spans.insert(span));
                }
                PollAnswer::Failed => gateway.node_id = None,
                PollAnswer::Late => may_have_nodes |= gateway.node_id.is_some(),
            }
        }
        if !may_have_nodes {
            self.counted_since = now + PAUSE_WITHOUT_NODES;
        }
        let usable = self.gateways.iter().filter_map(|it| it.node_id.and(it.round_trip));
        let nearest = usable.chain(self.gateways[current].round_trip).min().unwrap_or_default();
        for gateway in &mut self.gateways {
            gateway.detour = gateway.round_trip.unwrap_or_default().saturating_sub(nearest);
        }
        self.gateways[current].detour = Duration::ZERO;
    }

    /// The many failures of one outage count once.
    pub fn record_failure(&mut self, gateway: usize, now: Instant) {
        let gateway = &mut self.gateways[gateway];
        if gateway.node_id.take().is_some() {
            let recent = gateway.penalty.filter(|(_, end)| now < *end + 2 * POLL_LIFETIME);
            let length = recent.map_or(PENALTY_FIRST, |(length, _)| PENALTY_MAX.min(4 * length));
            gateway.penalty = Some((length, now + length));
        }
    }
}
