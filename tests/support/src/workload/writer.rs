//! One writer: writes one key after the other, and resolves each outcome before the next write.

use super::Shared;
use super::history::{Keys, Outcome};
use anyhow::{Result, bail};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rangedb_client::{Client, Error, Pipeline, RetryAdvice, Version, WriteId};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Limit for resolving the outcome of a write.
const RESOLVE_LIMIT: Duration = Duration::from_secs(60);
/// The pause after a refused write.
const PAUSE: Duration = Duration::from_millis(20);

enum Interface {
    Unary(Client),
    Stream(Pipeline),
}

pub async fn run(
    shared: Arc<Shared>,
    client: Client,
    number: usize,
    mut random: StdRng,
) -> Result<()> {
    let profile = &shared.profile;
    let interface = if profile.pipeline {
        Interface::Stream(client.pipeline())
    } else {
        Interface::Unary(client.clone())
    };
    while !shared.stop.is_cancelled() {
        let index =
            number * profile.keys_per_writer + random.random_range(0..profile.keys_per_writer);
        let deletes = random.random_range(0..1000) < profile.deletes_per_mille;
        let begun = Instant::now();
        let step = shared.keys.begin(index, deletes);
        let key = Keys::name(index);
        let result = match (&interface, deletes) {
            (Interface::Unary(client), true) => client.delete(key.clone()).await,
            (Interface::Stream(pipeline), true) => pipeline.delete(key.clone()).await,
            (Interface::Unary(client), false) => {
                client.put(key.clone(), Keys::value(index, step, profile.value_bytes)).await
            }
            (Interface::Stream(pipeline), false) => {
                pipeline.put(key.clone(), Keys::value(index, step, profile.value_bytes)).await
            }
        };
        let outcome = match result {
            Ok(version) => {
                shared.acknowledged.add(number, begun);
                done(version)
            }
            Err(Error::OutcomeUnknown { id }) => resolve_outcome(&client, &key, id).await?,
            Err(error) if error.retry_advice() == RetryAdvice::Safe => {
                pause_after_refusal(&shared).await;
                Outcome::NotApplied
            }
            Err(error) => bail!("a write of {key} was refused: {error}"),
        };
        shared.keys.set_outcome(index, step, outcome);
    }
    Ok(())
}

fn done(version: Version) -> Outcome {
    Outcome::Applied { version, at: Instant::now() }
}

async fn pause_after_refusal(shared: &Shared) {
    // Without a pause, the writer would use the whole processor while writes are refused at once.
    let _ = tokio::time::timeout(PAUSE, shared.stop.cancelled()).await;
}

/// Asks for the outcome of a write until there is an answer.
async fn resolve_outcome(client: &Client, key: &str, id: WriteId) -> Result<Outcome> {
    let end = Instant::now() + RESOLVE_LIMIT;
    loop {
        match client.commit_status(key.to_owned(), id).await {
            Ok(Some(version)) => return Ok(done(version)),
            Ok(None) => return Ok(Outcome::NotApplied),
            Err(error) if Instant::now() > end => {
                bail!("the outcome of a write of {key} could not be resolved: {error}")
            }
            Err(_) => crate::wait::pause().await,
        }
    }
}
