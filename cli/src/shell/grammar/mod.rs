//! The statements of the shell: its own, and the commands of the CLI.
//!
//! Invariant: a line with a mistake yields no statement, so no part of it runs.

use super::arranged::{Arranged, subcommand};
use super::outline::{self, Outline, WORD_BYTES_MAX};
use super::words::{Quoting, Word};
use super::{batch_line, doubts};
use crate::bench::CountedArguments;
use crate::command::{self, Command};
use crate::data::batch::{self, Write};
use crate::data::keys::Encoding;
use crate::data::txn::{BeginArguments, Step};
use crate::support::exit::Failure;
use crate::support::options::{Options, ttl};
use crate::support::prefix_flag;
use clap::Subcommand;
use rangedb_types::text::{excerpt, shortened};
use std::ffi::OsString;
use std::time::Duration;

/// Commands of the CLI that do not run in a shell.
const OUTSIDE: [&str; 6] = ["server", "dev", "shell", "lock", "completions", "man-pages"];
/// Commands that become steps of the current transaction.
const STEPS: [&str; 4] = ["put", "get", "delete", "range"];
/// Commands that write keys, and that a rollback would not undo; and queries, which would not see the transaction.
const NOT_IN_TRANSACTIONS: [&str; 6] = ["incr", "import", "bench", "benchmark", "txn", "query"];
/// clap repeats a wrong argument whole.
const REFUSAL_BYTES_MAX: usize = 2048;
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
    pub fn parse(
        &self,
        line: &str,
        base: &Options,
        in_transaction: bool,
    ) -> Result<Option<Statement>, Failure> {
        if is_empty_or_comment(line) {
            return Ok(None);
        }
        let outline = Outline::of(line)?;
        let mut words = outline.words.clone();
        if begins_query(&words[0]) {
            words.insert(0, Word { bytes: b"query".to_vec(), quoting: Quoting::Plain, span: 0..0 });
        }
        // A line from the manual can be pasted as it is.
        let is_pasted = words.len() > 1 && words[0].is("rangedb-cli");
        words.drain(..usize::from(is_pasted));
        if !words[0].is_option() && subcommand(&self.root, &words[0]).is_none() {
            return Err(unknown(&words[0]));
        }
        let words = prefix_flag::respelled(&self.root, words);
        let arranged = Arranged::new(&self.root, line, &words);
        if let Some(doubt) = doubts::on_semicolon(&self.root, line, &words, &arranged) {
            return Err(Failure::usage(doubt));
        }
        let line = CommandLine { text: line, outline, arranged, is_pasted };
        line.statement(base, in_transaction).map(Some)
    }
}

/// A line that names a command.
struct CommandLine<'a> {
    text: &'a str,
    outline: Outline,
    arranged: Arranged<'a>,
    /// It begins with the name of the program, so it has the form of the CLI.
    is_pasted: bool,
}

impl CommandLine<'_> {
    fn statement(mut self, base: &Options, in_transaction: bool) -> Result<Statement, Failure> {
        self.check_size()?;
        let arranged = &mut self.arranged;
        if !arranged.is_closed {
            return Err(Failure::usage(batch_line::UNCLOSED));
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
        let arranged = &self.arranged;
        let (action, options) = match action(&self, base, in_transaction) {
            Ok(parsed) => parsed?,
            Err(help) if help.exit_code() == 0 && arranged.positionals.is_empty() => {
                (Action::Print(help.render().to_string()), base.clone())
            }
            Err(error) => return Err(refusal(&error)),
        };
        let pairs = doubts::on_pairs(arranged, &action).filter(|_| !self.is_pasted);
        if let Some(doubt) = pairs.or_else(|| doubts::on_option(self.text, arranged)) {
            return Err(Failure::usage(doubt));
        }
        Ok(Statement { action, options, reads_stdin: reads_stdin(arranged) })
    }

    fn is_batch(&self) -> bool {
        matches!(self.arranged.path[..], ["batch", "put" | "delete"])
            && !self.arranged.positionals.is_empty()
    }

    /// Only a batch, a value and a query may have words that the outline leaves out.
    fn check_size(&self) -> Result<(), Failure> {
        match self.arranged.rest_of_line() {
            Some(rest) if rest.bytes.len() > WORD_BYTES_MAX => Err(outline::too_long()),
            None if self.is_batch() && !self.outline.may_be_batch() => Err(batch::too_many()),
            None if !self.is_batch() && self.outline.omitted > 0 => {
                Err(Failure::usage("the line has too many words for its command"))
            }
            _ => Ok(()),
        }
    }
}

pub fn is_empty_or_comment(line: &str) -> bool {
    line.split_whitespace().next().is_none_or(|first| first == "--" || first.starts_with('#'))
}

/// True for the first word of a query, which needs no command before it.
pub fn begins_query(word: &Word) -> bool {
    word.is("select") || word.is("explain") || word.is("describe")
}

/// True for a word that continues a query which would be whole without it.
pub fn begins_clause(word: &Word) -> bool {
    ["where", "and", "or", "group", "having", "order", "limit", "offset", ";"]
        .iter()
        .any(|it| word.is(it))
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
    } else if begins_clause(word) {
        format!(
            "`{name}` is not a command; a whole query on one line runs at once, unless the line ends with \\"
        )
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
    Failure::usage(shortened(&parts.collect::<Vec<_>>().join("\n"), REFUSAL_BYTES_MAX))
}

/// The outer error is that of clap, which may also be a request for help.
type Parsed = Result<Result<(Action, Options), Failure>, clap::Error>;

fn action(line: &CommandLine<'_>, base: &Options, in_transaction: bool) -> Parsed {
    let arranged = &line.arranged;
    let name = arranged.path.first().copied().unwrap_or_default();
    let arguments = arranged.arguments();
    if Builtin::has_subcommand(name) {
        // The timeout of a call is not that of a transaction.
        let base = Options { timeout: base.timeout.filter(|_| name != "begin"), ..base.clone() };
        let (builtin, options) = parse_as(&arguments, &base)?;
        return Ok(Ok((Action::Builtin(builtin), options)));
    }
    if line.is_batch() {
        let mut head = arranged.head.clone();
        head.retain(|word| word != arranged.path[1]);
        let (BatchOptions::Batch { ttl, encoding }, options) = parse_as(&head, base)?;
        let words = line.outline.all_positionals(line.text, &arranged.positionals);
        let writes = batch_line::writes(arranged.path[1] == "put", words, ttl, encoding);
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

#[cfg(test)]
mod tests;
