//! `txn`: a transaction that spans several invocations of this program.
//!
//! The shell shares [`open`] and [`step`] with it.

mod open;
mod shell;
mod step;
mod store;

pub use open::{BeginArguments, OpenTransaction, may_repeat_commit};
pub use step::Step;

use crate::data::keys::print_version;
use crate::support::connect::{admin, client};
use crate::support::exit::{Effect, Exit, Failure};
use crate::support::options::Options;
use crate::support::output;
use rangedb_client::proto::ClusterStatusRequest;
use rangedb_client::{Client, Error};
use serde::Serialize;
use std::time::Duration;
use step::TransactionArgs;
use store::Store;
use tonic::Code;

/// That of the gateway.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Subcommand)]
pub enum TxnCommand {
    /// Begin a transaction and print its id; --timeout limits its duration [default: 60s]
    Begin(BeginArguments),
    #[command(flatten)]
    Step(Step),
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

#[derive(Serialize)]
struct BegunJson {
    id: String,
}

pub async fn run(command: TxnCommand, options: &Options) -> Result<(), Failure> {
    let client = client(options).await?;
    let invocation =
        Invocation { store: Store::open(&cluster_id(&client, options).await?)?, client, options };
    match command {
        TxnCommand::Begin(arguments) => invocation.begin(arguments).await,
        TxnCommand::Step(step) => invocation.step(step).await,
        TxnCommand::Commit { args } => invocation.commit(args.id).await,
        TxnCommand::Rollback { args } => invocation.roll_back(args.id).await,
    }
}

async fn cluster_id(client: &Client, options: &Options) -> Result<String, Failure> {
    match admin(client).cluster_status(ClusterStatusRequest {}).await {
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
struct Invocation<'a> {
    store: Store,
    client: Client,
    options: &'a Options,
}

impl Invocation<'_> {
    async fn begin(&self, arguments: BeginArguments) -> Result<(), Failure> {
        let timeout = self.options.timeout.unwrap_or(DEFAULT_TIMEOUT);
        let begun = OpenTransaction::begin(&self.client, arguments, timeout).await?.save();
        self.store.begin(&begun, timeout)?;
        let json = BegunJson { id: begun.id.0.to_string() };
        output::print(self.options.output, &json, |json| json.id.clone())
    }

    /// Continues the transaction of an earlier invocation.
    fn resume(&self, id: Option<u64>) -> Result<OpenTransaction, Failure> {
        let mut saved = self.store.load(id)?;
        if let (Some(held), Some(timeout)) = (&mut saved.locks, self.options.timeout) {
            held.wait = held.wait.min(timeout);
        }
        Ok(OpenTransaction::resume(&self.client, saved))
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

    async fn step(&self, step: Step) -> Result<(), Failure> {
        let transaction = self.open(step.id()).await?;
        let result = step.run(&transaction).await;
        // Also after an error, because the key may be locked.
        self.store.store(&transaction.save())?;
        result?.print(self.options)
    }

    async fn roll_back(&self, id: Option<u64>) -> Result<(), Failure> {
        let transaction = self.resume(id)?;
        let id = transaction.save().id;
        match transaction.rollback().await {
            // The gateway cannot know that no commit was sent.
            Err(Error::TransactionUnknown { .. }) if !self.store.is_committing(id)? => {}
            rolled_back => rolled_back?,
        }
        self.store.remove(id)
    }

    async fn commit(&self, id: Option<u64>) -> Result<(), Failure> {
        // Not renewed, because an earlier invocation may have committed it.
        let transaction = self.resume(id)?;
        let id = transaction.save().id;
        self.store.mark_committing(id)?;
        let committed = transaction.commit().await;
        if !committed.as_ref().is_err_and(may_repeat_commit) {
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
