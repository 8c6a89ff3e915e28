//! The open transactions of a shell, and the current one among them.
//!
//! Invariant: after a commit with an unknown outcome, also an interrupted one, the transaction stays open and
//! unchanged, so that the commit can be repeated.

use crate::data::txn::{BeginArguments, OpenTransaction, may_repeat_commit};
use crate::support::exit::{Exit, Failure};
use crate::support::options::Options;
use crate::support::output;
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::{Client, Error, Version};
use rangedb_types::limits::{BATCH_BYTES_MAX, BATCH_WRITES_MAX};
use rangedb_types::text::excerpt;
use serde::Serialize;
use std::time::Duration;
use tokio::time::Instant;

/// The name of a transaction that was begun without one.
const DEFAULT_NAME: &str = "default";
const NAME_CHARS_MAX: usize = 32;
const OPEN_MAX: usize = 16;
/// The most that gateways permit, because people type slowly.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);
/// A check of the size reads all writes, so it is made only after each such part of a limit.
const SIZE_CHECKS: usize = 8;

struct Named {
    name: String,
    client: Client,
    transaction: OpenTransaction,
    ends: Instant,
    /// A commit may have taken effect.
    is_in_doubt: bool,
    /// The writes and their bytes since the size was last checked.
    unchecked: (usize, usize),
}

#[derive(Default)]
pub struct Transactions {
    /// In the order of their last use.
    open: Vec<Named>,
    /// True if the last of `open` is the current one.
    has_current: bool,
}

#[derive(Serialize)]
struct ListJson {
    transactions: Vec<TransactionJson>,
}

#[derive(Serialize)]
struct TransactionJson {
    name: String,
    id: String,
    current: bool,
    writes: usize,
    expires_in_ms: u64,
}

impl Transactions {
    pub const fn has_current(&self) -> bool {
        self.has_current
    }

    pub fn names(&self) -> Vec<String> {
        self.open.iter().map_to_vec(|named| named.name.clone())
    }

    pub fn prompt(&self) -> String {
        let current = self.open.last().filter(|_| self.has_current).map(|named| {
            if named.name == DEFAULT_NAME {
                "txn".to_owned()
            } else {
                format!("txn {}", named.name)
            }
        });
        match (current, self.open.len()) {
            (None, 0) => "rangedb> ".to_owned(),
            (None, open) => format!("rangedb (no txn, {open} open)> "),
            (Some(current), 1) => format!("rangedb ({current})> "),
            (Some(current), open) => format!("rangedb ({current}, {open} open)> "),
        }
    }

    /// The current transaction, for a step.
    pub fn current(&self) -> Result<&OpenTransaction, Failure> {
        let named = &self.open[self.position(None)?];
        if named.is_in_doubt {
            return Err(in_doubt(&named.name));
        }
        Ok(&named.transaction)
    }

    /// Counts a write of the current transaction, which the client holds in memory until the commit.
    /// Fails soon after the transaction has become too large for a commit.
    pub fn count_write(&mut self, bytes: usize) -> Result<(), Failure> {
        let at = self.position(None)?;
        let Named { transaction, unchecked, .. } = &mut self.open[at];
        *unchecked = (unchecked.0 + 1, unchecked.1 + bytes);
        if unchecked.0 < BATCH_WRITES_MAX / SIZE_CHECKS
            && unchecked.1 < BATCH_BYTES_MAX / SIZE_CHECKS
        {
            return Ok(());
        }
        let writes = transaction.save().writes;
        let sizes =
            writes.iter().map(|(key, value)| key.len() + value.as_deref().map_or(0, <[u8]>::len));
        if writes.len() > BATCH_WRITES_MAX || sizes.sum::<usize>() > BATCH_BYTES_MAX {
            return Err(Failure::usage(format!(
                "a transaction writes at most {BATCH_WRITES_MAX} keys and {} MiB; roll this one back and divide it",
                BATCH_BYTES_MAX >> 20
            )));
        }
        *unchecked = (0, 0);
        Ok(())
    }

    fn find(&self, name: &str) -> Option<usize> {
        self.open.iter().position(|named| named.name.eq_ignore_ascii_case(name))
    }

    fn position(&self, name: Option<&str>) -> Result<usize, Failure> {
        let found = match name {
            Some(name) => self.find(name),
            None => self.has_current.then(|| self.open.len() - 1),
        };
        found.ok_or_else(|| {
            let open = self.names().join(", ");
            Failure::usage(match name.map(|name| excerpt(name.as_bytes())) {
                _ if open.is_empty() => "no transaction is open; BEGIN starts one".to_owned(),
                Some(name) => format!("no transaction has the name `{name}`; open: {open}"),
                None => format!("no transaction is the current one; name one of: {open}"),
            })
        })
    }

    pub async fn begin(
        &mut self,
        client: Client,
        name: Option<String>,
        arguments: BeginArguments,
        timeout: Option<Duration>,
    ) -> Result<(), Failure> {
        let name = name.unwrap_or_else(|| DEFAULT_NAME.to_owned());
        let is_plain = |character: char| character.is_alphanumeric() || "_-.:/".contains(character);
        if !(1..=NAME_CHARS_MAX).contains(&name.chars().count()) || !name.chars().all(is_plain) {
            return Err(Failure::usage(format!(
                "the name of a transaction has 1 to {NAME_CHARS_MAX} letters, digits or characters of _-.:/"
            )));
        }
        if self.find(&name).is_some() {
            return Err(Failure::usage(format!(
                "transaction `{name}` is open already; COMMIT or ROLLBACK ends it, and BEGIN NAME starts another one"
            )));
        }
        if self.open.len() >= OPEN_MAX {
            return Err(Failure::usage(format!("at most {OPEN_MAX} transactions can be open")));
        }
        let timeout = timeout.unwrap_or(DEFAULT_TIMEOUT);
        let transaction = OpenTransaction::begin(&client, arguments, timeout).await?;
        let ends = Instant::now() + timeout;
        self.open.push(Named {
            name,
            client,
            transaction,
            ends,
            is_in_doubt: false,
            unchecked: (0, 0),
        });
        self.has_current = true;
        Ok(())
    }

    /// `None` leaves the current transaction open.
    pub fn select(&mut self, name: Option<&str>) -> Result<(), Failure> {
        if name.is_some() {
            let at = self.position(name)?;
            self.open[at..].rotate_left(1);
        }
        self.has_current = name.is_some();
        Ok(())
    }

    /// If it is the current one, the one that was used before it takes its place.
    fn remove(&mut self, at: usize) -> Named {
        let named = self.open.remove(at);
        self.has_current &= !self.open.is_empty();
        named
    }

    pub async fn commit(&mut self, name: Option<&str>) -> Result<Version, Failure> {
        let at = self.position(name)?;
        let named = &mut self.open[at];
        // A commit consumes its transaction, and Ctrl-C may drop this future.
        let copy = OpenTransaction::resume(&named.client, named.transaction.save());
        let transaction = std::mem::replace(&mut named.transaction, copy);
        let was_in_doubt = std::mem::replace(&mut named.is_in_doubt, true);
        let error = match transaction.commit().await {
            Ok(version) => {
                self.remove(at);
                return Ok(version);
            }
            Err(error) => error,
        };
        // An invalid write can be corrected.
        let stays_open = may_repeat_commit(&error) || matches!(error, Error::Invalid { .. });
        let Failure { exit, message } = error.into();
        let name = named.name.clone();
        if exit == Exit::OutcomeUnknown || (was_in_doubt && stays_open) {
            return Err(in_doubt(&name));
        }
        if stays_open {
            named.is_in_doubt = false;
            return Err(Failure::new(
                exit,
                format!("{message}; transaction `{name}` is still open"),
            ));
        }
        self.remove(at);
        Err(Failure::new(exit, format!("{message}; transaction `{name}` has ended")))
    }

    pub async fn rollback(&mut self, name: Option<&str>) -> Result<(), Failure> {
        let at = self.position(name)?;
        let Named { name, transaction, is_in_doubt, .. } = self.remove(at);
        let rolled_back = transaction.rollback().await;
        if is_in_doubt {
            let message =
                format!("transaction `{name}` is closed, but its commit may have taken effect");
            return Err(Failure::new(Exit::OutcomeUnknown, message));
        }
        Ok(rolled_back?)
    }

    /// Rolls back all transactions. Fails if there were any, and names them.
    pub async fn close(&mut self) -> Result<(), Failure> {
        let (mut exit, mut messages) = (Exit::NotMet, Vec::new());
        for name in self.names() {
            match self.rollback(Some(&name)).await {
                Err(failure) if failure.exit == Exit::OutcomeUnknown => {
                    exit = failure.exit;
                    messages.push(failure.message);
                }
                // If the rollback has failed, the locks expire.
                _ => messages
                    .push(format!("transaction `{name}` was still open, and is rolled back")),
            }
        }
        if messages.is_empty() { Ok(()) } else { Err(Failure::new(exit, messages.join("; "))) }
    }

    pub fn print(&self, options: &Options) -> Result<(), Failure> {
        let transactions = self.open.iter().enumerate().map_to_vec(|(at, named)| {
            let saved = named.transaction.save();
            let left = named.ends.saturating_duration_since(Instant::now());
            TransactionJson {
                name: named.name.clone(),
                id: saved.id.0.to_string(),
                current: self.has_current && at + 1 == self.open.len(),
                writes: saved.writes.len(),
                expires_in_ms: output::milliseconds(left),
            }
        });
        output::print(options.output, &ListJson { transactions }, |json| {
            let rows = json.transactions.iter().map_to_vec(|it| {
                let (current, left) =
                    (if it.current { "yes" } else { "" }, it.expires_in_ms / 1000);
                let (name, id) = (it.name.clone(), it.id.clone());
                vec![name, current.to_owned(), it.writes.to_string(), format!("{left} s"), id]
            });
            output::table(&["name", "current", "writes", "expires in", "id"], rows)
        })
    }
}

fn in_doubt(name: &str) -> Failure {
    let message = format!(
        "the outcome of transaction `{name}` is unknown; repeat COMMIT to determine it, which does not commit twice"
    );
    Failure::new(Exit::OutcomeUnknown, message)
}
