//! Writers with a known history, for the workloads that copy keys: backups and links.
//!
//! Each transaction reads all keys of a prefix, changes some, and stores its own number in the key `head`. The commits
//! thus form a chain, and the head of any copy determines all its other keys, also if outcomes are unknown.

mod history;

pub use history::{HEAD, History, Moment, Position, State};

use super::answers;
use crate::cluster::Cluster;
use crate::excuses::is_beyond_retention;
use crate::{journal, pace};
use anyhow::Result;
use futures::TryStreamExt as _;
use history::CLEARED;
use rangedb_checkers::watch_history::Outcome;
use rangedb_client::{Client, Entry, Error, RangeQuery, TransactionOptions, Version};
use rangedb_sim_world::random;
use std::cell::{RefCell, RefMut};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::{Response, Status};

const CALL_LIMIT: Duration = Duration::from_secs(12);

pub struct Chain {
    prefix: &'static str,
    history: RefCell<History>,
}

impl Chain {
    pub fn new(prefix: &'static str, clusters: &[Cluster]) -> Self {
        for cluster in clusters {
            for key in ["k0", "k4", "k7"] {
                cluster.offer_split_key(format!("{prefix}{key}"));
            }
        }
        Self { prefix, history: RefCell::new(History::new()) }
    }

    pub fn history(&self) -> RefMut<'_, History> {
        self.history.borrow_mut()
    }

    pub async fn write(&self, cluster: &Cluster, client: &Client) -> Result<Outcome> {
        if random::one_in(10) {
            self.clear(cluster.name, client).await
        } else {
            self.commit(cluster.name, client).await
        }
    }

    async fn commit(&self, cluster: &'static str, client: &Client) -> Result<Outcome> {
        let read = async {
            let txn = client.begin(TransactionOptions::default()).await?;
            let entries = txn.range(RangeQuery::prefix(self.prefix)).await?;
            Ok((txn, state_of(self.prefix, &entries)))
        };
        let Some((txn, mut state)) = answer(read.await)? else { return Ok(Outcome::Refused) };
        let parent = self.history().check(&state, Position::default())?.commit;
        let (number, at) = (self.history().next_number(), |version| Moment::new(cluster, version));
        for key in (0..random::number(1..=3)).map(|_| random_key()).chain([HEAD.to_owned()]) {
            if key != HEAD && random::one_in(4) {
                txn.delete(self.key(&key));
                state.remove(&key);
            } else {
                txn.put(self.key(&key), number.to_string());
                state.insert(key, number.to_string());
            }
        }
        self.history().begin_commit(parent, state, at(txn.id().0));
        let outcome = outcome(txn.commit().await)?;
        journal::record(
            self.prefix,
            format_args!("{cluster}: commit {number} after {parent}: {outcome:?}"),
        );
        match outcome {
            Outcome::Committed(version) => self.history().end_commit(number, Some(at(version)))?,
            Outcome::Refused => self.history().end_commit(number, None)?,
            Outcome::Unknown => {}
        }
        Ok(outcome)
    }

    async fn clear(&self, cluster: &'static str, client: &Client) -> Result<Outcome> {
        let number = self.history().begin_clear();
        let (start, end) = (self.key(CLEARED.start), self.key(CLEARED.end));
        let outcome = outcome(client.delete_range(start, end).await)?;
        journal::record(self.prefix, format_args!("{cluster}: clear: {outcome:?}"));
        match outcome {
            Outcome::Committed(version) => {
                self.history().end_clear(number, Some(Moment::new(cluster, version)))
            }
            Outcome::Refused => self.history().end_clear(number, None),
            Outcome::Unknown => {}
        }
        Ok(outcome)
    }

    pub fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}

pub fn random_key() -> String {
    format!("k{}", random::below(10))
}

/// A client of all gateways, or of one with a short time-out.
pub fn random_client(cluster: &Cluster) -> Client {
    if random::one_in(2) {
        return cluster.client();
    }
    let client = cluster.client_of(random::below(cluster.endpoints().len()));
    client.with_timeout(pace::timeout(500..=3000))
}

/// Waits between two operations, so that they come in bursts.
pub async fn think() {
    sleep(if random::one_in(2) { random::millis(0..=10) } else { pace::pause(1000..=6000) }).await;
}

/// True for the refusal of a standby, and for a call that has outlasted the retention.
fn is_refusal(error: &Error) -> bool {
    error.is_read_only() || is_beyond_retention(error)
}

/// `None` after a justified failure. An answer counts as checked.
pub fn answer<T>(read: Result<T, Error>) -> Result<Option<T>> {
    journal::checked(read.is_ok().into());
    if read.as_ref().is_err_and(is_refusal) { Ok(None) } else { answers::answer(read) }
}

pub fn outcome(written: Result<Version, Error>) -> Result<Outcome> {
    journal::checked(written.is_ok().into());
    if written.as_ref().is_err_and(Error::is_read_only) {
        journal::reached("links: a standby refuses a write");
    }
    if written.as_ref().is_err_and(is_refusal) {
        Ok(Outcome::Refused)
    } else {
        answers::outcome(written)
    }
}

pub async fn scan(client: &Client, query: RangeQuery) -> Result<Vec<Entry>, Error> {
    client.range(query).await?.try_collect().await
}

pub fn state_of(prefix: &str, entries: &[Entry]) -> State {
    let text = |bytes: &[u8]| bytes.escape_ascii().to_string();
    entries.iter().map(|entry| (text(&entry.key[prefix.len()..]), text(&entry.value))).collect()
}

/// Awaits a call of a generated client, which has no time limit of its own.
pub async fn call<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T> {
    Ok(timeout(CALL_LIMIT, call).await??.into_inner())
}
