//! Lets the calls that write the same single key run one after the other. Without that, all but one of them would
//! conflict and start again. Correctness does not depend on it: other gateways have queues of their own.

use crate::error::Error;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

/// The calls in the queue of one key, with the one that runs.
const CALLS_MAX: usize = 4096;

/// The queues that have calls, with the number of those.
#[derive(Debug, Default)]
pub(crate) struct WriteQueues(Mutex<HashMap<Bytes, (Arc<Semaphore>, usize)>>);

/// A place in a queue, until it is dropped.
pub(crate) struct Turn<'a> {
    queues: &'a WriteQueues,
    key: &'a Bytes,
    permit: Option<OwnedSemaphorePermit>,
}

impl WriteQueues {
    pub async fn wait_for_turn<'a>(
        &'a self,
        key: &'a Bytes,
        deadline: Instant,
    ) -> Result<Turn<'a>, Error> {
        let queue = self.enter(key)?;
        let mut turn = Turn { queues: self, key, permit: None };
        turn.permit = match Arc::clone(&queue).try_acquire_owned() {
            Ok(permit) => Some(permit),
            Err(_) => {
                let acquired = Box::pin(timeout_at(deadline, queue.acquire_owned())).await;
                acquired.map_err(|_| Error::Conflict)?.ok()
            }
        };
        Ok(turn)
    }

    fn enter(&self, key: &Bytes) -> Result<Arc<Semaphore>, Error> {
        let mut queues = self.0.lock();
        let (queue, calls) =
            queues.entry(key.clone()).or_insert_with(|| (Arc::new(Semaphore::new(1)), 0));
        if *calls == CALLS_MAX {
            return Err(Error::TooManyRequests);
        }
        *calls += 1;
        Ok(Arc::clone(queue))
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        drop(self.permit.take());
        let mut queues = self.queues.0.lock();
        let (_, calls) = queues.get_mut(self.key).expect("a queue exists while it has calls");
        *calls -= 1;
        if *calls == 0 {
            queues.remove(self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn calls_wait_only_for_their_own_key_and_leave_nothing_behind() {
        let (queues, deadline) = (WriteQueues::default(), Instant::now() + Duration::from_secs(1));
        let (a, b) = (Bytes::from("a"), Bytes::from("b"));
        let first = queues.wait_for_turn(&a, deadline).await.unwrap();
        drop(queues.wait_for_turn(&b, deadline).await.unwrap());
        assert_eq!(queues.wait_for_turn(&a, deadline).await.err(), Some(Error::Conflict));

        let later = deadline + Duration::from_secs(1);
        let mut waiting: Vec<_> =
            (1..CALLS_MAX).map(|_| Box::pin(queues.wait_for_turn(&a, later))).collect();
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
        assert_eq!(queues.wait_for_turn(&a, later).await.err(), Some(Error::TooManyRequests));
        drop(first);
        drop(waiting.remove(0).await.unwrap());
        drop(waiting);
        assert!(queues.0.lock().is_empty());
    }
}
