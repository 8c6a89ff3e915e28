//! Removes keys whose time to live is over, from the ranges that this node leads.
//!
//! A removal frees the space, and is a change that watches see.
//!
//! Each replica has its own index (`rangedb_mvcc::expiry`). An entry is removed when its version is no longer the newest
//! one of its key, whatever has replaced it.

use super::remover::{KEYS_PER_PROPOSAL, KeyRemover, PROPOSALS_MAX, TIMEOUT};
use crate::execution::RequestError;
use crate::execution::concurrent::run_concurrently;
use bytes::Bytes;
use rangedb_engine::{Durability, WriteBatch};
use rangedb_host::{blocking, catch_panic, poll_interval};
use rangedb_multiraft::store::Store;
use rangedb_mvcc::MvccError;
use rangedb_mvcc::expiry::{ExpiredVersion, expired};
use rangedb_mvcc::state::{DamageMark, RangeRecord as _, RangeState};
use rangedb_types::{RangeDescriptor, Span, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often the index is searched. Without expired keys this reads one entry.
const INTERVAL: Duration = Duration::from_millis(250);
/// How often the index is searched from its start, for entries that were left or added late: those of other leaders, of
/// keys that were locked, and of intents that were resolved after their expiry.
const REVISIT_INTERVAL_MIN: Duration = Duration::from_secs(1);
const REVISIT_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Such a search passes all entries that were removed and not compacted. The pause after it is this many times as long.
const REVISIT_PAUSE_FACTOR: u32 = 50;
/// Entries that are handled together.
const PAGE: usize = 4096;
/// How far the oracle may be ahead of the newest timestamp that this process has seen.
const LOOKAHEAD_MS: u64 = 2_000;
/// The entry of a key without a local range is kept for this long: a snapshot may be bringing the range back.
const ORPHAN_TIME: Duration = Duration::from_secs(3_600);

rangedb_types::metrics! {
    static REMOVED: IntCounter("rangedb_node_expired_keys_total"),
        "Keys that this node removed because their time to live was over";
}

/// Removes the expired keys of one node.
pub struct ExpirySweeper {
    pub store: Store,
    pub remover: KeyRemover,
}

/// Expired versions of one range; `None`: this node has no replica of it.
type RangeVersions = (Option<RangeDescriptor>, Vec<ExpiredVersion>);

impl ExpirySweeper {
    pub async fn run(self) {
        register();
        let mut ticks = poll_interval(INTERVAL);
        // Everything up to here was visited since the last search from the start.
        let (mut visited, mut revisit_at) = (None, Instant::now());
        loop {
            ticks.tick().await;
            let began = Instant::now();
            let is_revisit = began >= revisit_at;
            if is_revisit {
                visited = None;
            }
            let swept = catch_panic(self.sweep(&mut visited)).await;
            if is_revisit {
                revisit_at = began + revisit_interval(began.elapsed());
            }
            if let Ok(Err(error)) = swept {
                tracing::debug!(%error, "could not remove expired keys");
            }
        }
    }

    /// Visits all entries behind `visited` whose time has come.
    async fn sweep(&self, visited: &mut Option<ExpiredVersion>) -> Result<(), RequestError> {
        let seen_ms = self.remover.timestamps.latest_seen().physical_ms();
        let soon = Timestamp::new(seen_ms + LOOKAHEAD_MS, 0);
        if self.find(visited.clone(), soon, 1).await?.is_empty() {
            return Ok(());
        }
        let now = self.remover.timestamps.get(Instant::now() + TIMEOUT).await?;
        loop {
            let page = self.find(visited.clone(), now, PAGE).await?;
            let Some(last) = page.last().cloned() else { return Ok(()) };
            let is_last_page = page.len() < PAGE;
            let remove = |part: RangeVersions| self.remove(part, now);
            run_concurrently(self.by_range(page), PROPOSALS_MAX, remove, drop).await;
            *visited = Some(last);
            if is_last_page {
                return Ok(());
            }
        }
    }

    async fn find(
        &self,
        after: Option<ExpiredVersion>,
        until: Timestamp,
        limit: usize,
    ) -> Result<Vec<ExpiredVersion>, RequestError> {
        let engine = Arc::clone(&self.remover.engine);
        let find = move || expired(&*engine.snapshot(), after.as_ref(), until, limit);
        Ok(blocking(find).await?)
    }

    /// Divides versions by range, and into proposals.
    fn by_range(&self, mut versions: Vec<ExpiredVersion>) -> Vec<RangeVersions> {
        versions.sort_by(|a, b| a.key.cmp(&b.key));
        let mut parts: Vec<RangeVersions> = Vec::new();
        for version in versions {
            let belongs = |(range, part): &RangeVersions| {
                let range = range.as_ref().is_some_and(|range| range.span.contains(&version.key));
                range && part.len() < KEYS_PER_PROPOSAL
            };
            match parts.last_mut().filter(|last| belongs(last)) {
                Some((_, part)) => part.push(version),
                None => {
                    let range = self.store.overlapping(&Span::of_key(&version.key)).pop();
                    parts.push((range, vec![version]));
                }
            }
        }
        parts
    }

    /// Removes the keys if this node leads their range, and then the obsolete entries.
    async fn remove(&self, (range, versions): RangeVersions, now: Timestamp) {
        if let Some(range) = &range {
            let value = |it: &ExpiredVersion| (Bytes::copy_from_slice(&it.key), it.version);
            match self.remover.remove(range, versions.iter().map(value).collect()).await {
                Ok(count) => REMOVED.inc_by(count),
                // Another leader removes them, or a later visit does.
                Err(error) => {
                    tracing::trace!(range_id = %range.range_id, %error, "expired keys were left")
                }
            }
        }
        let (engine, is_orphan) = (Arc::clone(&self.remover.engine), range.is_none());
        let clean_up = move || -> Result<(), MvccError> {
            let snapshot = engine.snapshot();
            if let Some(range) = &range
                && (RangeState::load(&*snapshot, range.range_id)?.is_none()
                    || DamageMark::load(&*snapshot, range.range_id)?.is_some())
            {
                // The range is being replaced by a snapshot of another replica. The index comes before the data.
                return Ok(());
            }
            let mut batch = WriteBatch::new();
            for version in &versions {
                let is_obsolete = if is_orphan {
                    now.since(version.expiry) > ORPHAN_TIME
                } else {
                    !version.is_current(&*snapshot)?
                };
                if is_obsolete {
                    version.remove_entry(&mut batch);
                }
            }
            if !batch.is_empty() {
                engine.write(&batch, Durability::Buffered)?;
            }
            Ok(())
        };
        if let Ok(Err(error)) = blocking(clean_up).catch_panic().await {
            tracing::debug!(%error, "could not clean up the index of expiring keys");
        }
    }
}

/// The time between the beginnings of two searches from the start, if the first one took `search`.
fn revisit_interval(search: Duration) -> Duration {
    (search * REVISIT_PAUSE_FACTOR).clamp(REVISIT_INTERVAL_MIN, REVISIT_INTERVAL_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_that_were_left_are_visited_again_soon_unless_that_is_expensive() {
        let interval = |search_ms| revisit_interval(Duration::from_millis(search_ms)).as_millis();
        assert_eq!([0, 20, 100, 5_000].map(interval), [1_000, 1_000, 5_000, 10_000]);
    }
}
