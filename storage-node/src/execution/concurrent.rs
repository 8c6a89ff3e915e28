//! Concurrent work of background tasks. A `FuturesUnordered` is compiled for each type of future, so all use one type.

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use rangedb_host::Erased;

/// Erases the types of a future and of its result.
pub fn erased<'a, T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'a,
) -> BoxFuture<'a, Erased> {
    Box::pin(async move { Erased::new(work.await) })
}

/// Runs `work` for each item, for at most `running_max` at a time. `ended` gets the results as they arrive.
pub async fn run_concurrently<Item, T: Send + 'static, F: Future<Output = T> + Send>(
    items: Vec<Item>,
    running_max: usize,
    work: impl Fn(Item) -> F,
    mut ended: impl FnMut(T),
) {
    let (mut items, mut running) = (items.into_iter(), FuturesUnordered::new());
    loop {
        while running.len() < running_max
            && let Some(item) = items.next()
        {
            running.push(erased(work(item)));
        }
        let Some(result) = running.next().await else { return };
        ended(result.restore());
    }
}
