//! Threads that read the engine for requests, because the engine blocks.
//!
//! Invariants: an accepted job runs, even while the pool stops, unless its caller has dropped the receiver; the queue
//! never exceeds its limit.

use super::metrics;
use crate::execution::error::RequestError;
use crossbeam_channel::{Receiver, Sender};
use parking_lot::Mutex;
use prometheus::{Histogram, IntGauge};
use rangedb_host::Erased;
use rangedb_host::thread::{JoinHandle, receive};
use rangedb_service::traces::{self, TraceContext, TraceSpan};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Maximum number of queued jobs per thread. A job reads at most one page or a few hundred keys; requests in a longer
/// queue would time out.
const QUEUED_PER_THREAD_MAX: usize = 1024;

type Job = Box<dyn FnOnce() + Send>;

struct Queued {
    job: Job,
    since: Instant,
    trace: Option<TraceContext>,
    waiting: TraceSpan,
}

/// The metrics of a queue.
#[derive(Clone, Copy)]
struct QueueMetrics {
    length: &'static IntGauge,
    wait: &'static Histogram,
}

/// Tells the length of a queue, without keeping its pool alive.
#[derive(Clone)]
pub struct QueueLength {
    jobs: Receiver<Queued>,
    threads: usize,
}

impl QueueLength {
    /// The number of jobs that wait, for each thread.
    pub fn per_thread(&self) -> usize {
        self.jobs.len() / self.threads
    }
}

/// A bounded queue of jobs, and the threads that run them.
///
/// Dropping the pool ends the threads without joining them, because a cancelled start of the node drops it on the async
/// runtime, which must not block.
pub struct ReadPool {
    /// `None` once the pool is stopped.
    queue: Mutex<Option<Sender<Queued>>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    length: QueueLength,
    jobs_begun: Arc<AtomicU64>,
    metrics: QueueMetrics,
}

impl ReadPool {
    /// Starts the threads, at least one.
    pub fn start(threads: usize) -> std::io::Result<Self> {
        let metrics = QueueMetrics { length: &metrics::POOL_QUEUED, wait: &metrics::POOL_WAIT };
        Self::start_named("read", threads, metrics)
    }

    /// Starts the threads on which queries read their rows.
    pub fn start_for_queries(threads: usize) -> std::io::Result<Self> {
        let metrics = QueueMetrics { length: &metrics::QUERY_QUEUED, wait: &metrics::QUERY_WAIT };
        Self::start_named("query", threads, metrics)
    }

    fn start_named(
        name: &'static str,
        threads: usize,
        metrics: QueueMetrics,
    ) -> std::io::Result<Self> {
        let count = threads.max(1);
        let (queue, jobs) = crossbeam_channel::bounded(count * QUEUED_PER_THREAD_MAX);
        let jobs_begun = Arc::new(AtomicU64::new(0));
        let threads = (0..count)
            .map(|number| {
                let (jobs, begun) = (jobs.clone(), Arc::clone(&jobs_begun));
                rangedb_host::spawn_thread(format!("{name}-{number}"), move || {
                    rangedb_host::load::measure_thread(name);
                    work(&jobs, &begun, metrics)
                })
            })
            .collect::<Result<_, _>>()?;
        let (queue, threads) = (Mutex::new(Some(queue)), Mutex::new(threads));
        let length = QueueLength { jobs, threads: count };
        Ok(Self { queue, threads, length, jobs_begun, metrics })
    }

    pub const fn length(&self) -> &QueueLength {
        &self.length
    }

    /// The number of jobs that the threads have begun; `None` while no job waits.
    pub fn progress(&self) -> Option<u64> {
        let has_work = self.queue.lock().as_ref().is_some_and(|queue| !queue.is_empty());
        has_work.then(|| self.jobs_begun.load(Ordering::Relaxed))
    }

    /// Queues a job. Fails if the queue is full or the pool is stopped.
    pub fn submit(&self, job: impl FnOnce() + Send + 'static) -> Result<(), RequestError> {
        let (trace, waiting) = (TraceContext::current(), TraceSpan::step("read_queue"));
        let queued = Queued { job: Box::new(job), since: Instant::now(), trace, waiting };
        // The lock is held only for a `try_send`, which never blocks.
        let queue = self.queue.lock();
        let queue = queue.as_ref().ok_or(RequestError::NotReady("the node is stopping"))?;
        // The pool holds a receiver, so sending fails only if the queue is full.
        queue.try_send(queued).map_err(|_| RequestError::NodeOverloaded("too many reads wait"))?;
        self.metrics.length.set(i64::try_from(queue.len()).unwrap_or(i64::MAX));
        Ok(())
    }

    #[cfg(test)]
    async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        self.run_erased(Box::new(move || Erased::new(job()))).await.map(Erased::restore)
    }

    /// Runs a job and returns its result. The job does not begin once this future is dropped.
    pub(super) async fn run_erased(
        &self,
        job: Box<dyn FnOnce() -> Erased + Send>,
    ) -> Result<Erased, RequestError> {
        let (sender, receiver) = oneshot::channel();
        self.submit(move || {
            // The job of a caller that has timed out is skipped: it would only delay that caller's retry.
            if !sender.is_closed() {
                let _ = sender.send(job());
            }
        })?;
        receiver
            .await
            .map_err(|_| RequestError::Corrupt("a read failed; see the node's log".to_owned()))
    }

    /// Accepts no more jobs, runs the queued ones and ends the threads. Blocks.
    pub fn stop(&self) {
        drop(self.queue.lock().take());
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            // Panics of jobs are caught. A panic of the loop itself has been logged.
            let _ = thread.join();
        }
    }
}

fn work(jobs: &Receiver<Queued>, begun: &AtomicU64, metrics: QueueMetrics) {
    while let Some(queued) = receive(jobs) {
        begun.fetch_add(1, Ordering::Relaxed);
        metrics.length.set(i64::try_from(jobs.len()).unwrap_or(i64::MAX));
        metrics.wait.observe(queued.since.elapsed().as_secs_f64());
        drop(queued.waiting);
        let _span = traces::enter(queued.trace, || TraceSpan::step("engine_read"));
        // A panic must not end the thread, which serves other requests.
        if catch_unwind(AssertUnwindSafe(|| traces::enter(queued.trace, queued.job))).is_err() {
            tracing::error!("a read panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[tokio::test]
    async fn a_panic_fails_only_its_own_job() {
        let pool = ReadPool::start(1).unwrap();
        assert_eq!(pool.run(|| 1 + 1).await, Ok(2));
        let failed: Result<(), _> = pool.run(|| panic!("broken")).await;
        assert!(matches!(failed, Err(RequestError::Corrupt(_))));
        assert_eq!(pool.run(|| 3).await, Ok(3));
    }

    #[tokio::test]
    async fn a_job_whose_caller_has_given_up_is_not_run() {
        let pool = ReadPool::start(1).unwrap();
        let (release, gate) = mpsc::channel::<()>();
        let (ran, runs) = mpsc::channel();
        pool.submit(move || gate.recv().expect("the test opens the gate")).unwrap();
        let abandoned = pool.run(move || ran.send(()));
        assert!(tokio::time::timeout(std::time::Duration::ZERO, abandoned).await.is_err());
        release.send(()).unwrap();
        assert_eq!(pool.run(|| 3).await, Ok(3));
        assert_eq!(runs.iter().count(), 0);
    }

    #[test]
    fn dropping_a_pool_does_not_wait_for_its_threads() {
        let pool = ReadPool::start(1).unwrap();
        let (release, gate) = mpsc::channel::<()>();
        let limit = std::time::Duration::from_secs(60);
        pool.submit(move || gate.recv_timeout(limit).expect("the test opens the gate")).unwrap();
        drop(pool);
        assert!(release.send(()).is_ok(), "the job has ended before the drop");
    }

    #[test]
    fn the_queue_is_bounded_and_emptied_at_the_end() {
        let pool = ReadPool::start(1).unwrap();
        let (release, gate) = mpsc::channel::<()>();
        let (ran, runs) = mpsc::channel();
        let mut taken = 0;
        pool.submit(move || gate.recv().expect("the test opens the gate")).unwrap();
        let refused = loop {
            let ran = ran.clone();
            match pool.submit(move || ran.send(()).expect("the test receives")) {
                Ok(()) => taken += 1,
                Err(refusal) => break refusal,
            }
        };
        assert!(matches!(refused, RequestError::NodeOverloaded(_)));
        assert!(taken >= QUEUED_PER_THREAD_MAX - 1);
        release.send(()).unwrap();
        pool.stop();
        drop(ran);
        assert_eq!(runs.iter().count(), taken);
        assert!(matches!(pool.submit(|| ()), Err(RequestError::NotReady(_))));
    }
}
