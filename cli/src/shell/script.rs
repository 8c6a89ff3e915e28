//! Runs a script from a pipe or a file.
//!
//! Invariants: every message names its line; no line runs outside the transaction that it was written for, and no
//! transaction is committed after one of its lines has failed.

use super::grammar::{Action, Builtin, Statement};
use super::interpreter::{Interpreter, Outcome, interrupted};
use super::interrupt::Interrupt;
use super::script_lines::ScriptLines;
use crate::command::Command;
use crate::support::exit::{Exit, Failure};
use crate::support::options::Options;
use crate::support::output::duration_text;
use std::path::PathBuf;

/// `None` is stdin.
pub async fn run(
    path: Option<PathBuf>,
    keep_going: bool,
    options: &Options,
) -> Result<(), Failure> {
    let mut script = Script {
        interpreter: Interpreter::new(options, false),
        interrupt: Interrupt::new()?,
        has_stdin: path.is_some(),
        keep_going,
        first_exit: None,
    };
    let ended = script.run_lines(ScriptLines::open(path)?).await;
    for failure in [ended, script.interpreter.transactions.close().await] {
        failure.unwrap_or_else(|failure| script.report(&failure));
    }
    script.first_exit.map_or(Ok(()), |exit| Err(Failure::new(exit, "")))
}

fn with_line_number(failure: &Failure, number: u64) -> Failure {
    match failure.exit {
        Exit::Done => Failure::other(format!("line {number}: stdout was closed")),
        // The command has printed its findings itself.
        exit if failure.message.is_empty() => Failure::new(exit, format!("line {number}: failed")),
        exit => Failure::new(exit, format!("line {number}: {failure}")),
    }
}

struct Script {
    interpreter: Interpreter,
    interrupt: Interrupt,
    /// False if the script itself comes from stdin.
    has_stdin: bool,
    keep_going: bool,
    first_exit: Option<Exit>,
}

impl Script {
    fn report(&mut self, failure: &Failure) {
        let _code = failure.report();
        self.first_exit.get_or_insert(failure.exit);
    }

    async fn run_lines(&mut self, mut lines: ScriptLines) -> Result<(), Failure> {
        loop {
            let number = lines.count + 1;
            let at_line = |failure| with_line_number(&failure, number);
            if self.interrupt.token.is_cancelled() {
                return Err(at_line(interrupted()));
            }
            let next = lines.next(&self.interpreter.grammar.root);
            let next = self.interrupt.token.run_until_cancelled(next).await;
            let Some(line) = next.unwrap_or_else(|| Err(interrupted())).map_err(at_line)? else {
                break;
            };
            // Also with --keep-going: the line may have been meant to begin a transaction.
            let Some(statement) = self.parse(&line).map_err(at_line)? else { continue };
            let has_several_lines = line.trim_end().contains('\n');
            drop(line);
            let is_watch = matches!(&statement.action, Action::Command(it) if matches!(**it, Command::Watch(_)));
            let selects_transaction = matches!(
                statement.action,
                Action::Builtin(Builtin::Begin { .. } | Builtin::Use { .. })
            );
            let open_before = self.interpreter.transactions.names().len();
            match self.run_statement(statement, number).await {
                Ok(Outcome::Quit) => break,
                // Ctrl-C is the normal end of a watch. After any other command it ends the script.
                Ok(_) if is_watch && self.interrupt.token.is_cancelled() => {
                    self.interrupt = Interrupt::new()?;
                }
                Ok(_) => {}
                // One of its lines may have been meant to begin a transaction.
                Err(failure) if has_several_lines && failure.exit == Exit::Usage => {
                    return Err(at_line(failure));
                }
                Err(failure)
                    if !selects_transaction && self.may_continue(&failure, open_before) =>
                {
                    self.report(&at_line(failure));
                }
                Err(failure) => return Err(at_line(failure)),
            }
        }
        Ok(())
    }

    fn parse(&self, line: &str) -> Result<Option<Statement>, Failure> {
        match self.interpreter.parse(line)? {
            Some(statement) if statement.reads_stdin && !self.has_stdin => {
                Err(Failure::usage("stdin is the script; name a file, or run `shell SCRIPT`"))
            }
            statement => Ok(statement),
        }
    }

    fn may_continue(&self, failure: &Failure, open_before: usize) -> bool {
        let transactions = &self.interpreter.transactions;
        let has_ended_one = transactions.names().len() < open_before;
        self.keep_going
            && failure.exit != Exit::Done
            && !self.interrupt.token.is_cancelled()
            && (has_ended_one || !transactions.has_current())
    }

    async fn run_statement(
        &mut self,
        statement: Statement,
        number: u64,
    ) -> Result<Outcome, Failure> {
        let say = |message: &String| eprintln!("rangedb-cli: line {number}: {message}");
        let (outcome, duration) = self.interpreter.run(statement, &self.interrupt.token).await;
        let missing = (outcome == Ok(Outcome::Missing)).then(|| "not found".to_owned());
        [missing, duration.map(duration_text)].iter().flatten().for_each(say);
        outcome
    }
}
