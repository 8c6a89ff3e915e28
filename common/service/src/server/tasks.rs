//! Owns: a group of tasks that stop together. Invariant: [`Tasks::stop`] returns after the last of them.

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Tasks with a common cancellation token. Clones are the same group.
#[derive(Clone, Debug, Default)]
pub struct Tasks {
    pub tracker: TaskTracker,
    pub cancel: CancellationToken,
}

impl Tasks {
    /// Starts a task that ends when the token that it is given is cancelled.
    pub fn spawn<F>(&self, task: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.tracker.spawn(task(self.cancel.clone()));
    }

    /// Cancels the tasks and waits for them. May be called again after a timeout.
    pub async fn stop(&self) {
        self.cancel.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}
