//! Runs calls concurrently. They are boxed and have one type of result, so that their queue is compiled once.

use crate::support::exit::Failure;
use futures::future::LocalBoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};

pub type Call<'a> = LocalBoxFuture<'a, Result<(), Failure>>;

/// Runs at most `limit` calls at a time, until all have ended or one fails.
pub async fn run_all(
    calls: &mut dyn Iterator<Item = Call<'_>>,
    limit: usize,
) -> Result<(), Failure> {
    let mut running = stream::iter(calls).buffer_unordered(limit);
    while running.try_next().await?.is_some() {}
    Ok(())
}
