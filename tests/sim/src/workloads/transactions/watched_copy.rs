//! A copy of the keys of [`super::deleted_spans`], to which a watch applies its changes. Each state of the copy counts as a
//! read at its version, so the checker of reads finds a change that is lost, repeated or misplaced.

use super::deleted_spans::{KEYS, SpanHistory, fail, name, parse_entry, present};
use crate::context::RunContext;
use crate::journal;
use crate::workloads::watches::stream::{self, StreamError};
use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use rangedb_checkers::deleted_spans::Values;
use rangedb_client::Client;
use rangedb_client::proto::{Change, ChangeKind, WatchRequest};
use rangedb_sim_world::random;
use std::convert::Infallible;
use tokio::time::{sleep, timeout};

pub struct WatchedCopy<'a> {
    history: &'a SpanHistory,
    /// The last complete version, and the values at it. `None` if a scan must fill the copy.
    state: Option<(u64, Values)>,
}

impl<'a> WatchedCopy<'a> {
    pub const fn new(history: &'a SpanHistory) -> Self {
        Self { history, state: None }
    }

    /// Follows with one stream after another. Those after a pause begin in the history, and the others are mostly live.
    pub async fn keep_following(&mut self, context: &RunContext) -> Infallible {
        loop {
            let client = context.cluster().client();
            let following = timeout(random::millis(500..=8000), self.follow(&client, u64::MAX));
            if let Ok(Err(error)) = following.await {
                tracing::debug!("the watch of deleted spans begins again: {error:#}");
            }
            sleep(random::millis(10..=3000)).await;
        }
    }

    /// Follows up to the present, and compares the copy with a scan.
    pub async fn compare_with_scan(&mut self, client: &Client) -> Result<()> {
        let version = present(client).await?;
        let scanned = self.history.read(client, 0..KEYS, version).await?;
        self.follow(client, version).await?;
        let (reached, values) = self.state.as_ref().context("the copy is empty")?;
        ensure!(*reached == version, "the copy is at {reached} instead of {version}");
        if *values != scanned {
            fail(format_args!("at {version}, the copy has {values:?} and a scan {scanned:?}"));
        }
        Ok(())
    }

    /// Applies the changes of one stream. If that fails or is cancelled, the copy stays at a complete version.
    async fn follow(&mut self, client: &Client, until: u64) -> Result<()> {
        if self.state.is_none() {
            let version = present(client).await?.min(until);
            self.state = Some((version, self.history.read(client, 0..KEYS, version).await?));
        }
        let (mut complete, mut values) = self.state.clone().context("the copy is empty")?;
        let (start, end) = (name(0).into(), name(KEYS).into());
        let request = WatchRequest { start, end, after_version: complete, ..Default::default() };
        let open = if random::one_in(3) { stream::of_client } else { stream::of_gateway };
        let (mut responses, mut applied) = (open(client.clone(), request), complete);
        while complete < until {
            let response = match responses.next().await.context("the watch has ended")? {
                Ok(response) => response,
                Err(StreamError::Temporary) => bail!("the watch is interrupted"),
                Err(StreamError::TooOld { oldest }) => {
                    self.state = None;
                    bail!("the versions below {oldest} are gone");
                }
                Err(StreamError::Final(error)) => fail(format_args!("the watch ends: {error:#}")),
            };
            for change in response.changes.iter().take_while(|it| it.version <= until) {
                if change.version <= complete || change.version < applied {
                    fail(format_args!("{change:?} follows version {}", applied.max(complete)));
                }
                if change.version > applied {
                    self.history.record_read(0..KEYS, change.version - 1, &values);
                    applied = change.version;
                }
                apply(change, &mut values);
            }
            if response.version > complete {
                complete = response.version.min(until);
                self.history.record_read(0..KEYS, complete, &values);
                self.state = Some((complete, values.clone()));
            }
        }
        Ok(())
    }
}

fn apply(change: &Change, values: &mut Values) {
    match (change.kind(), parse_entry(&change.key, &change.value)) {
        (ChangeKind::DeleteRange, _) => {
            journal::reached("transactions: a watch got a deleted span");
            values.retain(|key, _| {
                !(&change.key[..]..&change.end[..]).contains(&name(*key).as_bytes())
            });
        }
        (ChangeKind::Put, Ok((key, value))) => {
            values.insert(key, value);
        }
        _ => fail(format_args!("no transaction has made {change:?}")),
    }
}
