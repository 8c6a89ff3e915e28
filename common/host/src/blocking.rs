//! Work that must not run on the threads of the async runtime.

use crate::Erased;
use crate::host::current;
use crate::tasks::owner_token;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::sync::oneshot;

/// Starts work that uses the disk or computes for long. It begins at once, and continues if the future is dropped.
///
/// A panic of the work continues in the caller, as after a direct call. A caller that must survive it uses
/// [`Blocking::catch_panic`].
pub fn blocking<T, Work>(work: Work) -> Blocking<T>
where
    T: Send + 'static,
    Work: FnOnce() -> T + Send + 'static,
{
    Blocking(run(Box::new(move || Erased::new(work()))), PhantomData)
}

/// The result of [`blocking`] work. Its type does not depend on the work, so code that waits for it is shared.
#[must_use = "await the result, or drop it explicitly"]
pub struct Blocking<T>(BoxFuture<'static, Erased>, PhantomData<fn() -> T>);

impl<T: 'static> Blocking<T> {
    /// As [`catch_panic`], which is then compiled once for all results.
    pub async fn catch_panic(self) -> Result<T, Panicked> {
        match catch_panic(self.0).await {
            Ok(result) => Ok(result.restore()),
            Err(panicked) => Err(panicked),
        }
    }
}

impl<T: 'static> Future for Blocking<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        Poll::Ready(ready!(self.get_mut().0.as_mut().poll(context)).restore())
    }
}

fn run(work: Box<dyn FnOnce() -> Erased + Send>) -> BoxFuture<'static, Erased> {
    let (sender, result) = oneshot::channel();
    start(Box::new(move || drop(sender.send(catch_unwind(AssertUnwindSafe(work))))));
    Box::pin(async move {
        match result.await {
            Ok(Ok(value)) => value,
            Ok(Err(panic)) => resume_unwind(panic),
            // The runtime is shutting down, and drops the caller next.
            Err(_) => std::future::pending().await,
        }
    })
}

fn start(work: Box<dyn FnOnce() + Send>) {
    let owner = owner_token();
    let work = move || {
        work();
        drop(owner);
    };
    match current() {
        None => drop(tokio::task::spawn_blocking(work)),
        Some(host) => host.spawn_thread(Box::new(work)),
    }
}

/// A panic that was caught. The panic hook has logged its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the work has panicked; the log has the cause")]
pub struct Panicked;

/// Stops a panic at the border of a request or of the work on one range.
pub fn catch_panic<F: Future>(work: F) -> impl Future<Output = Result<F::Output, Panicked>> {
    AssertUnwindSafe(work).catch_unwind().map(|result| result.map_err(|_| Panicked))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_of_the_work_continues_in_the_caller() {
        assert_eq!(blocking(|| 7).catch_panic().await, Ok(7));
        assert_eq!(catch_panic(blocking(|| panic!("planted"))).await, Err::<(), _>(Panicked));
        assert_eq!(blocking(|| panic!("planted")).catch_panic().await, Err::<(), _>(Panicked));
    }

    #[tokio::test]
    async fn the_work_runs_although_nobody_waits() {
        let (sender, ran) = oneshot::channel();
        drop(blocking(move || sender.send(7)));
        assert_eq!(ran.await, Ok(7));
    }
}
