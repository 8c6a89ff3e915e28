//! The shell on a terminal.
//!
//! Invariant: no failure of a command ends the shell.

use super::completion::Completion;
use super::history::{HistoryFile, LINES_MAX};
use super::interpreter::{Interpreter, Outcome, interrupted};
use super::interrupt::Interrupt;
use super::query_lines::{Completeness, QueryLines};
use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::output::duration_text;
use crate::support::signals;
use rangedb_types::text::printable_lines;
use rustyline::error::ReadlineError;
use rustyline::history::MemHistory;
use rustyline::{Behavior, CompletionType, Config};
use std::collections::VecDeque;
use std::io::{ErrorKind, IsTerminal as _};
use std::rc::Rc;
use tokio_util::sync::CancellationToken;

const CONTINUATION_PROMPT: &str = "    ...> ";

type Editor = rustyline::Editor<Completion, MemHistory>;

pub async fn run(options: &Options, has_history: bool) -> Result<(), Failure> {
    let mut interpreter = Interpreter::new(options, true);
    let mut editor = editor().map_err(unusable)?;
    let mut history = HistoryFile::default();
    if has_history {
        for line in history.open() {
            editor.add_history_entry(line).map_err(unusable)?;
        }
    }
    greet(&mut interpreter).await?;
    // After the greeting, which has taken SIGINT for the shell.
    signals::restore_terminal_at_end()?;
    let mut terminal = Terminal { interpreter, editor, history };
    let ended = terminal.run_lines().await;
    if let Err(failure) = terminal.interpreter.transactions.close().await {
        say(&failure.message);
    }
    ended
}

fn editor() -> Result<Editor, ReadlineError> {
    // If stdout is redirected, it gets only the output of commands.
    let behavior =
        if std::io::stdout().is_terminal() { Behavior::Stdio } else { Behavior::PreferTerm };
    let config = Config::builder()
        .max_history_size(LINES_MAX)?
        .completion_type(CompletionType::List)
        .behavior(behavior);
    Editor::with_config(config.build())
}

fn unusable(error: ReadlineError) -> Failure {
    Failure::other(format!("cannot use the terminal: {error}"))
}

/// The shell also starts without a connection, for `login` and for a database that is not up yet.
async fn greet(interpreter: &mut Interpreter) -> Result<(), Failure> {
    say(concat!(
        "RangeDB ",
        env!("CARGO_PKG_VERSION"),
        ". HELP lists the commands, Tab completes, Ctrl-D leaves."
    ));
    let interrupt = Interrupt::new()?;
    let connected = interrupt.token.run_until_cancelled(interpreter.connect()).await;
    match connected.unwrap_or_else(|| Err(interrupted())) {
        Ok(client) => say(&format!("Connected to {}.", client.endpoint())),
        Err(failure) => say(&format!("Not connected: {failure}")),
    }
    Ok(())
}

fn say(message: &str) {
    eprintln!("{}", printable_lines(message));
}

struct Terminal {
    interpreter: Interpreter,
    editor: Editor,
    history: HistoryFile,
}

impl Terminal {
    async fn run_lines(&mut self) -> Result<(), Failure> {
        while let Some(mut lines) = self.read(&self.interpreter.transactions.prompt())? {
            let interrupt = Interrupt::new()?;
            while let Some(line) = lines.pop_front() {
                let outcome = match QueryLines::begin(&line) {
                    None => self.run_line(&line, &line, &interrupt.token).await,
                    Some(query) => match self.complete(query, &mut lines)? {
                        Some(query) => {
                            self.run_line(&query.text, &query.one_line, &interrupt.token).await
                        }
                        None => break,
                    },
                };
                if outcome == Some(Outcome::Quit) {
                    return Ok(());
                }
                if outcome.is_none() || interrupt.token.is_cancelled() {
                    match std::mem::take(&mut lines).len() {
                        0 => {}
                        rest => say(&format!("pasted lines that were not run: {rest}")),
                    }
                }
            }
        }
        Ok(())
    }

    /// Adds pasted lines to a query, and asks for more while it is unfinished. `None` if the user discards it.
    fn complete(
        &mut self,
        mut query: QueryLines,
        lines: &mut VecDeque<String>,
    ) -> Result<Option<QueryLines>, Failure> {
        loop {
            match (query.completeness, lines.front()) {
                (Completeness::Ended, _) | (Completeness::Whole, None) => return Ok(Some(query)),
                (_, Some(line)) => {
                    if query.offer(&self.interpreter.grammar.root, line) {
                        lines.pop_front();
                    }
                }
                (Completeness::Unfinished, None) => match self.read(CONTINUATION_PROMPT)? {
                    Some(typed) if typed == [""] => return Ok(Some(query)),
                    Some(typed) if !typed.is_empty() => *lines = typed,
                    _ => return Ok(None),
                },
            }
        }
    }

    /// One line, several that were pasted, or none after Ctrl-C. `None` at the end of the input.
    #[expect(clippy::disallowed_methods, reason = "the editor cannot move to another thread")]
    fn read(&mut self, prompt: &str) -> Result<Option<VecDeque<String>>, Failure> {
        let Interpreter { grammar, transactions, .. } = &self.interpreter;
        let completion =
            Completion::new(Rc::clone(grammar), self.interpreter.client(), transactions.names());
        self.editor.set_helper(Some(completion));
        match tokio::task::block_in_place(|| self.editor.readline(prompt)) {
            Ok(input) if input.is_empty() => Ok(Some([input].into())),
            Ok(input) => Ok(Some(input.lines().map(str::to_owned).collect())),
            Err(ReadlineError::Interrupted) => Ok(Some(VecDeque::new())),
            Err(ReadlineError::Eof) => Ok(None),
            Err(ReadlineError::Io(error)) if error.kind() == ErrorKind::InvalidData => {
                say(r#"error: the input is not UTF-8; write other bytes like "\xff""#);
                Ok(Some(VecDeque::new()))
            }
            Err(error) => Err(unusable(error)),
        }
    }

    /// `None` if the line has failed.
    async fn run_line(
        &mut self,
        line: &str,
        history_entry: &str,
        cancel: &CancellationToken,
    ) -> Option<Outcome> {
        // A history in memory does not fail.
        let _ = self.editor.add_history_entry(history_entry);
        let statement = match self.interpreter.parse(line) {
            Ok(None) => return Some(Outcome::Done),
            Ok(Some(statement)) if !statement.reads_stdin => statement,
            Ok(Some(_)) => return failed(&Failure::usage("the shell reads stdin; name a file")),
            Err(failure) => return failed(&failure),
        };
        self.history.append(history_entry);
        let (outcome, duration) = self.interpreter.run(statement, cancel).await;
        if cancel.is_cancelled() {
            // The terminal has echoed ^C.
            eprintln!();
        }
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(failure) => return failed(&failure),
        };
        match outcome {
            Outcome::Silent(text) => say(text),
            Outcome::Missing => say("(not found)"),
            Outcome::Done | Outcome::Quit => {}
        }
        if let Some(duration) = duration {
            say(&format!("({})", duration_text(duration)));
        }
        Some(outcome)
    }
}

fn failed(failure: &Failure) -> Option<Outcome> {
    // A command without a message has printed its findings itself.
    if !failure.message.is_empty() {
        say(&format!("error: {failure}"));
    }
    None
}
