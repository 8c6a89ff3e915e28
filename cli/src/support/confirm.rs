//! The question before a command destroys much data. Invariant: [`ask`] never asks a script, also if it runs on a
//! terminal, and never answers for it.

use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::output::escape;
use crate::support::progress;
use futures::StreamExt as _;
use indicatif::HumanCount;
use nix::unistd::{getpid, tcgetpgrp};
use rangedb_client::{Client, RangeQuery};
use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;

/// A question is asked without its figures if they take longer.
pub const FIGURES_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest line of a terminal.
const ANSWER_BYTES_MAX: usize = 4096;

/// The flag that answers the question in advance.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Confirmation {
    /// Do not ask for confirmation; a script needs this where a user would be asked
    #[arg(long, short)]
    yes: bool,
}

impl Confirmation {
    /// True without `--yes`.
    pub const fn is_needed(self) -> bool {
        !self.yes
    }
}

/// True if a user has typed the command on a terminal.
pub fn is_typed(options: &Options) -> bool {
    has_terminal()
        && (options.is_interactive() || (options.session.is_none() && !is_part_of_script()))
}

pub fn has_terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// The commands of a script inherit its terminal and stay in its process group. An interactive shell makes each command
/// the leader of a new group in the foreground.
fn is_part_of_script() -> bool {
    tcgetpgrp(io::stdin()).is_ok_and(|foreground| foreground != getpid())
}

/// Fails with `NotMet` unless the user answers yes, and with `Usage` in a script.
pub async fn ask(options: &Options, question: &str) -> Result<(), Failure> {
    if !is_typed(options) {
        let message =
            format!("{question} Nothing was changed; a script must confirm this with --yes");
        return Err(Failure::usage(message));
    }
    ask_on_terminal(options, question).await
}

/// As [`ask`], but it also asks in a script. The caller has checked [`has_terminal`].
pub async fn ask_on_terminal(options: &Options, question: &str) -> Result<(), Failure> {
    eprint!("{question} [y/N] ");
    // Unlike a thread that reads, this takes no later input from the shell if the command is cancelled. Unchecked,
    // because the terminal stays blocking: it is read only once it has a line.
    let terminal = io::stdin().as_fd().try_clone_to_owned();
    let mut terminal = terminal.and_then(pipe::Receiver::from_owned_fd_unchecked)?;
    let mut answer = vec![0; ANSWER_BYTES_MAX];
    let cancel = options.session.as_ref().map(|session| session.cancel.clone()).unwrap_or_default();
    let length = cancel.run_until_cancelled(terminal.read(&mut answer)).await.unwrap_or(Ok(0))?;
    answer.truncate(length);
    if !answer.ends_with(b"\n") && !cancel.is_cancelled() {
        eprintln!();
    }
    if is_yes(&answer) {
        Ok(())
    } else {
        Err(Failure::not_met("not confirmed; nothing was changed"))
    }
}

fn is_yes(answer: &[u8]) -> bool {
    matches!(&answer.trim_ascii().to_ascii_lowercase()[..], b"y" | b"yes")
}

/// The keys of a query for a question: `1 key`, `1,204 keys`, or `all keys` if they cannot be counted quickly. `None` if
/// there is no key.
pub async fn counted_keys(client: &Client, query: RangeQuery) -> Option<String> {
    let impatient = client.with_timeout(FIGURES_TIMEOUT);
    match progress::during("counting keys", impatient.count(query.clone())).await {
        // A count leaves out the keys of locks, without which a second holder could enter.
        Ok(0) => may_have_keys(&impatient, query).await.then(|| "the keys of locks".to_owned()),
        Ok(count) => Some(keys(count)),
        Err(_) => Some("all keys".to_owned()),
    }
}

async fn may_have_keys(client: &Client, query: RangeQuery) -> bool {
    let Ok(mut entries) = client.range(query.keys_only().limit(1)).await else { return true };
    entries.next().await.is_some()
}

/// `1 key` or `1,204 keys`.
pub fn keys(count: u64) -> String {
    format!("{} {}", HumanCount(count), if count == 1 { "key" } else { "keys" })
}

/// The prefix of a command that deletes, rewinds, reclaims or offers keys. `None` stands for `--all`, and becomes the empty
/// prefix. An empty argument is refused, because it is usually a variable that is not set.
pub fn chosen_prefix(prefix: Option<OsString>) -> Result<Vec<u8>, Failure> {
    match prefix {
        Some(prefix) if prefix.is_empty() => Err(empty_prefix()),
        prefix => Ok(prefix.unwrap_or_default().into_vec()),
    }
}

pub fn empty_prefix() -> Failure {
    Failure::usage("the prefix is empty; for all keys, give --all instead")
}

/// Where the keys with this prefix are, for a question.
pub fn under(prefix: &[u8]) -> String {
    if prefix.is_empty() {
        return "in the whole database".to_owned();
    }
    format!("with the prefix `{}`", escape(prefix))
}

/// Where the keys between these bounds are, for a question.
pub fn between(start: &[u8], end: &[u8]) -> String {
    if end.is_empty() {
        return format!("from `{}` on", escape(start));
    }
    format!("from `{}` to before `{}`", escape(start), escape(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_yes_confirms() {
        for answer in ["y\n", "Y\r\n", " Yes \n"] {
            assert!(is_yes(answer.as_bytes()), "{answer}");
        }
        for answer in ["", "\n", "n\n", "yesterday\n", "y n\n"] {
            assert!(!is_yes(answer.as_bytes()), "{answer}");
        }
    }
}
