//! Groups of tasks that stop together.

use crate::{boxed, poll_pause};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

tokio::task_local! {
    /// Counts the blocking work of a task that cancellation may interrupt.
    static BLOCKING_WORK: TaskTracker;
}

/// Keeps the calling task alive after its cancellation, until the token is dropped.
pub(crate) fn owner_token() -> Option<TaskTrackerToken> {
    BLOCKING_WORK.try_with(TaskTracker::token).ok()
}

/// Work that [`Tasks::every`] repeats: a closure, or a type with state between its rounds.
pub trait Periodic: Send + 'static {
    fn round(&mut self) -> impl Future<Output = ()> + Send;
}

impl<Work, Round> Periodic for Work
where
    Work: FnMut() -> Round + Send + 'static,
    Round: Future<Output = ()> + Send,
{
    fn round(&mut self) -> impl Future<Output = ()> + Send {
        self()
    }
}

/// Tasks with a common cancellation token. Clones are the same group.
#[derive(Clone, Debug, Default)]
pub struct Tasks {
    pub tracker: TaskTracker,
    pub cancel: CancellationToken,
}

impl Tasks {
    /// Runs a round now, and another one a [`poll_pause`] after each, as a task of [`Self::run`]. A panic ends only
    /// its round; the panic hook logs it.
    pub fn every(&self, pause: Duration, mut work: impl Periodic) -> JoinHandle<()> {
        self.run(async move {
            loop {
                let round: BoxFuture<'_, ()> = Box::pin(async { work.round().await });
                let _logged = AssertUnwindSafe(round).catch_unwind().await;
                poll_pause(pause).await;
            }
        })
    }

    /// Starts a task that cancellation drops at any `await`. It ends after the [`blocking`](crate::blocking()) work that
    /// it has begun, so that no store is in use when [`Self::stop`] returns.
    pub fn run(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        self.run_boxed(Box::pin(task))
    }

    fn run_boxed(&self, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        let (cancel, work) = (self.cancel.clone(), TaskTracker::new());
        self.tracker.spawn(boxed(async move {
            tokio::select! {
                biased;
                () = cancel.cancelled() => {}
                () = BLOCKING_WORK.scope(work.clone(), task) => {}
            }
            work.close();
            work.wait().await;
        }))
    }

    /// Starts a task that has something to finish after cancellation, and so watches the token itself.
    pub fn spawn<F>(&self, task: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.tracker.spawn(boxed(task(self.cancel.clone())));
    }

    /// Cancels the tasks and waits for the last of them. May be called again after a timeout.
    pub async fn stop(&self) {
        self.cancel.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc::unbounded_channel;
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn rounds_continue_after_a_panic_until_the_group_stops() {
        let (tasks, began) = (Tasks::default(), Instant::now());
        let (sender, mut rounds) = unbounded_channel();
        tasks.every(Duration::from_secs(5), move || {
            sender.send(began.elapsed().as_millis().div_ceil(1_000)).unwrap();
            async { panic!("planted") }
        });
        for second in [0, 5, 10] {
            assert_eq!(rounds.recv().await, Some(second));
        }
        tasks.stop().await;
        assert_eq!(rounds.recv().await, None);
    }

    #[tokio::test]
    async fn a_stop_waits_for_the_blocking_work_of_an_interrupted_task() {
        let tasks = Tasks::default();
        let (alive, mut task_state) = unbounded_channel();
        let (release, released) = std::sync::mpsc::channel();
        let task = tasks.run(async move {
            alive.send(()).unwrap();
            crate::blocking(move || released.recv().unwrap()).await
        });
        assert_eq!(task_state.recv().await, Some(()));
        tasks.cancel.cancel();
        assert_eq!(task_state.recv().await, None, "the task was dropped");
        assert!(!task.is_finished());
        release.send(()).unwrap();
        tasks.stop().await;
    }
}
