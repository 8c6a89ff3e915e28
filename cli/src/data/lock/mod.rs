//! `lock`. Runs a command while this process holds a lock.
//!
//! Invariant: the lock is released only after all processes of the command have ended or were killed.

mod job;

use crate::data::keys::Encoding;
use crate::support::connect::client;
use crate::support::exit::{Exit, Failure};
use crate::support::options::{Options, ttl};
use bytes::Bytes;
use job::{Job, Outcome};
use nix::sys::signal::Signal;
use rangedb_client::{Client, Lock, LockError, LockOptions};
use rangedb_service::Period;
use std::ffi::OsString;
use std::process::Command;
use std::time::Duration;

const TOKEN_VARIABLE: &str = "RANGEDB_LOCK_TOKEN";
/// Shells report a signal as this plus its number.
const EXIT_CODE_SIGNAL_BASE: u8 = 128;

const HELP: &str = "\
The command gets the fencing token in RANGEDB_LOCK_TOKEN. If the lock is lost,
the command and its children get SIGTERM, and SIGKILL two seconds later.

The exit code is that of the command, 1 if --wait has passed, and 6 if the lock
was lost.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub struct LockArguments {
    /// The name of the lock, as the client libraries take it
    name: OsString,
    /// The program and its arguments
    #[arg(value_name = "COMMAND", last = true, required = true)]
    command: Vec<OsString>,
    /// How long the lock stays taken if this process dies or is cut off; at least 1s [default: 10s]
    #[arg(long, value_name = "TIME", value_parser = ttl)]
    ttl: Option<Duration>,
    /// Give up if the lock is not free within this time; 0s does not wait [default: no limit]
    #[arg(long, value_name = "TIME")]
    wait: Option<Period>,
    #[command(flatten)]
    encoding: Encoding,
}

/// Ends this process with the exit code of the command, if that has run to its end under the lock.
pub async fn run(arguments: LockArguments, options: &Options) -> Result<(), Failure> {
    let name = arguments.encoding.bytes(arguments.name.clone())?;
    let client = client(options).await?;
    let lock = acquire(&client, name, &arguments).await?;
    let mut outcome = run_command(&arguments.command, &lock).await;
    // A lock that is lost is often lost with the connection, so its release would only delay the exit.
    let released = if lock.is_held() { Some(lock.release().await) } else { None };
    match released {
        Some(Err(LockError::Database(error))) => {
            Failure::other(format!("the lock is left to expire: {error}")).report();
        }
        None | Some(Err(_)) if outcome.is_ok() => {
            let message = "the lock was lost, and the command may have finished without it";
            outcome = Err(Failure::new(Exit::OutcomeUnknown, message));
        }
        _ => {}
    }
    rangedb_service::process::exit(match outcome? {
        Outcome::Exited(code) => code,
        Outcome::Signaled(signal) => {
            if signal == Signal::SIGINT {
                // A shell ends its script after Ctrl-C only if this process dies of the signal.
                signal_hook::low_level::emulate_default_handler(signal as i32)?;
            }
            EXIT_CODE_SIGNAL_BASE + signal as u8
        }
    })
}

async fn acquire(client: &Client, name: Bytes, arguments: &LockArguments) -> Result<Lock, Failure> {
    let how = arguments.ttl.into_iter().fold(LockOptions::new(), LockOptions::ttl);
    let how = arguments.wait.iter().fold(how, |how, wait| how.timeout(wait.get()));
    client.lock_with(name, how).await.map_err(|error| match error {
        LockError::Database(error) => Failure::from(error),
        other => Failure::not_met(other.to_string()),
    })
}

async fn run_command(words: &[OsString], lock: &Lock) -> Result<Outcome, Failure> {
    if !lock.is_held() {
        return Err(Failure::new(Exit::Unavailable, "the lock was lost before the command began"));
    }
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).env(TOKEN_VARIABLE, lock.token().to_string());
    let mut job = Job::start(&mut command)?;
    let outcome = tokio::select! {
        biased;
        () = lock.lost() => None,
        outcome = job.wait() => Some(outcome?),
    };
    let outcome = outcome.filter(|_| lock.is_held());
    job.terminate().await;
    outcome.ok_or_else(|| {
        Failure::new(Exit::OutcomeUnknown, "the lock was lost, and the command was ended")
    })
}
