//! A watch as a series of streams.

use super::recorder::Recorder;
use super::stream::{self, StreamError};
use crate::context::RunContext;
use crate::journal;
use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use rangedb_client::{TransactionOptions, Version};
use rangedb_sim_world::{now, random};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often a silent stream checks whether it should end.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Where the next stream of a watch begins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Resume {
    /// The Rust client keeps one stream going.
    ByClient,
    /// Where the last one has ended, sometimes after a long absence.
    AtPosition,
    /// Also at any earlier version, or at the present.
    Anywhere,
    AtFirstVersion,
}

pub struct Watcher<'a> {
    pub context: &'a RunContext,
    pub recorder: &'a Recorder,
    pub number: usize,
    pub resume: Resume,
}

impl Watcher<'_> {
    /// Watches the changes after `first`, up to the last write.
    pub async fn run(self, first: u64) -> Result<()> {
        let (mut position, mut positions) = (first, vec![first]);
        while !self.is_done(position)? {
            match self.follow(&mut position).await {
                Ok(()) => {}
                Err(StreamError::Temporary) => journal::reached("watches: a stream broke"),
                Err(StreamError::TooOld { oldest }) => {
                    self.check_refusal(position, oldest).await?;
                    // Catching up from the oldest version races with the garbage collection.
                    position = if random::one_in(3) { 0 } else { oldest };
                }
                Err(StreamError::Final(error)) => bail!("watch {} ends: {error:#}", self.number),
            }
            positions.push(position);
            sleep(random::millis(0..=200)).await;
            if self.context.workloads_end.run_until_cancelled(sleep(self.absence())).await.is_none()
            {
                continue;
            }
            position = match (self.resume, random::below(6)) {
                (Resume::AtFirstVersion, _) => first,
                (Resume::Anywhere, 0) => 0,
                (Resume::Anywhere, 1..=3) => *random::pick(&positions),
                _ => position,
            };
        }
        Ok(())
    }

    fn absence(&self) -> Duration {
        match self.resume {
            Resume::ByClient => Duration::ZERO,
            Resume::AtPosition if random::one_in(8) => {
                random::millis(0..=3 * self.context.plan.retention.as_millis() as u64)
                    .min(crate::context::HEALING_LIMIT / 4)
            }
            _ => random::millis(0..=1500),
        }
    }

    /// Records one stream. Zero as the position is the present.
    async fn follow(&self, position: &mut u64) -> Result<(), StreamError> {
        let (cluster, request) =
            (self.context.cluster(), self.recorder.add_stream(self.number, *position));
        let mut responses = if self.resume == Resume::ByClient || random::one_in(3) {
            stream::of_client(cluster.client(), request)
        } else {
            stream::of_gateway(cluster.client(), request)
        };
        let ends_at = match self.resume {
            Resume::ByClient => Duration::MAX,
            Resume::AtPosition | Resume::Anywhere if self.context.is_working() => {
                now() + random::millis(0..=4000)
            }
            // Long enough for a response without changes.
            _ => now() + random::millis(6000..=12_000),
        };
        while now() < ends_at && !self.is_done(*position).map_err(StreamError::Final)? {
            let Ok(response) = timeout(POLL_INTERVAL, responses.next()).await else { continue };
            let response = response.context("no status").map_err(StreamError::Final)??;
            *position = response.version.max(*position);
            self.recorder.add_response(self.number, response);
        }
        Ok(())
    }

    fn is_done(&self, position: u64) -> Result<bool> {
        ensure!(!self.context.is_overdue(), "watch {} has only reached {position}", self.number);
        Ok(self.recorder.last_version.get().is_some_and(|last| position >= last))
    }

    /// A watch is refused only below the oldest version, and only versions older than the retention are gone.
    async fn check_refusal(&self, position: u64, oldest: u64) -> Result<()> {
        journal::reached("watches: a version was too old");
        ensure!(
            position < oldest,
            "watch {} is refused at {position}, though {oldest} is kept",
            self.number
        );
        if let Ok(present) =
            self.context.cluster().client().begin(TransactionOptions::default()).await
        {
            let age = present.id().since(Version(oldest));
            ensure!(
                age >= self.context.plan.retention,
                "the oldest version {oldest} is only {age:?} old"
            );
            journal::checked(1);
        }
        Ok(())
    }
}
