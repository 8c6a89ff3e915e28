//! Runs calls concurrently, off the path of a get, a write or a scan.
//!
//! `buffer_unordered` and `join_all` compile up to 150 functions for each type of call. Two allocations let all callers
//! share one instance.

use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{self, BoxStream, StreamExt as _};
use rangedb_host::Erased;

/// Runs at most `calls_max` calls at a time, and returns their results in the order in which they end.
pub fn unordered<'a, T: Send + 'static, F: Future<Output = T> + Send + 'a>(
    calls: impl Iterator<Item = F> + Send + 'a,
    calls_max: usize,
) -> BoxStream<'a, T> {
    let calls = calls.map(|call| async move { Erased::new(call.await) }.boxed());
    run(Box::new(calls), calls_max).map(Erased::restore::<T>).boxed()
}

fn run<'a>(
    calls: Box<dyn Iterator<Item = BoxFuture<'a, Erased>> + Send + 'a>,
    calls_max: usize,
) -> BoxStream<'a, Erased> {
    stream::iter(calls).buffer_unordered(calls_max).boxed()
}
