//! Executes scans and reads at a timestamp, and confirms the leadership for all reads.

use super::ReadPool;
use super::cached::report_page;
use super::confirmation::{confirm_by_quorum, confirm_lease};
use super::intent_wait::waiting_for_intents;
use super::metrics;
use super::source::ReadSource;
use super::values::{GetResult, page, values};
use super::view::RangeSnapshot;
use crate::execution::error::RequestError;
use crate::execution::latch::{ReadKeys, Writers};
use crate::execution::state::TimestampGateError;
use crate::execution::target::Target;
use crate::execution::timestamps::TimestampSource;
use bytes::Bytes;
use futures::future::OptionFuture;
use rangedb_engine::Engine;
use rangedb_host::Erased;
use rangedb_mvcc::state::{AppliedState, RangeRecord as _};
use rangedb_mvcc::{Page, ReadContext, ScanOptions};
use rangedb_types::{Span, Timestamp, TransactionId, planted};
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::TaskTracker;

/// Attempts of a scan of the latest state, which starts again if its version turns out to be too old.
const LATEST_ATTEMPTS_MAX: usize = 4;

/// A scan of the latest state reads at the range's last commit timestamp if that is at most this old. Otherwise it uses
/// the newest timestamp that the node has seen, because an old version may fall below the safe point.
const COMMIT_AGE_MAX: std::time::Duration = std::time::Duration::from_secs(1);

pub(super) const DEADLINE_PASSED: RequestError =
    RequestError::NotReady("the deadline passed before the read could begin");

/// A request for the latest values of some keys of one range.
pub struct Get {
    pub tag: u64,
    pub target: Target,
    pub keys: Vec<Bytes>,
    /// Each key is a read of its own, so the values need not show one version.
    pub independent: bool,
    /// Maximum bytes of values in the answer.
    pub bytes_max: usize,
    pub deadline: Instant,
}

/// The state that a read sees.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadAt {
    /// The version to read; zero: the latest.
    pub version: Timestamp,
    /// Transactions whose intents the read ignores.
    pub bypass: Vec<TransactionId>,
    /// Committed transactions whose intents the read treats as versions: see [`ReadContext::committed`].
    pub committed: Vec<(TransactionId, Timestamp)>,
    /// The start timestamp of the pessimistic transaction that reads; zero if there is none.
    pub reader: Timestamp,
    /// True if the sender knows that the oracle has reached `version`, so the node need not check that.
    pub is_past: bool,
    /// True if each key of a get is a read of its own: see [`Get::independent`].
    pub independent: bool,
    /// A scan of a backup job, which does not count as load of the range.
    pub background: bool,
    /// Erased spans appear as deleted, instead of refusing a version below their safe point.
    pub accepts_erased: bool,
}

impl ReadAt {
    /// The leader on which the read may wait for intents. `None` on a follower, and for a read with `bypass` or
    /// `committed` transactions, which has already waited in an earlier attempt.
    pub(super) fn waits_on<'a>(&self, source: &'a ReadSource) -> Option<&'a Target> {
        source.leader().filter(|_| self.bypass.is_empty() && self.committed.is_empty())
    }

    /// The parameters for the MVCC layer to read at `self.version`.
    pub fn context(&self) -> ReadContext<'_> {
        self.context_at(self.version)
    }

    /// The parameters for the MVCC layer to read at `read_ts` instead of `self.version`.
    pub fn context_at(&self, read_ts: Timestamp) -> ReadContext<'_> {
        ReadContext {
            read_ts,
            bypass: &self.bypass,
            committed: &self.committed,
            reader: self.reader,
        }
    }
}

/// A request for a page of a range.
pub struct Scan {
    pub source: ReadSource,
    pub span: Span,
    pub options: ScanOptions,
    pub at: ReadAt,
    pub deadline: Instant,
}

/// A page, and the version at which it was read.
pub type ScanResult = Result<(Page, Timestamp), RequestError>;

/// A value that was read from the local state.
pub struct LocalRead<T> {
    pub value: T,
    /// True if the lease held. [`confirm_lease`] then proves that this was the latest state.
    pub is_leased: bool,
}

/// Executes reads on the engine.
pub struct Reader {
    pub(in crate::execution) engine: Arc<dyn Engine>,
    pub(super) pool: Arc<ReadPool>,
    pub(super) query_pool: Arc<ReadPool>,
    pub(crate) timestamps: Arc<dyn TimestampSource>,
    /// Owns the tasks of gets that have to wait.
    pub(super) tasks: TaskTracker,
    pub(super) runtime: tokio::runtime::Handle,
    pub(super) slice_bytes: u64,
}

impl Reader {
    /// Must be called on the runtime that serves requests.
    pub fn new(
        engine: Arc<dyn Engine>,
        pool: Arc<ReadPool>,
        query_pool: Arc<ReadPool>,
        timestamps: Arc<dyn TimestampSource>,
        tasks: TaskTracker,
        slice_bytes: u64,
    ) -> Arc<Self> {
        let runtime = tokio::runtime::Handle::current();
        Arc::new(Self { engine, pool, query_pool, timestamps, tasks, runtime, slice_bytes })
    }

    /// Reads some keys at a timestamp. The answer has at most `bytes_max` bytes of values.
    pub async fn get_at(
        &self,
        source: &ReadSource,
        keys: Vec<Bytes>,
        bytes_max: usize,
        at: ReadAt,
        deadline: Instant,
    ) -> GetResult {
        self.await_version(source, &at, Some(ReadKeys::Listed(&keys)), deadline).await?;
        if let Some(target) = source.leader()
            && let Some(values) = self.get_cached_at(target, &keys, bytes_max, &at)
        {
            return Ok(values);
        }
        let read = || self.get_at_closed(source, keys.clone(), bytes_max, at.clone(), deadline);
        waiting_for_intents(at.waits_on(source), deadline, read).await
    }

    /// Reads some keys at a timestamp at which the range is closed.
    pub(super) async fn get_at_closed(
        &self,
        source: &ReadSource,
        keys: Vec<Bytes>,
        bytes_max: usize,
        at: ReadAt,
        deadline: Instant,
    ) -> GetResult {
        self.read_closed(&self.pool, source, at.version, deadline, move |view, source, bounds| {
            source.check_keys(bounds, &keys)?;
            view.check_read(at.version, &keys, &[], at.accepts_erased)?;
            values(view, &keys, at.context(), bytes_max)
        })
        .await
    }

    /// Reads one page of a range.
    pub async fn scan(&self, scan: Scan) -> ScanResult {
        let leader = scan.at.waits_on(&scan.source);
        waiting_for_intents(leader, scan.deadline, || self.scan_once(&scan)).await
    }

    async fn scan_once(&self, scan: &Scan) -> ScanResult {
        let Some(target) = scan.source.leader().filter(|_| scan.at.version.is_zero()) else {
            let version = scan.at.version;
            return Ok((self.scan_at(scan, version).await?, version));
        };
        // The round confirms only versions that were allocated before it.
        let seen = self.timestamps.latest_seen();
        let (keys, confirmed) = (ReadKeys::Span(&scan.span), confirm_lease(target, scan.deadline));
        let writers = target.state().latches.writers(keys);
        self.await_writers(target, keys, writers, scan.deadline).await?;
        // No acknowledged write is above `version`. Later pages are read at the same version and must show the same
        // state, so the first page must wait for the writes in flight in the span, too.
        let mut version = latest_version(target, seen);
        let is_at_limit = |page: &Page| page.count > 0 && page.count == scan.options.limit;
        for attempt in 0..LATEST_ATTEMPTS_MAX {
            match self.scan_latest(target, scan, version, attempt == 0).await? {
                Ok(page) if page.resume.is_none() || is_at_limit(&page) => {
                    return confirmed.await.map(|()| (page, version));
                }
                // More pages follow, whose values may have expired since `version`. So the scan starts again at a fresh
                // timestamp, unless the oracle is unreachable.
                Ok(page) => tokio::select! {
                    biased;
                    () = self.timestamps.disconnected() => return confirmed.await.map(|()| (page, version)),
                    now = self.timestamps.get(scan.deadline) => {
                        drop(page);
                        let now = now?;
                        return Ok((self.scan_at(scan, now).await?, now));
                    }
                },
                Err(Some(newer)) => version = newer,
                Err(None) => break,
            }
        }
        let version = self.timestamps.get(scan.deadline).await?;
        Ok((self.scan_at(scan, version).await?, version))
    }

    async fn scan_at(&self, scan: &Scan, version: Timestamp) -> Result<Page, RequestError> {
        let Scan { source, span, options, at, deadline } = scan;
        let (span, options, at) = (span.clone(), *options, ReadAt { version, ..at.clone() });
        self.await_version(source, &at, Some(ReadKeys::Span(&span)), *deadline).await?;
        let engine = Arc::clone(&self.engine);
        self.read_closed(&self.pool, source, version, *deadline, move |view, source, bounds| {
            let span = source.clip(bounds, span)?;
            view.check_read(version, &[], std::slice::from_ref(&span), at.accepts_erased)?;
            let page = page(view, &span, at.context_at(version), &options)?;
            if let Some(target) = source.leader() {
                report_page(&*engine, target, &page, &options);
            }
            Ok(page)
        })
        .await
    }

    /// Tries to scan the latest state at `version`. An inner error says at which version to try again:
    ///
    /// - `Some`: the largest applied version or the safe point, if that is newer. It is read from the snapshot, because
    ///   a transaction may be applied long after its commit timestamp was fetched.
    /// - `None`: a fresh timestamp, because values of the page may have expired since `version`.
    ///
    /// Only the first attempt looks for intents and newer versions. The version that it returns is not below any that
    /// was acknowledged before the scan began, whatever is applied later.
    async fn scan_latest(
        &self,
        target: &Target,
        scan: &Scan,
        version: Timestamp,
        is_first: bool,
    ) -> Result<Result<Page, Option<Timestamp>>, RequestError> {
        let Scan { span, options, at, deadline, .. } = scan;
        let (span, options, at) = (span.clone(), *options, at.clone());
        let (engine, range) = (Arc::clone(&self.engine), target.clone());
        self.close_and_await(target, version, Some(ReadKeys::Span(&span)), *deadline).await?;
        self.read_leased(target, *deadline, move |view| {
            let snapshot = &*view.snapshot;
            // Later pages are read at the same version, which must therefore be readable in the whole span.
            let mut oldest = view.metadata.safe_points.of_span(&span);
            if is_first {
                // Fail at an intent of any timestamp: its commit may already be acknowledged above `version`. The
                // gateway then repeats the scan at a timestamp from the oracle.
                let tombstones = &view.metadata.tombstones;
                rangedb_mvcc::check_no_intents(snapshot, tombstones, &span, at.context())?;
                let applied = AppliedState::load(snapshot, range.range_id())?.unwrap_or_default();
                oldest = oldest.max(applied.max_version);
            }
            if oldest > version {
                return Ok(Err(Some(oldest)));
            }
            let page = page(view, &span, at.context_at(version), &options)?;
            report_page(&*engine, &range, &page, &options);
            Ok(if page.has_expiring { Err(None) } else { Ok(page) })
        })
        .await
    }

    /// Waits for every write of `keys` whose version was allocated before `writers` was listed. Waiting for the latches
    /// is enough, because a write holds its latch from before it requests its version until it is applied.
    pub(super) async fn await_writers(
        &self,
        target: &Target,
        keys: ReadKeys<'_>,
        writers: Writers,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        if writers.is_empty() {
            return Ok(());
        }
        let _timer = metrics::WRITES_AWAITED.start_timer();
        tokio::select! {
            biased;
            released = timeout_at(deadline, target.state().latches.released(keys, writers)) => {
                released.map_err(|_| RequestError::NotReady("writes of the keys did not end in time"))
            }
            // Without the oracle, some writers may be stuck waiting for a version. Their versions will be allocated
            // after this read began, so the read waits only for writes that have one.
            () = self.timestamps.disconnected() => {
                self.await_writes(target, self.timestamps.latest_seen(), deadline).await
            }
        }
    }

    /// Closes the range at `version` and waits until the writes at or below it have ended.
    pub async fn await_writes(
        &self,
        target: &Target,
        version: Timestamp,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        if version > target.replica().largest_commit() {
            self.check_not_in_future(version, deadline).await?;
        }
        self.close_and_await(target, version, None, deadline).await
    }

    /// Refuses a version that the oracle has not reached. Closing such a version would block all writes of the range
    /// until the oracle catches up.
    pub(super) async fn check_not_in_future(
        &self,
        version: Timestamp,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        if version > self.timestamps.latest_seen()
            && version > self.timestamps.get(deadline).await?
        {
            return Err(RequestError::FutureVersion);
        }
        Ok(())
    }

    /// As [`Self::await_writes`], for a version that is known to be in the past. A read of `keys` does not wait for
    /// writes of other keys.
    pub(super) async fn close_and_await(
        &self,
        target: &Target,
        version: Timestamp,
        keys: Option<ReadKeys<'_>>,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let start = target.state().timestamp_gate.begin_read(target.term(), version);
        let ended = match start {
            Ok(None) => return Ok(()),
            Ok(Some(_)) if planted!("read-overtakes-write") => return Ok(()),
            Ok(Some(ended)) => ended,
            Err(TimestampGateError::BelowServedRead | TimestampGateError::StaleTerm) => {
                return Err(target.outdated());
            }
        };
        // The writers are listed after the gate has closed. Every write that it has admitted at or below `version` holds
        // its latch by then, until it is applied. So either of the two waits is enough.
        let latches = &target.state().latches;
        let keys = keys.map(|keys| match keys {
            ReadKeys::Listed(it) if planted!("get-awaits-first-key") => ReadKeys::Listed(&it[..1]),
            keys => keys,
        });
        let writers = keys.map(|keys| (keys, latches.writers(keys)));
        if writers.is_some_and(|(_, writers)| writers.is_empty()) {
            return Ok(());
        }
        let released = writers.map(|(keys, writers)| latches.released(keys, writers));
        let _timer = metrics::WRITES_AWAITED.start_timer();
        let late = RequestError::NotReady("writes below the read version did not end in time");
        tokio::select! {
            biased;
            ended = timeout_at(deadline, ended) => ended.map_err(|_| late)?.map_err(|_| target.outdated()),
            Some(()) = OptionFuture::from(released) => Ok(()),
        }
    }

    /// Runs `read` on the latest state of the range, and confirms the leadership. The result may be answered.
    pub async fn read_confirmed<T: Send + 'static>(
        &self,
        target: &Target,
        deadline: Instant,
        read: impl FnOnce(&RangeSnapshot) -> Result<T, RequestError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let confirmed = confirm_lease(target, deadline);
        let result = self.read_leased(target, deadline, move |view| Ok(read(view))).await?;
        confirmed.await.and(result)
    }

    /// Runs `read` under the lease, or after a ReadIndex round. An answer also needs [`confirm_lease`].
    pub fn read_leased<T: Send + 'static>(
        &self,
        target: &Target,
        deadline: Instant,
        read: impl FnOnce(&RangeSnapshot) -> Result<T, RequestError> + Send + 'static,
    ) -> impl Future<Output = Result<T, RequestError>> {
        self.read_leased_on(&self.pool, target, deadline, read)
    }

    pub(super) async fn read_leased_on<T: Send + 'static>(
        &self,
        pool: &ReadPool,
        target: &Target,
        deadline: Instant,
        read: impl FnOnce(&RangeSnapshot) -> Result<T, RequestError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let range = target.clone();
        let leased = move |engine: &dyn Engine| match RangeSnapshot::open_leased(engine, &range) {
            Some(view) => Ok(view.and_then(|view| read(&view))),
            None => Err(read),
        };
        let read = match self.run_job(pool, deadline, leased).await? {
            Ok(result) => {
                metrics::CONFIRMED.with_label_values(&["lease"]).inc();
                return result;
            }
            Err(read) => read,
        };
        metrics::CONFIRMED.with_label_values(&["read_index"]).inc();
        confirm_by_quorum(target, deadline).await?;
        let range = target.clone();
        let confirmed = move |engine: &dyn Engine| read(&RangeSnapshot::open(engine, &range)?);
        self.run_job(pool, deadline, confirmed).await?
    }

    /// Runs `read` on the local state and returns whether the lease held. If not, the result may only be used for a
    /// proposal, which confirms it.
    pub async fn read_local<T: Send + 'static>(
        &self,
        target: &Target,
        deadline: Instant,
        read: impl FnOnce(&RangeSnapshot) -> T + Send + 'static,
    ) -> Result<LocalRead<T>, RequestError> {
        let target = target.clone();
        self.run_job(&self.pool, deadline, move |engine| {
            let leased = RangeSnapshot::open_leased(engine, &target);
            let is_leased = leased.is_some();
            let view = leased.unwrap_or_else(|| RangeSnapshot::open(engine, &target))?;
            Ok(LocalRead { value: read(&view), is_leased })
        })
        .await?
    }

    /// Reads the engine on a thread of the pool, and waits for that until the deadline.
    pub(super) async fn run_job<T: Send + 'static>(
        &self,
        pool: &ReadPool,
        deadline: Instant,
        job: impl FnOnce(&dyn Engine) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let engine = Arc::clone(&self.engine);
        let job = pool.run_erased(Box::new(move || Erased::new(job(&*engine))));
        timeout_at(deadline, job).await.unwrap_or(Err(DEADLINE_PASSED)).map(Erased::restore)
    }
}

/// A version that shows the latest state and stays readable for a while. The last commit of a range that was not written
/// for long may be below the safe point. `seen` is a recent timestamp of the oracle.
fn latest_version(target: &Target, seen: Timestamp) -> Timestamp {
    let commit = target.replica().largest_commit();
    if seen > commit && seen.since(commit) > COMMIT_AGE_MAX { seen } else { commit }
}
