//! The snapshot worker of a node: tasks that send snapshots, and one thread that installs them.

use super::install::{self, Step};
use super::metrics::{self, failed};
use super::send::Sender;
use super::{
    InstallDone, Result, SendAttempts, SendDone, SendJob, SnapshotError, SnapshotSettings,
    Snapshots, StagedSnapshot, stage,
};
use crate::transport::{AddressBook, NodeIdentity};
use crossbeam_channel::{Receiver, unbounded};
use parking_lot::Mutex;
use rangedb_engine::Engine;
use rangedb_host::thread::JoinHandle;
use rangedb_host::{blocking, spawn_thread};
use rangedb_mvcc::state::PendingInstall;
use rangedb_types::RangeId;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The parts and settings of a worker.
pub struct SnapshotOptions {
    pub identity: NodeIdentity,
    pub engine: Arc<dyn Engine>,
    pub addresses: Arc<AddressBook>,
    pub settings: SnapshotSettings,
    /// The runtime of the sending tasks.
    pub runtime: Handle,
}

/// Work for the installing thread. Its queue is not limited itself: an installation needs one of the limited slots for
/// receiving, and each causes a fixed number of other jobs.
enum InstallJob {
    Install(Box<StagedSnapshot>, InstallDone),
    Finish(RangeId),
    Discard(PathBuf),
}

/// Sends and installs snapshots.
pub struct SnapshotWorker {
    sender: Arc<Sender>,
    runtime: Handle,
    tasks: TaskTracker,
    cancel: CancellationToken,
    /// The queue of the installing thread; `None` after the worker was stopped.
    jobs: Mutex<Option<crossbeam_channel::Sender<InstallJob>>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl SnapshotWorker {
    pub fn start(options: SnapshotOptions) -> Result<Arc<Self>, std::io::Error> {
        metrics::register();
        let (jobs, receiver) = unbounded();
        let engine = Arc::clone(&options.engine);
        let thread = spawn_thread("snapshot-install", move || run(engine.as_ref(), &receiver))?;
        let cancel = CancellationToken::new();
        let sender =
            Sender::new(options.identity, options.addresses, options.settings, cancel.clone());
        Ok(Arc::new(Self {
            sender: Arc::new(sender),
            runtime: options.runtime,
            tasks: TaskTracker::new(),
            cancel,
            jobs: Mutex::new(Some(jobs)),
            thread: Mutex::new(Some(thread)),
        }))
    }

    /// The results of attempts to send snapshots.
    pub fn attempts(&self) -> Arc<SendAttempts> {
        Arc::clone(&self.sender.attempts)
    }

    /// Aborts the snapshots that are being sent, finishes the installations, and waits for both.
    pub async fn stop(&self) {
        self.cancel.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.jobs.lock().take();
        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && blocking(move || thread.join()).await.is_err()
        {
            tracing::error!("the snapshot thread panicked");
        }
    }

    /// Queues a job for the installing thread. Returns the job as the error if that thread has ended.
    fn job(&self, job: InstallJob) -> Result<(), InstallJob> {
        match self.jobs.lock().as_ref() {
            Some(jobs) => jobs.send(job).map_err(|error| error.0),
            None => Err(job),
        }
    }
}

impl Snapshots for SnapshotWorker {
    fn send(&self, job: SendJob, done: SendDone) {
        let sending = Arc::clone(&self.sender).send(job);
        // The guard calls `done` even if the sending task is cancelled, so the leader always learns the result.
        let mut done = SendReply(Some(done));
        self.tasks.spawn_on(async move { done.reply(sending.await) }, &self.runtime);
    }

    fn install(&self, staged: StagedSnapshot, done: InstallDone) {
        if let Err(InstallJob::Install(_, done)) =
            self.job(InstallJob::Install(Box::new(staged), done))
        {
            done(Err(SnapshotError::Stopping));
        }
    }

    fn finish(&self, range_id: RangeId) {
        // If the thread has ended, the next start detects that the installation is complete.
        let _ = self.job(InstallJob::Finish(range_id));
    }

    fn discard(&self, staged: StagedSnapshot) {
        // If the thread has ended, the next start removes the folder.
        let _ = self.job(InstallJob::Discard(staged.path));
    }
}

/// Reports the result of sending a snapshot to the leader exactly once. Dropping the guard reports a failure.
struct SendReply(Option<SendDone>);

impl SendReply {
    fn reply(&mut self, installed: bool) {
        if let Some(done) = self.0.take() {
            done(installed);
        }
    }
}

impl Drop for SendReply {
    fn drop(&mut self) {
        self.reply(false);
    }
}

fn run(engine: &dyn Engine, jobs: &Receiver<InstallJob>) {
    while let Some(job) = rangedb_host::thread::receive(jobs) {
        match job {
            InstallJob::Install(staged, done) => done(install_one(engine, &staged)),
            InstallJob::Discard(path) => stage::remove(&path),
            InstallJob::Finish(range_id) => {
                // The store detects a failed engine at its next write.
                if let Err(error) = install::remove_pending_install(engine, range_id) {
                    tracing::error!(%range_id, error = error.to_string(),
                        "cannot remove the pending-install record of a snapshot");
                }
            }
        }
    }
}

pub(super) fn install_one(engine: &dyn Engine, staged: &StagedSnapshot) -> Result<u64> {
    let timer = metrics::INSTALL_SECONDS.start_timer();
    let range_id = staged.descriptor.range_id;
    let result = pending_install(staged).and_then(|pending| {
        install::install(
            engine,
            &staged.path,
            &pending,
            staged.remainder_closed,
            &mut |step: Step| {
                tracing::debug!(%range_id, ?step, "installing a snapshot");
                Ok(())
            },
        )
    });
    match &result {
        Ok(_) => {
            timer.observe_duration();
            metrics::INSTALLED.inc();
            stage::remove(&staged.path);
        }
        Err(_) => {
            timer.stop_and_discard();
            metrics::FAILURES.with_label_values(&[failed::INSTALL]).inc();
        }
    }
    result
}

pub(super) fn pending_install(staged: &StagedSnapshot) -> Result<PendingInstall> {
    let folder = staged.path.file_name().and_then(|name| name.to_str());
    let unnamed = || SnapshotError::Invalid("a staged folder has no name".to_owned());
    Ok(PendingInstall {
        replica_id: staged.to_replica,
        descriptor: staged.descriptor.clone(),
        index: staged.position.index,
        term: staged.position.term,
        staged: folder.ok_or_else(unnamed)?.to_owned(),
    })
}
