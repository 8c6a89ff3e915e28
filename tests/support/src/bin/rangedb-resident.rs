//! An application that keeps a watch and a lock while its credentials are replaced. `tests/ecosystem/credentials` drives
//! it, and describes the lines that it reads and prints.

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use rangedb_client::{Client, Credentials, LockError, LockOptions, Options, WatchQuery};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The library's tasks run on the worker, so this thread may wait for its input.
#[tokio::main(worker_threads = 1)]
async fn main() -> Result<()> {
    let name = std::env::args().nth(1).context("usage: rangedb-resident NAME")?;
    let (endpoints, key) = (std::env::var("RANGEDB_ENDPOINTS")?, format!("values/{name}"));
    let options = Options { timeout: Duration::from_secs(10), ..Options::default() };
    let credentials = Credentials::from_environment()?;
    let client = Client::connect_as(endpoints.split(','), &credentials, options).await?;
    let ttl = LockOptions::new().ttl(Duration::from_secs(30));
    let lock = client.lock_with(format!("locks/{name}"), ttl).await?;
    let mut changes = client.watch(WatchQuery::prefix(key.clone())).await?;
    let pipeline = client.pipeline();
    println!("ok");
    while let Some(line) = read_line() {
        let (key, line, must_pause) = (&key, &line, &AtomicBool::new(line == "pause"));
        let step = async {
            if line != "watch" {
                let written = lock.transact(|txn| async move {
                    if must_pause.swap(false, Ordering::Relaxed) {
                        println!("ok");
                        read_line();
                    }
                    txn.put(key.clone(), line.clone());
                    Ok::<_, LockError>(())
                });
                written.await?;
                pipeline.get(key.clone()).await?.context("the pipeline finds no value")?;
            }
            let change = changes.try_next().await?.context("the watch has ended")?;
            ensure!(change.value == *line, "the watch returned {change:?}");
            anyhow::Ok(())
        };
        match step.await {
            Ok(()) => println!("ok"),
            Err(error) => println!("{error:#}"),
        }
    }
    Ok(())
}

fn read_line() -> Option<String> {
    std::io::stdin().lines().next()?.ok()
}
