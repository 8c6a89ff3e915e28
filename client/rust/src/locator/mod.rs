//! Chooses the gateway beside the leader of a call's key (`docs/internals/gateway.md#the-gateway-beside-the-leader`).
//!
//! In a *poll*, the client asks each gateway for its node and how busy it is, and the current one for the locations of
//! recent keys. This module is pure: `routing` makes the calls. Gateways are named by their index.
//!
//! Invariant: a gateway is chosen only if it has answered a poll since its last failure.

mod shares;
mod spans;
#[cfg(test)]
mod tests;

use crate::choice::MARGIN;
use bytes::Bytes;
use rangedb_proto::v1::LocateResponse;
use shares::{BUSY_PERCENT, Lots, Share};
use spans::Spans;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;
use tokio::time::Instant;

/// A client with more endpoints has no locator, whose state grows with the square of their number.
pub const GATEWAYS_MAX: usize = 256;
/// Servers measure once in this time how busy they are.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A poll also waits for this many calls for each gateway, so polls add at most 3 % to the calls.
const CALLS_PER_QUESTION: usize = 32;
/// A client that makes too few calls for a poll in this time uses only its current gateway.
const POLL_LIFETIME: Duration = Duration::from_secs(10);
/// Follows a poll in which no gateway has named a node.
const PAUSE_WITHOUT_NODES: Duration = Duration::from_secs(15);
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
    /// At any gateway that gets calls with keys, so that the shares of those balance it too.
    Anywhere,
    /// Beside the leader of this key.
    Leader(Bytes),
    /// The same, but calls for one key stay together, because a gateway orders the commits of a contended key.
    Commit(Bytes),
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
    busy_percent: i32,
    /// The attempts of this client that were open there when the current run began.
    open_attempts: u32,
    round_trip: Option<Duration>,
    /// By how much it is farther than the nearest. Zero for the current gateway, which gets the calls otherwise.
    detour: Duration,
    /// The length and the end of the last one.
    penalty: Option<(Duration, Instant)>,
    /// What each other gateway takes of the calls that belong here.
    shares: Vec<Share>,
}

impl Candidate {
    fn record(&mut self, answer: &LocateResponse, took: Duration, now: Instant) {
        let is_avoided = self.penalty.is_some_and(|(_, end)| now < end);
        self.node_id = (answer.node_id != 0 && !is_avoided).then_some(answer.node_id);
        self.busy_percent = answer.busy_percent.min(100) as i32;
        let step = if self.busy_percent < BUSY_PERCENT { ROUND_TRIP_STEP } else { Duration::ZERO };
        self.round_trip = Some(self.round_trip.map_or(took, |known| took.min(known + step)));
    }

    fn near_node(&self) -> Option<u64> {
        self.node_id.filter(|_| self.detour <= MARGIN)
    }

    /// If the delay of a busy leader is distance after all, a call would have had to cross it anyway.
    fn is_near_for_leader(&self) -> bool {
        self.detour <= if self.busy_percent < BUSY_PERCENT { MARGIN } else { MARGIN + BUSY_DELAY }
    }
}

#[derive(Debug)]
pub struct Locator {
    gateways: Vec<Candidate>,
    spans: Spans,
    lots: Lots,
    /// The gateways that the last two calls with a key offer to calls without one, newest first.
    offers: [Option<usize>; 2],
    /// The calls with a target since `counted_since`, which lies in the future during a pause.
    calls: usize,
    counted_since: Instant,
    polled_at: Instant,
}

impl Locator {
    pub fn new(gateways: usize, now: Instant) -> Self {
        let unknown = Candidate { shares: vec![Share::default(); gateways], ..Default::default() };
        let gateways = vec![unknown; gateways];
        Self {
            gateways,
            spans: Spans::default(),
            lots: Lots::default(),
            offers: [None; 2],
            calls: 0,
            counted_since: now,
            polled_at: now,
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

    /// Takes the number of open attempts at each gateway, if the next call begins a run.
    pub fn note_open_attempts(&mut self, open_calls: u32, attempts: impl Iterator<Item = u32>) {
        if self.lots.is_run_complete(open_calls) {
            self.gateways.iter_mut().zip(attempts).for_each(|(it, open)| it.open_attempts = open);
        }
    }

    /// `None` if nothing speaks against the current gateway.
    pub fn choose(&mut self, target: &Target, open_calls: u32) -> Option<usize> {
        let found = match target {
            Target::Anywhere => return self.less_busy_offer(),
            Target::Leader(key) => {
                let lot = self.lots.next(open_calls);
                self.beside_replica(key, Some(lot))
            }
            Target::Commit(key) => self.beside_replica(key, None),
        };
        let (chosen, offer) = found.unzip();
        self.offers = [offer, self.offers[0]];
        chosen
    }

    /// Spares the busiest group of servers, which holds up the callers of all others.
    fn less_busy_offer(&self) -> Option<usize> {
        let is_near = |index: &usize| self.gateways[*index].near_node().is_some();
        let (last, earlier) = (self.offers[0].filter(is_near)?, self.offers[1].filter(is_near));
        let busy = |index: usize| self.gateways[index].busy_percent;
        Some(earlier.filter(|it| shares::excess(busy(last), busy(*it)) > 0).unwrap_or(last))
    }

    /// The gateway for this call, and one for calls without a key. All keys of a range offer the same one, because each
    /// gateway that begins transactions keeps fetching timestamps. Without a lot, the key alone decides.
    fn beside_replica(&mut self, key: &[u8], lot: Option<u64>) -> Option<(usize, usize)> {
        let span = self.spans.find(key)?;
        let leads =
            |it: &Candidate| it.node_id == Some(span.leader_node_id) && it.is_near_for_leader();
        let home = self.gateways.iter().position(leads)?;
        let helps = |it: &Candidate| {
            it.near_node().is_some_and(|node| span.follower_node_ids.contains(&node))
        };
        let shares = self.gateways[home].shares.iter().map(Share::permille).enumerate();
        let shares = shares.filter(|(index, share)| *share > 0 && helps(&self.gateways[*index]));
        let offer = shares.clone().next().map_or(home, |(index, _)| index);
        let hash = || BuildHasherDefault::<DefaultHasher>::new().hash_one(key);
        let Some(drawn) = shares::draw(shares.clone(), || lot.unwrap_or_else(hash)) else {
            return Some((home, offer));
        };
        let open = |index: usize| self.gateways[index].open_attempts;
        let other = lot.and_then(|_| shares::far_ahead_of(drawn, shares, open));
        Some((other.unwrap_or(drawn.0), offer))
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
        let since_last_poll = now - std::mem::replace(&mut self.polled_at, now);
        let usable = self.gateways.iter().filter_map(|it| it.node_id.and(it.round_trip));
        let nearest = usable.chain(self.gateways[current].round_trip).min().unwrap_or_default();
        let busy: Vec<_> =
            self.gateways.iter().map(|it| it.node_id.and(Some(it.busy_percent))).collect();
        for (gateway, home) in self.gateways.iter_mut().zip(&busy) {
            gateway.detour = gateway.round_trip.unwrap_or_default().saturating_sub(nearest);
            for (share, other) in gateway.shares.iter_mut().zip(&busy) {
                *share = home
                    .zip(*other)
                    .map(|(home, other)| share.next(home, other, since_last_poll))
                    .unwrap_or_default();
            }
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
