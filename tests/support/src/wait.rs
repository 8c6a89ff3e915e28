//! Waits for conditions, always with a limit.

use anyhow::{Context as _, Result};
use std::time::{Duration, Instant};

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(20);

/// Repeats `condition` until it succeeds; returns its last error when the limit is reached.
pub async fn until<T, F>(what: &str, limit: Duration, mut condition: F) -> Result<T>
where
    F: AsyncFnMut() -> Result<T>,
{
    let end = Instant::now() + limit;
    loop {
        let left = end.saturating_duration_since(Instant::now()).max(PAUSE);
        let error = match tokio::time::timeout(left, condition()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => error,
            Err(_) => anyhow::anyhow!("the attempt itself timed out"),
        };
        if Instant::now() >= end {
            return Err(error).with_context(|| format!("waited {limit:?} until {what}"));
        }
        pause().await;
    }
}

/// The pause between two attempts.
pub async fn pause() {
    // tidy: the pause between two attempts; `until` has the limit.
    tokio::time::sleep(PAUSE).await;
}

/// Lets a workload run for a fixed time: the test is about that time, not about a condition.
pub async fn let_run(time: Duration) {
    // tidy: a workload runs for a fixed time; no condition is awaited.
    tokio::time::sleep(time).await;
}
