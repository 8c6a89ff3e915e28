//! What a key with a single writer holds at each version, and whether reads agree with that.

use crate::clock_errors;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use rangedb_client::Version;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The version and the value of a key, if it exists.
pub type Content = Option<(Version, Bytes)>;

/// What a read or a failed condition has found.
#[derive(Debug)]
pub struct Observation {
    pub found: Content,
    /// `None` for a linearizable read, whose version is not known.
    pub at: Option<Version>,
    pub began: Duration,
    pub ended: Duration,
}

#[derive(Debug, Default)]
pub struct Timeline {
    /// The content from each version on. An expiry is entered in advance.
    contents: BTreeMap<Version, Content>,
    /// When each value with a time to live may expire, by the callers' clock.
    ends: BTreeMap<Version, RangeInclusive<Duration>>,
}

impl Timeline {
    pub fn put(&mut self, version: Version, value: Bytes, ttl_ms: Option<u64>) {
        self.contents.retain(|at, _| *at < version);
        self.contents.insert(version, Some((version, value)));
        // "The expiry is the millisecond of the commit, plus the time to live, plus one."
        let expiry = ttl_ms.map(|ttl_ms| Version::new(version.physical_ms() + ttl_ms + 1, 0));
        self.contents.extend(expiry.map(|expiry| (expiry, None)));
    }

    /// Notes when the last write was sent and answered. "A time to live lasts up to a millisecond longer than asked,
    /// never shorter."
    pub fn set_call(&mut self, began: Duration, ended: Duration) {
        if let Some((written, expiry)) = self.last_write().zip(self.expiry()) {
            let (longest, slack) = (expiry.since(written), Duration::from_millis(1));
            self.ends.entry(written).or_insert(began + longest - slack..=ended + longest);
        }
    }

    /// Checks a linearizable read, which was placed at `version`, by the callers' clock.
    fn check_time(&self, observation: &Observation, version: Version) -> Result<()> {
        let mut earlier = self.contents.range(..=version).rev();
        let written = earlier.find_map(|(at, content)| content.as_ref().map(|_| at));
        let Some(end) = written.and_then(|at| self.ends.get(at)) else { return Ok(()) };
        let error = clock_errors::total();
        let is_in_time = match observation.found {
            None => observation.ended + error >= *end.start(),
            Some(_) => observation.began <= *end.end() + error,
        };
        ensure!(
            is_in_time,
            "{observation:?} of a value that ends in {end:?}, give or take {error:?}"
        );
        Ok(())
    }

    pub fn at(&self, version: Version) -> Content {
        self.contents.range(..=version).next_back()?.1.clone()
    }

    pub fn last_write(&self) -> Option<Version> {
        self.contents.values().flatten().map(|(version, _)| *version).next_back()
    }

    /// The expiry of the last write.
    pub fn expiry(&self) -> Option<Version> {
        let (version, content) = self.contents.last_key_value()?;
        content.is_none().then_some(*version)
    }

    /// Checks what was observed between two timestamps. Each linearizable read must fit a version between them, which is
    /// not below that of a read that had ended before it began.
    pub fn check(
        &self,
        mut observations: Vec<Observation>,
        before: Version,
        after: Version,
    ) -> Result<()> {
        observations.sort_by_key(|observation| observation.ended);
        let mut placed: Vec<(Duration, Version)> = Vec::new();
        for observation in observations {
            let earlier = placed.iter().filter(|(ended, _)| *ended < observation.began);
            let lowest = earlier.map(|(_, version)| *version).fold(before, Version::max);
            let (from, to) = observation.at.map_or((lowest, after), |at| (at, at));
            let changes = self.contents.keys().copied().filter(|at| (from..=to).contains(at));
            let version =
                [from].into_iter().chain(changes).find(|at| self.at(*at) == observation.found);
            let version = version.with_context(|| {
                format!("{observation:?} fits no version from {from} to {to} of {self:?}")
            })?;
            if observation.at.is_none() {
                self.check_time(&observation, version)?;
            }
            placed.push((observation.ended, version));
        }
        Ok(())
    }
}
