//! Runs statements.
//!
//! Invariant: a statement ends soon after its token is cancelled, and the next one can run.

use super::grammar::{Action, Builtin, Grammar, Statement};
use super::transactions::Transactions;
use super::{help, stats};
use crate::bench;
use crate::command::{self, Command};
use crate::data::batch::{self, Write};
use crate::data::keys::{missing_key, print_version};
use crate::support::exit::{Exit, Failure};
use crate::support::options::{Options, Session};
use crate::support::output::OutputFormat;
use crate::support::{connect, output};
use rangedb_client::Client;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How a statement has ended without a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// Done, and the statement has no output of its own.
    Silent(&'static str),
    /// `GET` found no key, which is an answer.
    Missing,
    Quit,
}

pub struct Interpreter {
    pub grammar: Rc<Grammar>,
    pub transactions: Transactions,
    options: Options,
    /// `None` until a statement needs it, and after the credentials may have changed.
    client: Option<Client>,
    is_interactive: bool,
    is_timed: bool,
}

impl Interpreter {
    pub fn new(options: &Options, is_interactive: bool) -> Self {
        Self {
            grammar: Rc::new(Grammar::new()),
            transactions: Transactions::default(),
            options: options.clone(),
            client: None,
            is_interactive,
            is_timed: is_interactive,
        }
    }

    pub fn client(&self) -> Option<Client> {
        self.client.clone()
    }

    pub async fn connect(&mut self) -> Result<Client, Failure> {
        let client = match self.client() {
            Some(client) => client,
            None => connect::client(&self.options).await?,
        };
        Ok(self.client.insert(client).clone())
    }

    /// `None` for an empty line or a comment.
    pub fn parse(&self, line: &str) -> Result<Option<Statement>, Failure> {
        self.grammar.parse(line, &self.options, self.transactions.has_current())
    }

    /// Also returns the duration, if it is to be shown.
    pub async fn run(
        &mut self,
        statement: Statement,
        cancel: &CancellationToken,
    ) -> (Result<Outcome, Failure>, Option<Duration>) {
        let is_timed = !matches!(
            statement.action,
            Action::Print(_)
                | Action::Builtin(
                    Builtin::Help { .. }
                        | Builtin::Quit
                        | Builtin::Timing { .. }
                        | Builtin::Use { .. }
                        | Builtin::Transactions
                )
        );
        let began = Instant::now();
        let outcome = self.run_action(statement.action, statement.options, cancel).await;
        // The login may have expired, or another terminal may have renewed it.
        if outcome.as_ref().is_err_and(|failure| failure.exit == Exit::Refused) {
            self.client = None;
        }
        (outcome, (is_timed && self.is_timed).then(|| began.elapsed()))
    }

    async fn run_action(
        &mut self,
        action: Action,
        mut options: Options,
        cancel: &CancellationToken,
    ) -> Result<Outcome, Failure> {
        let is_elsewhere = options.endpoints != self.options.endpoints
            || options.certs_dir != self.options.certs_dir;
        if is_elsewhere && self.transactions.has_current() {
            return Err(Failure::usage(
                "--endpoints and --certs-dir cannot change in a transaction",
            ));
        }
        if !is_elsewhere && needs_connection(&action) {
            let connected = cancel.run_until_cancelled(self.connect()).await;
            connected.unwrap_or_else(|| Err(interrupted()))?;
        }
        let client = self.client().filter(|_| !is_elsewhere);
        let is_interactive = self.is_interactive;
        options.session = Some(Session { client, cancel: cancel.clone(), is_interactive });
        let is_get = is_get(&action);
        let outcome = match action {
            Action::Command(command) => self.run_command(*command, &options, cancel).await,
            action => {
                let interruption = interruption(&action, self.transactions.has_current());
                let work = Box::pin(self.run_own(action, &options));
                cancel.run_until_cancelled(work).await.unwrap_or(Err(interruption))
            }
        };
        match outcome {
            Err(failure) if is_get && failure == missing_key() => Ok(Outcome::Missing),
            outcome => outcome,
        }
    }

    async fn run_command(
        &mut self,
        command: Command,
        options: &Options,
        cancel: &CancellationToken,
    ) -> Result<Outcome, Failure> {
        match command {
            Command::Batch(arguments) if self.transactions.has_current() => {
                let work = async { self.batch(arguments.writes().await?, options).await };
                cancel.run_until_cancelled(work).await.unwrap_or_else(|| Err(interrupted()))
            }
            // Ctrl-C is the normal end of a watch.
            command @ Command::Watch(_) => match command::run(command, options).await {
                Err(failure) if !cancel.is_cancelled() => Err(failure),
                _ => Ok(Outcome::Done),
            },
            command => {
                let changes_identity = matches!(command, Command::Login(_) | Command::Logout(_));
                let result = command::run(command, options).await;
                if changes_identity {
                    self.client = None;
                }
                result.map(|()| Outcome::Done)
            }
        }
    }

    async fn run_own(&mut self, action: Action, options: &Options) -> Result<Outcome, Failure> {
        match action {
            Action::Builtin(builtin) => self.run_builtin(builtin, options).await,
            Action::Batch(writes) => self.batch(writes, options).await,
            Action::Step(step) => {
                let written = step.written_bytes();
                step.run(self.transactions.current()?).await?.print(options)?;
                let Some(bytes) = written else { return Ok(Outcome::Done) };
                self.transactions.count_write(bytes)?;
                Ok(AT_COMMIT)
            }
            Action::Print(text) => print(&text),
            Action::Command(_) => unreachable!("commands watch the token themselves"),
        }
    }

    async fn batch(&mut self, writes: Vec<Write>, options: &Options) -> Result<Outcome, Failure> {
        if !self.transactions.has_current() {
            batch::apply(writes, options).await?;
            return Ok(Outcome::Done);
        }
        for (taken, write) in writes.into_iter().enumerate() {
            let (bytes, Write { key, value, ttl, end }) = (write.bytes(), write);
            let transaction = self.transactions.current()?;
            let written = match end {
                Some(end) => transaction.delete_span(key, end),
                None => transaction.write(key, value, ttl).await.map_err(Failure::from),
            };
            let counted = written.and_then(|()| self.transactions.count_write(bytes));
            let Err(mut failure) = counted else { continue };
            if taken > 0 {
                failure.message += "; the transaction has the earlier writes of the batch, and ROLLBACK discards them";
            }
            return Err(failure);
        }
        Ok(AT_COMMIT)
    }

    async fn run_builtin(
        &mut self,
        builtin: Builtin,
        options: &Options,
    ) -> Result<Outcome, Failure> {
        match builtin {
            Builtin::Begin { name, arguments } => {
                let calls = Options { timeout: self.options.timeout, ..options.clone() };
                let client = connect::client(&calls).await?;
                self.transactions.begin(client, name, arguments, options.timeout).await?;
                return Ok(Outcome::Silent("OK"));
            }
            Builtin::Commit { name } => {
                print_version(options, self.transactions.commit(name.as_deref()).await?)?;
            }
            Builtin::Rollback { name } => {
                self.transactions.rollback(name.as_deref()).await?;
                return Ok(Outcome::Silent("OK, rolled back"));
            }
            Builtin::Use { name } => self.transactions.select(name.as_deref())?,
            Builtin::Transactions => self.transactions.print(options)?,
            Builtin::Stats => stats::run(options).await?,
            Builtin::Benchmark(arguments) => bench::run_counted(arguments, options).await?,
            Builtin::Timing { state } => {
                self.is_timed = state.map_or(!self.is_timed, |it| it.eq_ignore_ascii_case("on"));
                return Ok(Outcome::Silent(if self.is_timed {
                    "timing is on"
                } else {
                    "timing is off"
                }));
            }
            Builtin::Help { command } => return print(&help::text(&self.grammar, &command)?),
            Builtin::Quit => return Ok(Outcome::Quit),
        }
        Ok(Outcome::Done)
    }
}

const AT_COMMIT: Outcome = Outcome::Silent("OK, takes effect at COMMIT");

fn print(text: &str) -> Result<Outcome, Failure> {
    output::print(OutputFormat::Table, &(), |()| text.trim_end().to_owned())?;
    Ok(Outcome::Done)
}

/// Other commands connect by themselves if the shell has no connection, because many of them work without one.
fn needs_connection(action: &Action) -> bool {
    match action {
        Action::Batch(_) | Action::Builtin(Builtin::Begin { .. }) => true,
        Action::Command(command) => matches!(
            **command,
            Command::Put(_)
                | Command::Increment(_)
                | Command::Get(_)
                | Command::Delete(_)
                | Command::Range(_)
                | Command::Query(_)
        ),
        _ => false,
    }
}

fn is_get(action: &Action) -> bool {
    match action {
        Action::Command(command) => matches!(**command, Command::Get(_)),
        Action::Step(step) => step.written_bytes().is_none(),
        _ => false,
    }
}

pub fn interrupted() -> Failure {
    Failure::other("interrupted")
}

/// The failure of a statement of the shell that Ctrl-C ends.
fn interruption(action: &Action, in_transaction: bool) -> Failure {
    let consequence = match action {
        Action::Builtin(Builtin::Commit { .. }) => "repeat COMMIT to determine the outcome",
        Action::Builtin(Builtin::Benchmark(_)) => "the keys that were written stay",
        Action::Batch(_) if !in_transaction => "the batch may still take effect",
        _ => return interrupted(),
    };
    Failure::new(Exit::OutcomeUnknown, format!("interrupted; {consequence}"))
}
