//! Elects a leader among any number of processes, and another one if it fails.
//!
//! ```sh
//! make run                                                   # in another terminal
//! cargo run --example leader_election -- 127.0.0.1:8081 alice
//! cargo run --example leader_election -- 127.0.0.1:8081 bob  # takes over when alice is stopped
//! ```
//!
//! Suspend the leader with Ctrl-Z, and continue it with `fg` after the other one has taken over: the database refuses
//! the result of the task that it had begun.

use rangedb_client::{Client, Leadership, LockError, LockOptions, RetryAdvice};
use std::process::ExitCode;
use std::time::Duration;

/// The time after which another process takes over.
const TTL: Duration = Duration::from_secs(3);
/// Default duration of a task.
const TASK_MS: u64 = 1_000;

/// Takes part in the election. Returns only after a final error.
async fn campaign(endpoints: &str, name: &str, task_time: Duration) -> Result<(), LockError> {
    let election = Client::connect(endpoints.split(',')).await?.elect("election/leader");
    loop {
        let options = LockOptions::new().ttl(TTL);
        let leadership = election.campaign_with(name.to_owned(), options).await?;
        loop {
            match execute_task(&leadership, name, task_time).await {
                Ok(()) => println!("{name} has finished a task"),
                Err(LockError::Lost { .. }) => break,
                Err(error) if error.retry_advice() == RetryAdvice::Never => return Err(error),
                Err(error) => eprintln!("{name} tries again: {error}"),
            }
        }
        println!("{name} no longer leads");
    }
}

/// Stores a result, unless another process leads by then.
async fn execute_task(
    leadership: &Leadership,
    name: &str,
    time: Duration,
) -> Result<(), LockError> {
    let token = leadership.token();
    let task = leadership.transact(|txn| async move {
        println!("{name} begins a task with token {token}");
        tokio::time::sleep(time).await;
        txn.put(format!("election/results/{name}"), token.to_string());
        Ok(())
    });
    task.await
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let task_ms = arguments.get(2).map_or(Some(TASK_MS), |text| text.parse().ok());
    let ([endpoints, name] | [endpoints, name, _], Some(task_ms)) = (&arguments[..], task_ms)
    else {
        eprintln!("usage: leader_election HOST:PORT[,HOST:PORT…] NAME [MILLISECONDS]");
        return ExitCode::from(2);
    };
    match campaign(endpoints, name, Duration::from_millis(task_ms)).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
