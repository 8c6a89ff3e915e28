//! Waits for a few futures at once.

use futures::future::MaybeDone;
use std::pin::Pin;
use std::task::{Context, Poll};

/// As `futures::future::join_all`, for a few dozen futures at most: each wake-up polls all that have not ended.
/// `join_all` does the same for up to 30, but also compiles a queue for more, of some 300 functions for each caller.
pub fn join_few<F: Future>(futures: impl IntoIterator<Item = F>) -> JoinFew<F> {
    let mut all = Vec::new();
    for future in futures {
        all.push(Box::pin(MaybeDone::Future(future)));
    }
    JoinFew(all)
}

/// Resolves to the results, in the order of the futures.
#[must_use = "futures do nothing unless they are awaited"]
pub struct JoinFew<F: Future>(Vec<Pin<Box<MaybeDone<F>>>>);

impl<F: Future> Future for JoinFew<F> {
    type Output = Vec<F::Output>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self(futures) = self.get_mut();
        let mut have_ended = true;
        for future in &mut *futures {
            have_ended &= future.as_mut().poll(context).is_ready();
        }
        if !have_ended {
            return Poll::Pending;
        }
        let mut results = Vec::new();
        for future in futures {
            results.push(future.as_mut().take_output().expect("every future has ended"));
        }
        Poll::Ready(results)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Duration, Instant, sleep};

    #[tokio::test(start_paused = true)]
    async fn futures_run_together_and_results_keep_their_order() {
        let began = Instant::now();
        let wait = |seconds| async move {
            // tidy: the clock is paused.
            sleep(Duration::from_secs(seconds)).await;
            began.elapsed().as_secs()
        };
        assert_eq!(join_few([3, 1, 2].map(wait)).await, [3, 1, 2]);
        assert!(join_few([].map(wait)).await.is_empty());
    }
}
