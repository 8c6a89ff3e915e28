//! Gets, multi-gets and scans, with every consistency and at earlier versions.

use super::history::{Freshness, Key};
use super::recorder::Recorder;
use crate::excuses::{calls_may_fail, has_outlasted_retention, is_beyond_retention, is_refusal};
use crate::journal;
use crate::workloads::callers::Caller;
use futures::TryStreamExt as _;
use rangedb_client::{Consistency, Entry, Error, GetOptions, RangeQuery, Value, Version};
use rangedb_sim_world::{now, random};
use std::ops::Range;
use std::time::Duration;
use tokio::time::timeout;

/// The values in the order of the keys, and the version of a scan.
type Answer = (Vec<Option<Value>>, Option<Version>);

#[derive(Debug, Default)]
pub struct Request {
    keys: Vec<Key>,
    is_scan: bool,
    consistency: Consistency,
    /// Zero: the latest version.
    at: Version,
}

impl Request {
    pub fn latest(keys: Vec<Key>) -> Self {
        Self { keys, ..Self::default() }
    }

    pub fn scan_of(keys: Range<Key>) -> Self {
        Self { keys: keys.collect(), is_scan: true, ..Self::default() }
    }

    pub fn choose(recorder: &Recorder) -> Self {
        let first = if random::one_in(4) { recorder.cold_key() } else { recorder.pick_key() };
        let is_scan = random::one_in(3);
        let keys: Vec<_> = if is_scan {
            (first..=first + random::below(recorder.keys - first)).collect()
        } else if random::one_in(2) {
            (0..recorder.keys).filter(|key| *key == first || random::one_in(2)).collect()
        } else {
            vec![first]
        };
        let is_old = (is_scan || keys.len() == 1) && random::one_in(4);
        let at = recorder.pick_version().filter(|_| is_old);
        let at = at.map_or(Version::ZERO, |at| *random::pick(&[at, at.prev()]));
        let max_age = random::millis(1..=*random::pick(&[1000, 8000]));
        let consistency = match random::below(4) {
            0 => Consistency::Follower,
            1 if !is_old => Consistency::Stale(max_age),
            _ => Consistency::Linearizable,
        };
        Self { keys, is_scan, consistency, at }
    }

    pub fn stale(self, max_age: Duration) -> Self {
        Self { consistency: Consistency::Stale(max_age), at: Version::ZERO, ..self }
    }

    /// Returns false if a fault prevented the answer.
    pub async fn run(self, recorder: &Recorder, caller: &Caller) -> bool {
        let (number, began) = (recorder.begin(Some(caller.number), None), now());
        let answer = if self.is_scan {
            self.scan(recorder, caller).await
        } else {
            self.get(recorder, caller).await
        };
        let (values, version) = match answer {
            Ok(answer) => answer,
            Err(error) if self.is_too_old(&error, began) => {
                journal::reached("keys: a version was no longer kept");
                return false;
            }
            Err(error) if is_refusal(&error) => return false,
            Err(error) => recorder.fail(&self.keys, format_args!("{self:?} failed with {error:?}")),
        };
        let freshness = match self.consistency {
            Consistency::Stale(max_age) => Freshness::Stale(max_age),
            _ if self.at.is_zero() => Freshness::Latest,
            _ => Freshness::At(self.at),
        };
        let values = self.keys.iter().copied().zip(values);
        if let Err(error) = recorder.end_read(number, freshness, values, version) {
            recorder.fail(&self.keys, format_args!("{error:#}, as #{number} shows: {self:?}"));
        }
        true
    }

    /// Under faults, gives up a stale read that waits at a leader, so that the next ones reach the followers meanwhile.
    pub async fn run_on_followers(self, recorder: &Recorder, caller: &Caller) {
        let patience = if calls_may_fail() { random::millis(50..=400) } else { Duration::MAX };
        let _given_up = timeout(patience, self.run(recorder, caller)).await;
    }

    /// The first page of a scan fixes its version.
    fn is_too_old(&self, error: &Error, began: Duration) -> bool {
        let age = if let Consistency::Stale(age) = self.consistency { age } else { Duration::ZERO };
        match error {
            Error::VersionTooOld { oldest } if !self.at.is_zero() => {
                self.at < *oldest && is_beyond_retention(error)
            }
            _ => self.is_scan && has_outlasted_retention(error, began.saturating_sub(age)),
        }
    }

    async fn get(&self, recorder: &Recorder, caller: &Caller) -> Result<Answer, Error> {
        let name = |key| recorder.name(key);
        let options = GetOptions::new().at(self.at).consistency(self.consistency);
        let pipeline = caller.maybe_pipeline().filter(|_| options == GetOptions::new());
        let names = self.keys.iter().copied().map(name);
        let values = match (&self.keys[..], pipeline) {
            ([key], Some(pipeline)) => vec![pipeline.get(name(*key)).await?],
            ([key], None) => vec![caller.client.get_with_options(name(*key), options).await?],
            (_, Some(pipeline)) => pipeline.batch_get(names).await?,
            (_, None) => caller.client.batch_get_with(names, self.consistency).await?,
        };
        Ok((values, None))
    }

    /// Returns no values for the keys beyond its limit.
    async fn scan(&self, recorder: &Recorder, caller: &Caller) -> Result<Answer, Error> {
        let name = |key| recorder.name(key);
        let span = RangeQuery::between(name(self.keys[0]), name(self.keys[0] + self.keys.len()));
        let (is_reverse, limit) = *random::pick(&[(false, 0), (true, 0), (false, 2)]);
        let query = span.at(self.at).consistency(self.consistency).limit(limit);
        let entries = caller.client.range(if is_reverse { query.reverse() } else { query }).await?;
        let version = entries.version();
        let mut entries: Vec<Entry> = entries.try_collect().await?;
        if !is_reverse {
            entries.reverse();
        }
        let mut values = Vec::new();
        for key in &self.keys {
            let entry = entries.pop_if(|entry| entry.key == name(*key));
            values.push(entry.map(|it| Value {
                value: it.value,
                version: it.version,
                expires_in: None,
            }));
            if limit > 0 && values.iter().flatten().count() == limit as usize {
                break;
            }
        }
        if !entries.is_empty() {
            recorder.fail(
                &self.keys,
                format_args!("{self:?} has surplus or unordered entries: {entries:?}"),
            );
        }
        Ok((values, Some(version)))
    }
}
