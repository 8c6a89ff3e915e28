//! A watch that breaks off at random, and goes on at the next gateway: after its last version, or after an older one.

use crate::gateway::Gateway;
use crate::streams::{OpenStream, check_end};
use anyhow::{Result, ensure};
use rand::Rng as _;
use rand::rngs::StdRng;
use rangedb_tests::wait;
use rangedb_tests::watch_history::WatchRecord;
use std::time::Duration;
use tokio::sync::watch::Receiver;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// How long a stream lasts that breaks off.
const SHORTEST_MS: u64 = 50;
const LONGEST_MS: u64 = 5_000;
/// A stream that does not break off by itself is replaced after this time without a response.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// After the last write, a watch has stalled if its version stays the same for this time.
const STALL_LIMIT: Duration = Duration::from_secs(60);
/// One in this many streams begins after an older version than the last.
const FROM_OLD_VERSION: usize = 4;
/// The number of responses by which it may go back.
const RESPONSES_BACK_MAX: usize = 2_000;

/// The watch.
pub struct Recorder {
    pub record: WatchRecord,
    pub gateways: Vec<Gateway>,
    pub random: StdRng,
    pub breaks_off: bool,
    /// 0: it begins with the present.
    pub first_version: u64,
}

impl Recorder {
    /// Watches until `end` has a version, and everything up to that version has arrived.
    ///
    /// # Errors
    /// A gateway says that the watch cannot go on, or it stalls before the end.
    pub async fn run(mut self, end: Receiver<u64>) -> Result<WatchRecord> {
        let (mut newest, mut after) = (self.first_version, self.first_version);
        let (mut versions, mut advanced) = (Vec::new(), (Instant::now(), 0));
        for turn in self.random.random_range(0..self.gateways.len()).. {
            let gateway = self.gateways[turn % self.gateways.len()].clone();
            let before = newest;
            let status = match OpenStream::open(&gateway, &self.record, after).await {
                Ok(mut stream) => {
                    let status = self.follow(&mut stream, &end).await;
                    if stream.record.responses.is_empty() {
                        wait::pause().await;
                    }
                    newest = newest.max(stream.complete);
                    versions.extend(stream.record.responses.iter().map(|it| it.version));
                    self.record.streams.push(stream.record);
                    status
                }
                Err(status) => {
                    wait::pause().await;
                    Some(status)
                }
            };
            status.iter().try_for_each(check_end)?;
            if is_done(&end, newest) {
                break;
            }
            let last = *end.borrow();
            if last == 0 || newest > before {
                advanced = (Instant::now(), turn);
            }
            ensure!(
                advanced.0.elapsed() < STALL_LIMIT,
                "the watch of {:?} stays at {newest}, below {last}, in {} streams; the last ended with {status:?}",
                self.record.span,
                turn - advanced.1,
            );
            versions.retain(|version| *version > 0);
            versions.drain(..versions.len().saturating_sub(RESPONSES_BACK_MAX));
            let goes_back = self.breaks_off && turn.is_multiple_of(FROM_OLD_VERSION);
            after = match versions.len() {
                count if goes_back && count > 0 => versions[self.random.random_range(0..count)],
                _ => newest,
            };
        }
        Ok(self.record)
    }

    /// Receives responses until the stream breaks off, has reached the end, or fails with the returned status.
    async fn follow(&mut self, stream: &mut OpenStream, end: &Receiver<u64>) -> Option<Status> {
        let lasts_ms = self.random.random_range(SHORTEST_MS..LONGEST_MS);
        let breaks_off_at = Instant::now() + Duration::from_millis(lasts_ms);
        while !is_done(end, stream.complete) {
            let silent_at = Instant::now() + SILENCE_MAX;
            let limit = if self.breaks_off { breaks_off_at } else { silent_at };
            match timeout_at(limit, stream.receive()).await {
                Ok(Ok(())) => {}
                Ok(Err(status)) => return Some(status),
                Err(_) => break,
            }
        }
        None
    }
}

fn is_done(end: &Receiver<u64>, complete: u64) -> bool {
    let end = *end.borrow();
    end > 0 && complete >= end
}
