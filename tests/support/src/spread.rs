//! Transactions that use a different gateway for each call: Begin at one, a read at the next, Commit at a third, a
//! repeated Commit at a fourth.
//!
//! There is one client per gateway, and a common interface to both kinds of transactions of the SDK. Invariant: a
//! repeated Commit returns the same result as the first one.

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_client::{
    Client, Error, Options, PessimisticTransaction, RetryAdvice, SavedTransaction, Transaction,
    TransactionOptions, Version,
};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Pause between attempts to return to the preferred gateway after a failover.
const RETURN_EVERY: Duration = Duration::from_secs(1);
/// One in this many Commits is repeated.
const REPEATED: usize = 4;

/// One client for each gateway; each fails over to the others while its gateway is down.
pub struct Gateways {
    endpoints: Vec<String>,
    options: Options,
    clients: Mutex<Vec<(Client, Instant)>>,
}

impl Gateways {
    pub async fn connect(endpoints: Vec<String>, options: Options) -> Result<Arc<Self>> {
        let mut clients = Vec::new();
        for number in 0..endpoints.len() {
            clients.push((connect(&endpoints, number, options).await?, Instant::now()));
        }
        Ok(Arc::new(Self { endpoints, options, clients: Mutex::new(clients) }))
    }

    /// The client that prefers the gateway `number`, modulo their count.
    pub async fn client(&self, number: usize) -> Client {
        let number = number % self.endpoints.len();
        let client = {
            let mut clients = self.clients.lock();
            let (client, since) = &mut clients[number];
            if client.endpoint() == self.endpoints[number] || since.elapsed() < RETURN_EVERY {
                return client.clone();
            }
            *since = Instant::now();
            client.clone()
        };
        // After a failover a client keeps its new gateway, so it is replaced.
        match connect(&self.endpoints, number, self.options).await {
            Ok(back) => {
                self.clients.lock()[number].0 = back.clone();
                back
            }
            Err(_) => client,
        }
    }
}

async fn connect(endpoints: &[String], first: usize, options: Options) -> Result<Client, Error> {
    let mut endpoints = endpoints.to_vec();
    endpoints.rotate_left(first);
    Client::connect_with(endpoints, Options { prefer_first: true, ..options }).await
}

enum Handle {
    Optimistic(Transaction),
    Pessimistic(PessimisticTransaction),
}

impl Handle {
    fn save(&self) -> SavedTransaction {
        match self {
            Self::Optimistic(txn) => txn.save(),
            Self::Pessimistic(txn) => txn.save(),
        }
    }

    fn resume(client: &Client, saved: SavedTransaction) -> Self {
        if saved.locks.is_some() {
            Self::Pessimistic(client.resume_pessimistic(saved))
        } else {
            Self::Optimistic(client.resume(saved))
        }
    }

    async fn commit(self) -> Result<Version, Error> {
        match self {
            Self::Optimistic(txn) => txn.commit().await,
            Self::Pessimistic(txn) => txn.commit().await,
        }
    }
}

/// The outcome of a Commit.
#[derive(Clone, Debug)]
pub enum CommitOutcome {
    Committed(Version),
    /// Nothing was applied, and nothing will be.
    Refused(Error),
    Unknown,
}

/// A transaction that uses another gateway for each call.
pub struct SpreadTransaction {
    gateways: Arc<Gateways>,
    /// The gateway of the last call.
    at: usize,
    handle: Handle,
}

impl SpreadTransaction {
    /// Begins at the gateway `at`.
    pub async fn begin(
        gateways: &Arc<Gateways>,
        at: usize,
        pessimistic: bool,
        options: TransactionOptions,
    ) -> Result<Self, Error> {
        let client = gateways.client(at).await;
        let handle = if pessimistic {
            Handle::Pessimistic(client.begin_pessimistic(options).await?)
        } else {
            Handle::Optimistic(client.begin(options).await?)
        };
        Ok(Self { gateways: Arc::clone(gateways), at, handle })
    }

    async fn switch_gateway(&mut self) -> SavedTransaction {
        self.at += 1;
        let client = self.gateways.client(self.at).await;
        let saved = self.handle.save();
        self.handle = Handle::resume(&client, saved.clone());
        saved
    }

    /// Reads a key; if `locked`, a pessimistic transaction locks it.
    pub async fn get(&mut self, key: String, locked: bool) -> Result<Option<Bytes>, Error> {
        self.switch_gateway().await;
        match &self.handle {
            Handle::Optimistic(txn) => txn.get(key).await,
            Handle::Pessimistic(txn) if locked => txn.get_for_update(key).await,
            Handle::Pessimistic(txn) => txn.get(key).await,
        }
    }

    /// Writes a key; only a pessimistic transaction makes a call for it.
    pub async fn put(&mut self, key: String, value: String) -> Result<(), Error> {
        if let Handle::Optimistic(txn) = &self.handle {
            txn.put(key, value);
            return Ok(());
        }
        self.switch_gateway().await;
        match &self.handle {
            Handle::Pessimistic(txn) => txn.put(key, value).await,
            Handle::Optimistic(_) => unreachable!("handled above"),
        }
    }

    /// Commits. An unknown outcome is resolved by repeating the Commit at the next gateway; some successful Commits
    /// are repeated there, too.
    ///
    /// Fails on an error that the interface does not document, and on two different results of one Commit.
    pub async fn commit(mut self) -> Result<CommitOutcome> {
        let saved = self.switch_gateway().await;
        let client = self.gateways.client(self.at).await;
        let committed = Handle::resume(&client, saved.clone()).commit().await;
        let outcome = match committed {
            Ok(version) => CommitOutcome::Committed(version),
            Err(error) => match error.retry_advice() {
                RetryAdvice::OutcomeUnknown => CommitOutcome::Unknown,
                RetryAdvice::Safe => CommitOutcome::Refused(error),
                RetryAdvice::Never if is_too_old(&error) => CommitOutcome::Refused(error),
                RetryAdvice::Never => bail!("a commit failed permanently: {error}"),
            },
        };
        match outcome {
            CommitOutcome::Committed(version) if self.at.is_multiple_of(REPEATED) => {
                let again = self.repeat(saved).await;
                let same = again.is_none_or(|again| again == Some(version));
                ensure!(same, "a commit at {version}, when repeated, returned {again:?}");
                Ok(outcome)
            }
            CommitOutcome::Unknown => Ok(match self.repeat(saved).await {
                Some(Some(version)) => CommitOutcome::Committed(version),
                Some(None) => CommitOutcome::Refused(Error::Conflict {
                    message: "it was rolled back".to_owned(),
                }),
                None => CommitOutcome::Unknown,
            }),
            CommitOutcome::Refused(_) => {
                // A pessimistic transaction may still hold locks.
                self.roll_back().await;
                Ok(outcome)
            }
            CommitOutcome::Committed(_) => Ok(outcome),
        }
    }

    /// Repeats the Commit at the next gateway: returns its version, or `Some(None)` if it was rolled back, or
    /// `None` if the outcome is still unknown.
    async fn repeat(&mut self, saved: SavedTransaction) -> Option<Option<Version>> {
        let (id, key) = (saved.id, primary_key(&saved));
        self.at += 1;
        let client = self.gateways.client(self.at).await;
        match Handle::resume(&client, saved).commit().await {
            Ok(version) => Some(Some(version)),
            // An attempt of the first Commit may still run, and concurrent Commits may reject each other. The
            // status is final.
            Err(_) => client.transaction_status(id, key?).await.ok(),
        }
    }

    /// Rolls back. Errors are ignored: abandoned intents expire.
    pub async fn roll_back(&mut self) {
        let _ignored = match &self.handle {
            // It holds no locks.
            Handle::Optimistic(_) => Ok(()),
            Handle::Pessimistic(txn) => txn.rollback().await,
        };
    }
}

/// The primary key of the transaction, whose record decides the outcome.
fn primary_key(saved: &SavedTransaction) -> Option<Bytes> {
    match &saved.locks {
        Some(held) => held.primary_key.clone(),
        None => saved.writes.iter().map(|(key, _)| key).chain(&saved.checks).min().cloned(),
    }
}

/// True if the transaction ran longer than old versions are kept.
pub fn is_too_old(error: &Error) -> bool {
    matches!(error, Error::VersionTooOld { .. })
}
