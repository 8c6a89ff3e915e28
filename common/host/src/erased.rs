//! Futures and results without their types.
//!
//! tokio compiles some 200 functions for each type of task, and some 40 for each type of channel. One allocation lets
//! all callers share one instance.

use futures::future::BoxFuture;
use std::any::Any;
use tokio::task::{JoinError, JoinHandle};

/// Erases the type of a task before it is spawned.
pub fn boxed<T>(task: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    Box::pin(task)
}

/// A result on its way from a task or a thread to the caller, which knows its type.
pub struct Erased(Box<dyn Any + Send>);

impl Erased {
    pub fn new(value: impl Any + Send) -> Self {
        Self(Box::new(value))
    }

    /// Panics unless `T` is the type that was erased.
    pub fn restore<T: 'static>(self) -> T {
        // With both variants moved, no destructor of the `Result` is compiled for each `T`.
        match self.0.downcast() {
            Ok(value) => *value,
            Err(_other) => unreachable!("another type was erased"),
        }
    }
}

/// Starts a task, which continues if the returned future is dropped.
pub fn detached<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    fn spawn(task: BoxFuture<'static, Erased>) -> JoinHandle<Erased> {
        tokio::spawn(task)
    }
    let result = spawn(Box::pin(async move { Erased::new(task.await) }));
    async move { result.await.map(Erased::restore) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_detached_task_returns_its_result_or_panic_and_outlives_its_caller() {
        assert_eq!(detached(async { "done" }).await.unwrap(), "done");
        assert!(detached::<()>(async { panic!("planted") }).await.unwrap_err().is_panic());
        let (sender, ran) = tokio::sync::oneshot::channel();
        drop(detached(async { sender.send(7) }));
        assert_eq!(ran.await, Ok(7));
    }
}
