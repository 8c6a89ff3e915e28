//! The policy of garbage collection outside caches: versions are kept for the configured retention, and a round visits
//! the led ranges that have changed or are due.

use super::last_pass::{DOUBT_DELAYS, LastPass, NextPass, RangeProgress, Wait};
use super::pass::{Pass, PassError};
use super::schedule::Schedule;
use super::{Collecting, GarbageCollector, Policy, Visit, limit_by_prefixes};
use rangedb_host::{SystemRandom, blocking};
use rangedb_multiraft::store::ReplicaChanges;
use rangedb_proto::internal::v1::SafePointResponse;
use rangedb_types::{Random as _, RangeId, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};

/// The runtime setting for how long replaced versions are kept.
const RETENTION: &str = "gc_retention";
/// The runtime setting for the maximum duration of a transaction. The versions it reads are kept as long.
const LIFETIME: &str = "transaction_lifetime_max";
/// Minimum pause between two rounds.
const ROUND_MIN: Duration = Duration::from_secs(1);
/// Maximum pause between two rounds.
const ROUND_MAX: Duration = Duration::from_secs(30);
/// The engine is flushed after this many removed bytes: deletions free disk space only once they are in files.
const FLUSH_BYTES: u64 = 16 << 20;
/// The same once no more bytes are being removed.
const FLUSH_REST_BYTES: u64 = 1 << 20;

pub(super) struct RetentionPolicy {
    node: GarbageCollector,
    changes: ReplicaChanges,
    schedule: Schedule,
    ticks: Interval,
    last_round: Instant,
    /// The store's count of freed bytes after the last round, and at the last flush.
    freed_bytes: u64,
    flushed_bytes: u64,
}

impl RetentionPolicy {
    pub(super) fn new(node: GarbageCollector) -> Self {
        let mut ticks = interval(ROUND_MIN);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (changes, schedule, last_round) =
            (node.store.replica_changes(), Schedule::default(), Instant::now());
        Self { node, changes, schedule, ticks, last_round, freed_bytes: 0, flushed_bytes: 0 }
    }

    fn retention(&mut self) -> Option<Duration> {
        let settings = self.node.settings.borrow_and_update();
        let period = |name| parse_period(settings.get(name)?);
        Some(period(RETENTION)?.max(period(LIFETIME)?))
    }

    async fn flush_if_due(&mut self) {
        // Counts ranges with other leaders, too: their removals are also applied here.
        let before = std::mem::replace(&mut self.freed_bytes, self.node.store.freed_bytes());
        let enough = if self.freed_bytes == before { FLUSH_REST_BYTES } else { FLUSH_BYTES };
        if self.freed_bytes - self.flushed_bytes < enough {
            return;
        }
        self.flushed_bytes = self.freed_bytes;
        let engine = Arc::clone(&self.node.engine);
        let flushed = blocking(move || engine.flush()).catch_panic().await;
        if let Ok(Err(error)) = flushed {
            tracing::warn!(%error, "could not flush the engine");
        }
    }
}

impl Policy for RetentionPolicy {
    const IS_FOR_CACHES: bool = false;
    const PASSES_MAX: usize = 1;
    type Due = RangeId;
    /// Without a wait the range is in the next round too. The ranges of a cache never get one, because they do not
    /// change when the cache's rule is removed.
    type Record = (Option<LastPass>, Option<Wait>);

    async fn await_round(&mut self) {
        self.flush_if_due().await;
        loop {
            self.ticks.tick().await;
            let pause = self.retention().map(|it| (it / 4).clamp(ROUND_MIN, ROUND_MAX));
            if pause.is_some_and(|pause| self.last_round.elapsed() >= pause) {
                break;
            }
        }
        self.last_round = Instant::now();
    }

    fn due_ranges(&mut self, response: &SafePointResponse) -> Vec<RangeId> {
        let (changed, safe_point) = (self.changes.take(), Timestamp(response.version));
        self.schedule.begin_round(changed, Instant::now(), safe_point).into_iter().collect()
    }

    fn begin_visit(
        &mut self,
        range_id: RangeId,
        response: &SafePointResponse,
    ) -> Option<Visit<Self::Record>> {
        let last = self.schedule.remove(range_id);
        let handle = self.node.store.replica(range_id).filter(|it| it.is_leader())?;
        let span = handle.descriptor().span.clone();
        let safe_point = limit_by_prefixes(Timestamp(response.version), response, &span);
        Some(Visit { handle, safe_point, span, age: None, record: (last, None) })
    }

    fn collect<'a>(pass: &'a Pass<'_>, (last, wait): &'a mut Self::Record) -> Collecting<'a> {
        Box::pin(async move { collect_if_due(pass, last).await.map(|next| *wait = next) })
    }

    fn end_visit(&mut self, range_id: RangeId, (last, wait): Self::Record) {
        self.schedule.insert(range_id, last, wait);
    }
}

/// Runs the pass if it is due, and otherwise looks for abandoned intents, which reads no versions. Returns what the
/// next visit waits for; `None`: the next round.
async fn collect_if_due(
    pass: &Pass<'_>,
    last: &mut Option<LastPass>,
) -> Result<Option<Wait>, PassError> {
    // Taken before the pass, which does not see all writes that are applied while it runs.
    let now = RangeProgress::of(pass.handle, pass.leadership, pass.now);
    let index = Some(now.position.applied_index);
    let doubt_delay =
        DOUBT_DELAYS.start + SystemRandom.jitter(DOUBT_DELAYS.end - DOUBT_DELAYS.start);
    if last.is_none() {
        *last = pass.load_counts().await.map(|it| LastPass::stored(it, &now, doubt_delay));
    }
    if let Some(last) = last
        && last.is_too_recent(&now, pass.ended_until, pass.safe_point)
    {
        if last.no_intents_at != index {
            last.no_intents_at = if pass.find_expired_intents().await? { None } else { index };
        }
        return Ok(None);
    }
    if let Some(last) = last
        && let NextPass::Later(wait) = last.next_pass(&now, pass.safe_point)
    {
        if last.no_intents_at == index {
            return Ok(Some(wait));
        }
        if !pass.has_tombstones().await? {
            last.no_intents_at = if pass.find_expired_intents().await? { None } else { index };
            return Ok(last.no_intents_at.map(|_| wait));
        }
    }
    let new = LastPass::new(&pass.run().await?, &now, last.as_ref(), doubt_delay);
    let last = last.insert(new);
    if last.must_be_stored() {
        pass.store_counts(&last.counts).await?;
        last.mark_stored();
    }
    Ok(match last.next_pass(&now, pass.safe_point) {
        NextPass::Later(wait) if last.no_intents_at.is_some() => Some(wait),
        _ => None,
    })
}

/// Parses a duration of the runtime settings, such as `90s`, `10m` or `1h`.
fn parse_period(text: &str) -> Option<Duration> {
    text.parse::<rangedb_service::Period>().ok().map(|period| period.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_of_runtime_settings_are_parsed() {
        assert_eq!(parse_period("90s"), Some(Duration::from_secs(90)));
        assert_eq!(parse_period("10m"), Some(Duration::from_secs(600)));
        assert_eq!(parse_period("soon"), None);
    }
}
