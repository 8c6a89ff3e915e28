//! The statements of the shell: its own, and the commands of the CLI.
//!
//! Owns: what a line means. Must not know: connections, terminals. Invariant: a line with a mistake yields no
//! statement, so no part of it runs.

use super::arranged::{Arranged, subcommand};
use super::words::{self, Quoting, Word};
use crate::batch::{self, Write};
use crate::bench::CountedArguments;
use crate::command::{self, Command};
use crate::data::Encoding;
use crate::exit::Failure;
use crate::options::{Options, ttl};
use crate::txn::{BeginArguments, Step};
use clap::Subcommand;
use rangedb_types::text::excerpt;
use std::ffi::OsString;
use std::time::Duration;

/// Commands of the CLI that do not run in a shell.
const OUTSIDE: [&str; 5] = ["server", "dev", "shell", "completions", "man-pages"];
/// Commands that become steps of the current transaction.
const STEPS: [&str; 4] = ["put", "get", "delete", "range"];
/// Commands that write keys, and that a rollback would not undo; and queries, which would not see the transaction.
const NOT_IN_TRANSACTIONS: [&str; 6] = ["incr", "import", "bench", "benchmark", "txn", "query"];
const LEAVE_HINT: &str = "COMMIT or ROLLBACK ends it, and USE without a name leaves it open";

/// The statements that exist only in the shell.
#[derive(Debug, clap::Subcommand)]
pub enum Builtin {
    /// Begin a transaction and make it the current one; --timeout limits its duration [default: 10m]
    Begin {
        /// A name, so that several transactions can be open
        name: Option<String>,
        #[command(flatten)]
        arguments: BeginArguments,
    },
    /// Commit the current transaction, or the one with this name
    Commit { name: Option<String> },
    /// Roll back the current transaction, or the one with this name
    Rollback { name: Option<String> },
    /// Make an open transaction the current one; without a name, work outside transactions
    Use { name: Option<String> },
    /// List the open transactions
    Transactions,
    /// Show keys, memory, connections, leaders, rates and percentiles
    Stats,
    /// Write keys, read each of them, and show rates and percentiles
    Benchmark(CountedArguments),
    /// Show the duration of each command, or stop it
    Timing {
        #[arg(value_parser = ["on", "off"], ignore_case = true)]
        state: Option<String>,
    },
    /// List the commands, or explain one
    #[command(alias = "?")]
    Help { command: Vec<String> },
    /// Leave the shell; open transactions are rolled back
    #[command(visible_alias = "exit")]
    Quit,
}

/// The options of `BATCH`. The shell reads its keys and values.
#[derive(Debug, clap::Subcommand)]
enum BatchOptions {
    Batch {
        /// Let the written keys expire after this time, for example 30s
        #[arg(long, value_name = "TIME", value_parser = ttl)]
        ttl: Option<Duration>,
        #[command(flatten)]
        encoding: Encoding,
    },
}

#[derive(Debug)]
pub enum Action {
    Builtin(Builtin),
    Command(Box<Command>),
    /// Only inside a transaction.
    Step(Step),
    Batch(Vec<Write>),
    /// The text for `--help`.
    Print(String),
}

#[derive(Debug)]
pub struct Statement {
    pub action: Action,
    /// Those of the shell, overridden by those on the line.
    pub options: Options,
    /// How the line was understood, if the user may have meant something else.
    pub note: Option<String>,
    pub reads_stdin: bool,
}

pub struct Grammar {
    /// All commands, built.
    pub root: clap::Command,
}

impl Grammar {
    pub fn new() -> Self {
        let commands = Command::augment_subcommands(command::root()).disable_help_subcommand(true);
        let mut root = Builtin::augment_subcommands(commands);
        root.build();
        Self { root }
    }

    /// `None` for an empty line or a comment.
    ///
    /// # Errors
    /// `Usage`, with what is wrong.
    pub fn parse(
        &self,
        line: &str,
        base: &Options,
        in_transaction: bool,
    ) -> Result<Option<Statement>, Failure> {
        if line.trim_start().is_empty() || line.trim_start().starts_with('#') {
            return Ok(None);
        }
        let mut words = words::split(line);
        if begins_query(&words[0]) {
            words.insert(0, Word { bytes: b"query".to_vec(), quoting: Quoting::Plain, span: 0..0 });
        }
        // A line from the manual can be pasted as it is.
        let words = &words[usize::from(words.len() > 1 && words[0].is("rangedb-cli"))..];
        if !words[0].is_option() && subcommand(&self.root, &words[0]).is_none() {
            return Err(unknown(&words[0]));
        }
        let mut arranged = Arranged::new(&self.root, line, words);
        if !arranged.is_closed {
            return Err(Failure::usage("a quote must be closed, at the end of a word"));
        }
        let name = arranged.path.first().copied().unwrap_or_default();
        if in_transaction && NOT_IN_TRANSACTIONS.contains(&name) {
            let name = name.to_uppercase();
            return Err(Failure::usage(format!(
                "{name} does not run in a transaction; {LEAVE_HINT}"
            )));
        }
        let has_bound = ["start", "end"].iter().any(|option| arranged.value_of(option).is_some());
        if name == "watch" && arranged.positionals.is_empty() && !has_bound {
            // The prefix of all keys.
            arranged.head.push(OsString::new());
        }
        let (action, options) = match action(&arranged, base, in_transaction) {
            Ok(parsed) => parsed?,
            Err(help) if help.exit_code() == 0 && arranged.positionals.is_empty() => {
                (Action::Print(help.render().to_string()), base.clone())
            }
            Err(error) => return Err(refusal(&error)),
        };
        let reads_stdin = reads_stdin(&arranged);
        let note = note(&arranged, &action);
        Ok(Some(Statement { action, options, note, reads_stdin }))
    }
}

fn note(arranged: &Arranged<'_>, action: &Action) -> Option<String> {
    if let Action::Batch(writes) = action
        && writes.len() > 1
        && !arranged.positionals.iter().any(is_operation)
    {
        let (count, second) = (writes.len(), excerpt(&writes[1].key));
        return Some(format!("the batch has {count} keys; the second is `{second}`"));
    }
    let word = excerpt(&arranged.doubtful.as_ref()?.bytes);
    let (whole, help) =
        if arranged.path == ["query"] { ("query", "QUERY") } else { ("value", "PUT") };
    Some(format!("`{word}` was taken as a part of the {whole}; `HELP {help}` lists the options"))
}

/// True for the first word of a query, which needs no command before it.
pub fn begins_query(word: &Word) -> bool {
    word.is("select") || word.is("explain")
}

/// True for a word that begins a write of a batch.
pub fn is_operation(word: &Word) -> bool {
    word.is("put") || word.is("delete") || word.is("del")
}

fn reads_stdin(arranged: &Arranged<'_>) -> bool {
    let file = match arranged.path[..] {
        ["import"] | ["batch", "apply"] => arranged.positionals.first().map(|word| &word.bytes[..]),
        ["query"] => arranged.value_of("file"),
        ["admin", "ranges", "split"] => arranged.value_of("from-file"),
        _ => arranged.value_of("value-file"),
    };
    matches!(file, Some(b"-" | b"/dev/stdin" | b"/dev/fd/0"))
}

fn unknown(word: &Word) -> Failure {
    let name = excerpt(&word.bytes);
    Failure::usage(if OUTSIDE.iter().any(|outside| word.is(outside)) {
        format!("`{name}` runs only outside the shell")
    } else if word.bytes.ends_with(b";") {
        format!("`{name}` is not a command; lines end without a semicolon")
    } else {
        format!("`{name}` is not a command; HELP lists them")
    })
}

fn refusal(error: &clap::Error) -> Failure {
    if error.exit_code() == 0 {
        return Failure::usage("nothing was done; quote keys and values that begin with `-`");
    }
    let text = error.render().to_string().replace("Usage: rangedb-cli ", "Usage: ");
    let parts = text.trim_start_matches("error: ").lines();
    let parts = parts.filter(|line| !line.is_empty() && !line.starts_with("For more information"));
    Failure::usage(parts.collect::<Vec<_>>().join("\n"))
}

/// The outer error is that of clap, which may also be a request for help.
type Parsed = Result<Result<(Action, Options), Failure>, clap::Error>;

fn action(arranged: &Arranged<'_>, base: &Options, in_transaction: bool) -> Parsed {
    let name = arranged.path.first().copied().unwrap_or_default();
    let arguments = arranged.arguments();
    if Builtin::has_subcommand(name) {
        // The timeout of a call is not that of a transaction.
        let base = Options { timeout: base.timeout.filter(|_| name != "begin"), ..base.clone() };
        let (builtin, options) = parse_as(&arguments, &base)?;
        return Ok(Ok((Action::Builtin(builtin), options)));
    }
    if matches!(arranged.path[..], ["batch", "put" | "delete"]) && !arranged.positionals.is_empty()
    {
        let mut head = arranged.head.clone();
        head.retain(|word| word != arranged.path[1]);
        let (BatchOptions::Batch { ttl, encoding }, options) = parse_as(&head, base)?;
        let writes = writes(arranged.path[1] == "put", &arranged.positionals, ttl, encoding);
        return Ok(writes.map(|writes| (Action::Batch(writes), options)));
    }
    let (command, options) = command::parse_line(&arguments, base)?;
    if !(in_transaction && STEPS.contains(&name)) {
        return Ok(Ok((Action::Command(Box::new(command)), options)));
    }
    let step = parse_as::<Step>(&arguments, base).map_err(|error| {
        let option = error.get(clap::error::ContextKind::InvalidArg).map(ToString::to_string);
        let (name, option) = (name.to_uppercase(), option.unwrap_or_default());
        Failure::usage(format!("{name} {option} does not run in a transaction; {LEAVE_HINT}"))
    });
    Ok(step.map(|(step, options)| (Action::Step(step), options)))
}

/// Parses one of the commands of `C`, and the global options.
fn parse_as<C: Subcommand>(
    arguments: &[OsString],
    base: &Options,
) -> Result<(C, Options), clap::Error> {
    let root = command::root().no_binary_name(true).disable_help_subcommand(true);
    let matches = C::augment_subcommands(root).try_get_matches_from(arguments)?;
    Ok((C::from_arg_matches(&matches)?, command::options_of(&matches, base)?))
}

/// The writes of `PUT k1 v1 DELETE k2`, whose first word is taken already. As in the CLI, a batch with only one such
/// word may have several keys after it.
fn writes(
    is_put: bool,
    words: &[Word],
    ttl: Option<Duration>,
    encoding: Encoding,
) -> Result<Vec<Write>, Failure> {
    let mut groups = vec![(is_put, Vec::new())];
    for word in words {
        if is_operation(word) {
            groups.push((word.is("put"), Vec::new()));
        } else if let Some((_, group)) = groups.last_mut() {
            group.push(encoding.bytes(word.argument())?);
        }
    }
    let mut writes = Vec::new();
    for (at, (is_put, group)) in groups.iter().enumerate() {
        let (size, form) = if *is_put { (2, "PUT KEY VALUE") } else { (1, "DELETE KEY") };
        if group.len() != size && (groups.len() > 1 || !group.len().is_multiple_of(size)) {
            return Err(Failure::usage(format!(
                "operation {} of the batch is not `{form}`; quote keys and values that contain blanks, or that are \
                 the words PUT, DELETE or DEL",
                at + 1
            )));
        }
        writes.extend(group.chunks(size).map(|write| Write {
            key: write[0].clone(),
            value: write.get(1).cloned(),
            ttl: ttl.filter(|_| *is_put),
        }));
    }
    batch::check_duplicates(&writes, "write")?;
    Ok(writes)
}

#[cfg(test)]
mod tests;
