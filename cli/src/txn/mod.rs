//! `txn`: a transaction that spans several invocations of this program.
//!
//! Owns: the arguments and output of its commands. Must not know: how transactions are stored between invocations
//! ([`store`]).

mod shell;
mod store;

use crate::connect::client;
use crate::data::{Encoding, Span, print_version, write_entry};
use crate::exit::{Effect, Exit, Failure};
use crate::options::{Options, ttl};
use crate::output::{self, EntryJson, Output, OutputFormat};
use bytes::Bytes;
use rangedb_client::proto::ClusterStatusRequest;
use rangedb_client::{
    Client, Entry, Error, Isolation, PessimisticTransaction, RangeQuery, RetryAdvice,
    SavedTransaction, Transaction, TransactionOptions, Version,
};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::time::Duration;
use store::Store;
use tonic::Code;

#[derive(Debug, clap::Args)]
pub struct TxnArguments {
    #[command(subcommand)]
    command: TxnCommand,
}

#[derive(Debug, clap::Subcommand)]
enum TxnCommand {
    /// Begin a transaction and print its id; --timeout limits its duration [default: 60s]
    Begin {
        /// Isolation level; weaker levels are faster but permit anomalies (see docs/consistency.md)
        #[arg(long, value_enum, default_value_t)]
        isolation: IsolationLevel,
        /// Lock keys when they are accessed, and wait for locks of other transactions; locks expire four seconds after
        /// the last command
        #[arg(long)]
        pessimistic: bool,
    },
    /// Write a key at commit
    Put {
        #[arg(value_name = "KEY", allow_negative_numbers = true)]
        key: OsString,
        #[arg(value_name = "VALUE", allow_negative_numbers = true)]
        value: OsString,
        /// Let the key expire this long after the commit, for example 30s
        #[arg(long, value_name = "TIME", value_parser = ttl)]
        ttl: Option<Duration>,
        #[command(flatten)]
        args: TransactionArgs,
    },
    /// Read a key in the transaction
    Get {
        #[arg(value_name = "KEY", allow_negative_numbers = true)]
        key: OsString,
        #[command(flatten)]
        args: TransactionArgs,
    },
    /// Delete a key at commit
    Delete {
        #[arg(value_name = "KEY", allow_negative_numbers = true)]
        key: OsString,
        #[command(flatten)]
        args: TransactionArgs,
    },
    /// Read the keys of a range in the transaction
    Range {
        #[command(flatten)]
        span: Span,
        /// Maximum number of entries
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        limit: Option<u32>,
        /// Read in descending order
        #[arg(long)]
        reverse: bool,
        #[command(flatten)]
        args: TransactionArgs,
    },
    /// Commit the transaction
    Commit {
        #[command(flatten)]
        args: TransactionArgs,
    },
    /// Roll the transaction back
    Rollback {
        #[command(flatten)]
        args: TransactionArgs,
    },
}

/// The transaction to use, and the encoding of the arguments.
#[derive(Clone, Copy, Debug, clap::Args)]
struct TransactionArgs {
    /// Transaction id [default: the last one begun in this shell on this cluster]
    #[arg(long, value_name = "ID")]
    id: Option<u64>,
    #[command(flatten)]
    encoding: Encoding,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum IsolationLevel {
    /// Every read returns the latest committed data; reads are not checked at commit
    #[value(name = "read_committed")]
    ReadCommitted,
    /// All reads use one snapshot; two transactions cannot write the same key
    Snapshot,
    /// Equivalent to a serial execution of all transactions
    #[default]
    Serializable,
}

impl From<IsolationLevel> for Isolation {
    fn from(level: IsolationLevel) -> Self {
        match level {
            IsolationLevel::ReadCommitted => Self::ReadCommitted,
            IsolationLevel::Snapshot => Self::Snapshot,
            IsolationLevel::Serializable => Self::Serializable,
        }
    }
}

impl From<Isolation> for IsolationLevel {
    fn from(isolation: Isolation) -> Self {
        match isolation {
            Isolation::ReadCommitted => Self::ReadCommitted,
            Isolation::Snapshot => Self::Snapshot,
            Isolation::Serializable => Self::Serializable,
        }
    }
}

#[derive(Serialize)]
struct BegunJson {
    id: String,
}

pub async fn run(arguments: TxnArguments, options: &Options) -> Result<(), Failure> {
    let client = client(options).await?;
    let session =
        Session { store: Store::open(&cluster_id(&client, options).await?)?, client, options };
    match arguments.command {
        TxnCommand::Begin { isolation, pessimistic } => session.begin(isolation, pessimistic).await,
        TxnCommand::Put { key, value, ttl, args } => {
            let (key, value) = (args.encoding.bytes(key)?, args.encoding.bytes(value)?);
            session.write(args.id, key, Some((value, ttl))).await
        }
        TxnCommand::Delete { key, args } => {
            session.write(args.id, args.encoding.bytes(key)?, None).await
        }
        TxnCommand::Get { key, args } => session.get(args.id, args.encoding.bytes(key)?).await,
        TxnCommand::Range { span, limit, reverse, args } => {
            let mut query = span.query(args.encoding)?.limit(limit.unwrap_or(0));
            if reverse {
                query = query.reverse();
            }
            session.range(args.id, query).await
        }
        TxnCommand::Commit { args } => session.commit(args.id).await,
        TxnCommand::Rollback { args } => {
            let transaction = session.resume(args.id)?;
            let id = transaction.save().id;
            transaction.rollback().await?;
            session.store.remove(id)
        }
    }
}

async fn cluster_id(client: &Client, options: &Options) -> Result<String, Failure> {
    let request = crate::connect::request(ClusterStatusRequest {}, options.timeout());
    match client.admin().cluster_status(request).await {
        Ok(status) => Ok(status.into_inner().cluster_id),
        // Only administrators may request it. For others, the address of a gateway takes its place.
        Err(status) if status.code() == Code::PermissionDenied => {
            let address = options.gateways().into_iter().min().unwrap_or_default();
            Ok(address.replace(|character: char| !character.is_ascii_alphanumeric(), "-"))
        }
        Err(status) => Err(Failure::of_status(&status, Effect::Read)),
    }
}

/// One invocation of the program.
struct Session<'a> {
    store: Store,
    client: Client,
    options: &'a Options,
}

impl Session<'_> {
    async fn begin(&self, isolation: IsolationLevel, pessimistic: bool) -> Result<(), Failure> {
        let timeout = self.options.timeout.unwrap_or_default();
        let wanted = TransactionOptions { isolation: isolation.into(), timeout };
        let begun = if pessimistic {
            self.client.begin_pessimistic(wanted).await?.save()
        } else {
            self.client.begin(wanted).await?.save()
        };
        self.store.begin(&begun)?;
        let json = BegunJson { id: begun.id.0.to_string() };
        output::print(self.options.output, &json, |json| json.id.clone())
    }

    /// Continues the transaction of an earlier invocation.
    fn resume(&self, id: Option<u64>) -> Result<OpenTransaction, Failure> {
        let mut saved = self.store.load(id)?;
        if saved.locks.is_none() {
            return Ok(OpenTransaction::Optimistic(self.client.resume(saved)));
        }
        if let (Some(held), Some(timeout)) = (&mut saved.locks, self.options.timeout) {
            held.wait = held.wait.min(timeout);
        }
        Ok(OpenTransaction::Pessimistic(self.client.resume_pessimistic(saved)))
    }

    /// The same, after checking that a pessimistic transaction has not expired.
    async fn open(&self, id: Option<u64>) -> Result<OpenTransaction, Failure> {
        let transaction = self.resume(id)?;
        if let OpenTransaction::Pessimistic(held) = &transaction
            && let Err(error) = held.renew().await
        {
            if matches!(error, Error::Conflict { .. }) {
                self.store.remove(held.id())?;
            }
            return Err(error.into());
        }
        Ok(transaction)
    }

    /// Writes a key with its time to live, or deletes it. Pessimistic transactions lock it now; optimistic ones buffer
    /// the write until the commit.
    async fn write(
        &self,
        id: Option<u64>,
        key: Bytes,
        value: Option<(Bytes, Option<Duration>)>,
    ) -> Result<(), Failure> {
        let transaction = self.open(id).await?;
        let written = match value {
            Some((value, ttl)) => transaction.put(key, value, ttl).await,
            None => transaction.delete(key).await,
        };
        // Also after an error, because the key may be locked.
        self.store.store(&transaction.save())?;
        Ok(written?)
    }

    async fn get(&self, id: Option<u64>, key: Bytes) -> Result<(), Failure> {
        let transaction = self.open(id).await?;
        let found = transaction.get(key.clone()).await;
        // Also after an error, because the key may be locked.
        self.store.store(&transaction.save())?;
        let value = found?.ok_or_else(|| Failure::not_met("the key does not exist"))?;
        let mut output = Output::default();
        match self.options.output {
            OutputFormat::Json => output.json(&EntryJson::new(&key, Some(&value), 0))?,
            OutputFormat::Table => output.value(&value)?,
        }
        output.flush()
    }

    async fn range(&self, id: Option<u64>, query: RangeQuery) -> Result<(), Failure> {
        let transaction = self.open(id).await?;
        let entries = transaction.range(query).await?;
        self.store.store(&transaction.save())?;
        let mut output = Output::default();
        for entry in &entries {
            write_entry(&mut output, self.options.output, entry, false)?;
        }
        output.flush()
    }

    async fn commit(&self, id: Option<u64>) -> Result<(), Failure> {
        // Not renewed, because an earlier invocation may have committed it.
        let transaction = self.resume(id)?;
        let id = transaction.save().id;
        let committed = transaction.commit().await;
        let may_be_repeated = match &committed {
            Ok(_) | Err(Error::Conflict { .. }) => false,
            Err(error) => error.retry_advice() != RetryAdvice::Never,
        };
        if !may_be_repeated {
            self.store.remove(id)?;
        }
        match committed {
            Err(Error::TransactionUnknown { .. }) => Err(Failure::new(
                Exit::OutcomeUnknown,
                format!(
                    "the outcome of transaction {id} is unknown; repeat `txn commit --id {id}` to determine it, which \
                     does not commit twice"
                ),
            )),
            committed => print_version(self.options, committed?),
        }
    }
}

/// The transaction of an earlier invocation.
enum OpenTransaction {
    Optimistic(Transaction),
    Pessimistic(PessimisticTransaction),
}

impl OpenTransaction {
    fn save(&self) -> SavedTransaction {
        match self {
            Self::Optimistic(transaction) => transaction.save(),
            Self::Pessimistic(transaction) => transaction.save(),
        }
    }

    /// Pessimistic transactions lock the key, so that the value cannot change.
    async fn get(&self, key: Bytes) -> Result<Option<Bytes>, Error> {
        match self {
            Self::Optimistic(transaction) => transaction.get(key).await,
            Self::Pessimistic(transaction) => transaction.get_for_update(key).await,
        }
    }

    async fn put(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) -> Result<(), Error> {
        match (self, ttl) {
            (Self::Optimistic(transaction), Some(ttl)) => transaction.put_with_ttl(key, value, ttl),
            (Self::Optimistic(transaction), None) => transaction.put(key, value),
            (Self::Pessimistic(transaction), Some(ttl)) => {
                transaction.put_with_ttl(key, value, ttl).await?;
            }
            (Self::Pessimistic(transaction), None) => transaction.put(key, value).await?,
        }
        Ok(())
    }

    async fn delete(&self, key: Bytes) -> Result<(), Error> {
        match self {
            Self::Optimistic(transaction) => {
                transaction.delete(key);
                Ok(())
            }
            Self::Pessimistic(transaction) => transaction.delete(key).await,
        }
    }

    async fn range(&self, query: RangeQuery) -> Result<Vec<Entry>, Error> {
        match self {
            Self::Optimistic(transaction) => transaction.range(query).await,
            Self::Pessimistic(transaction) => transaction.range(query).await,
        }
    }

    async fn commit(self) -> Result<Version, Error> {
        match self {
            Self::Optimistic(transaction) => transaction.commit().await,
            Self::Pessimistic(transaction) => transaction.commit().await,
        }
    }

    async fn rollback(self) -> Result<(), Error> {
        match self {
            Self::Optimistic(transaction) => transaction.rollback().await,
            Self::Pessimistic(transaction) => transaction.rollback().await,
        }
    }
}
