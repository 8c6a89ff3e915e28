//! Elects a leader among any number of processes, and another one if it fails.
//!
//! ```sh
//! make run                                                   # in another terminal
//! cargo run --example leader_election -- 127.0.0.1:8081 alice
//! cargo run --example leader_election -- 127.0.0.1:8081 bob  # takes over when alice is stopped
//! ```
//!
//! The leader holds a lease: a key with a time to live, which it renews. A process that was suspended may believe that
//! it still leads after its lease has expired. Therefore every write of the leader has a condition on the version of
//! the lease, and the database refuses it if the lease is not the present one.

use futures::TryStreamExt as _;
use rangedb_client::{
    ChangeKind, Client, Condition, Conditional, Error, Operations, RetryAdvice, Version, WatchQuery,
};
use std::process::ExitCode;
use std::time::Duration;

/// Its value is the name of the leader.
pub const LEASE: &str = "election/leader";
/// What the leader writes.
const TASK: &str = "election/task";
/// The time after which another process takes over.
const TTL: Duration = Duration::from_secs(5);

/// Takes part in the election. After each task that it has executed as the leader, calls `done` with the version of its
/// lease and that of the task. Returns only after a final error.
pub async fn campaign(
    client: &Client,
    name: &str,
    ttl: Duration,
    done: impl Fn(Version, Version),
) -> Result<(), Error> {
    loop {
        match lead(client, name, ttl, &done).await {
            Ok(()) => println!("{name} no longer leads"),
            // If this process still holds the lease, it expires.
            Err(error) if error.retry_advice() != RetryAdvice::Never => {
                eprintln!("{name} tries again: {error}");
            }
            Err(error) => return Err(error),
        }
    }
}

/// Waits until there is no leader. Returns the version of the new lease.
async fn take_lease(client: &Client, name: &str, ttl: Duration) -> Result<Version, Error> {
    // Begins before the first attempt, so that it includes every later removal.
    let removals = [ChangeKind::Delete, ChangeKind::Expire, ChangeKind::DeleteRange];
    let mut removals = client.watch(WatchQuery::key(LEASE).kinds(removals)).await?;
    loop {
        let name = name.to_owned();
        match client.put_with_ttl_if(LEASE, name, ttl, Condition::Absent).await {
            Err(Error::ConditionFailed { .. }) => removals.try_next().await?,
            taken => return taken,
        };
    }
}

/// Waits for the lease, and works until it is lost.
async fn lead(
    client: &Client,
    name: &str,
    ttl: Duration,
    done: &impl Fn(Version, Version),
) -> Result<(), Error> {
    let mut lease = take_lease(client, name, ttl).await?;
    loop {
        let task = Conditional::new()
            .version_is(LEASE, lease)
            .then(Operations::new().put(TASK, name.to_owned()));
        let task = client.conditional(task).await?;
        if !task.succeeded {
            return Ok(());
        }
        done(lease, task.version);
        tokio::time::sleep(ttl / 4).await;
        lease = match client.set_ttl_if(LEASE, ttl, Condition::VersionIs(lease)).await {
            Err(Error::ConditionFailed { .. }) => return Ok(()),
            renewed => renewed?,
        };
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoint, name] = &arguments[..] else {
        eprintln!("usage: leader_election HOST:PORT NAME");
        return ExitCode::from(2);
    };
    let done = |lease, task| println!("{name} leads: wrote version {task} with lease {lease}");
    let ended = match Client::connect([endpoint]).await {
        Ok(client) => campaign(&client, name, TTL, done).await,
        Err(error) => Err(error),
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
