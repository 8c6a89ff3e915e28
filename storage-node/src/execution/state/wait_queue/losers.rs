//! The places of *losers*, transactions that have lost a conflict and wait to run again, in one line for each key.
//!
//! Lines are ordered by the ids of the lost attempts. That order is the same in all ranges, so a loser can wait in several
//! ranges at once without a cycle. A turn that has begun is ahead of all places; it waits for nothing any more.

use super::owners::ReservedSpans;
use bytes::Bytes;
use rangedb_engine::Family;
use rangedb_mvcc::Mutation;
use rangedb_mvcc::key::{decode_key, split_version};
use rangedb_types::limits::QUEUED_KEY_BYTES_MAX;
use rangedb_types::{Timestamp, planted};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Maximum number of losers in a range.
pub(super) const LOSERS_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct Losers {
    places: BTreeMap<Timestamp, Place>,
    /// The line of losers for each key. No line is empty.
    lines: BTreeMap<Bytes, Line>,
}

#[derive(Default)]
struct Line {
    losers: BTreeSet<(Stage, Timestamp)>,
    /// How many turns in a row have timed out since the key was last written. A write between two turns must reset this
    /// too. Otherwise turns that have become too short to be used would keep shortening each other.
    unused_turns: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    InTurn,
    Waiting,
}

struct Place {
    keys: Vec<Bytes>,
    stage: Stage,
    /// True if one of the keys was prewritten during the turn. Only then does the resolution of an intent end the turn,
    /// because an earlier intent cannot be from the loser's new attempt.
    has_new_intent: bool,
    signals: Arc<Signals>,
}

#[derive(Default)]
pub(super) struct Signals {
    /// Notified when the loser may have become first in one of its lines, or has left the queue.
    pub woken: Notify,
    pub ended: CancellationToken,
}

impl Losers {
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    pub fn insert(&mut self, id: Timestamp, keys: Vec<Bytes>) -> Option<Arc<Signals>> {
        if self.places.len() >= LOSERS_MAX || self.places.contains_key(&id) {
            return None;
        }
        let (stage, signals) = (Stage::Waiting, Arc::<Signals>::default());
        for key in &keys {
            self.lines.entry(key.clone()).or_default().losers.insert((stage, id));
        }
        let place = Place { keys, stage, has_new_intent: false, signals };
        Some(Arc::clone(&self.places.entry(id).or_insert(place).signals))
    }

    pub fn must_wait(&self, id: Timestamp, is_reserved: impl Fn(&[u8]) -> bool) -> bool {
        let Some(place) = self.places.get(&id) else { return false };
        let is_behind = |key| self.lines[key].losers.first().is_some_and(|(_, first)| *first != id);
        place.keys.iter().any(|key| is_behind(key) || is_reserved(key))
            && !planted!("losers-do-not-wait")
    }

    /// Moves a loser to the front of all its lines, and returns how long its turn may last.
    ///
    /// Losers may give up, pause, or write other keys next. So each unused turn shortens the following ones, and a line of
    /// *n* such losers ends after about ln *n* whole turns.
    pub fn begin_turn(
        &mut self,
        id: Timestamp,
        length: Duration,
    ) -> Option<(Arc<Signals>, Duration)> {
        let place = self.places.get_mut(&id)?;
        let mut unused_turns = 0;
        for key in &place.keys {
            let line = self.lines.get_mut(key).expect("each key of a place has a line");
            line.losers.remove(&(place.stage, id));
            line.losers.insert((Stage::InTurn, id));
            unused_turns = line.unused_turns.max(unused_turns);
        }
        place.stage = Stage::InTurn;
        Some((Arc::clone(&place.signals), length / unused_turns.saturating_add(1)))
    }

    pub fn remove(&mut self, id: Timestamp, is_unused_turn: bool) {
        let Some(place) = self.places.remove(&id) else { return };
        place.signals.ended.cancel();
        place.signals.woken.notify_one();
        for key in &place.keys {
            let Some(line) = self.lines.get_mut(key) else { continue };
            line.losers.remove(&(place.stage, id));
            if place.stage == Stage::InTurn {
                line.unused_turns =
                    if is_unused_turn { line.unused_turns.saturating_add(1) } else { 0 };
            }
            if let Some((_, next)) = line.losers.first() {
                self.places[next].signals.woken.notify_one();
            } else {
                self.lines.remove(key);
            }
        }
    }

    pub fn remove_unless_in_turn(&mut self, id: Timestamp) {
        if self.places.get(&id).is_some_and(|place| place.stage == Stage::Waiting) {
            self.remove(id, false);
        }
    }

    pub fn wake_first_in(&self, reserved: &ReservedSpans) {
        let lines = self.lines.iter().filter(|(key, _)| reserved.contains(key));
        for (_, first) in lines.filter_map(|(_, line)| line.losers.first()) {
            self.places[first].signals.woken.notify_one();
        }
    }

    /// Ends the turn of each queued transaction on whose keys the mutations write a version.
    ///
    /// This need not wait until the version is applied: its timestamp is fixed, so the next transaction gets a later
    /// snapshot, and its reads wait for the version.
    pub fn record_proposal(&mut self, mutations: &[Mutation], is_resolution: bool) {
        if self.is_empty() {
            return;
        }
        for mutation in mutations {
            let Some(line) = self.line_of(mutation) else { continue };
            if mutation.family == Family::Write {
                line.unused_turns = 0;
            }
            let Some(&(Stage::InTurn, id)) = line.losers.first() else { continue };
            let place = self.places.get_mut(&id).expect("each id in a line has a place");
            if mutation.family == Family::Lock {
                place.has_new_intent = true;
            } else if place.has_new_intent || !is_resolution {
                self.remove(id, false);
            }
        }
    }

    /// The line of the key to which the mutation adds an intent or a version.
    fn line_of(&mut self, Mutation { family, key, value }: &Mutation) -> Option<&mut Line> {
        let encoded = match (family, value) {
            (Family::Lock, Some(_)) => &key[..],
            (Family::Write, Some(_)) => split_version(*family, key).ok()?.0,
            _ => return None,
        };
        let mut key = decode_key(*family, encoded).ok()?;
        key.truncate(QUEUED_KEY_BYTES_MAX);
        self.lines.get_mut(&key[..])
    }
}
