//! Matches a command line, and tells a request for help from a key or value that looks like one.
//!
//! Invariant: a command that was given data and did nothing does not exit with 0.

use crate::support::{prefix_flag, user_file};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use std::ffi::OsString;

const HINT: &str =
    "nothing was done; put `--` before keys and values that begin with `-`, and options before it";
const PREFIX_TIP: &str =
    "this command takes no --prefix; `get`, `delete`, `range`, `watch`, `import` and `export` do";
const SHEET_TIP: &str = "`query` and `export` take --format csv and --format tsv";

/// Matches a command line, whose first word is the program.
pub fn matches(root: Command, words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let root = &user_file::with_path_parsers(root);
    let parse = |words: &[OsString]| root.clone().try_get_matches_from(words);
    let error = match parse(words) {
        Err(error) if is_information(&error) => error,
        parsed => return parsed.map_err(with_fitting_tip),
    };
    // clap stops at the word that asks, and takes `-host` for `-h` with more letters.
    let asks = |end: &usize| parse(&words[..*end]).is_err_and(|it| is_information(&it));
    let ends: Vec<usize> = (2..=words.len()).collect();
    let Some(&end) = ends.get(ends.partition_point(|end| !asks(end))) else { return Err(error) };
    let (word, before) = (words[end - 1].to_string_lossy(), &words[..end - 1]);
    let message = if word.starts_with('-') && !word.starts_with("--") && word.len() > 2 {
        format!("unexpected argument '{}': {HINT}\n", rangedb_types::text::excerpt(word.as_bytes()))
    } else if has_data(root, before) {
        format!("{HINT}\n\n{}", error.render())
    } else {
        return Err(error);
    };
    Err(clap::Error::raw(ErrorKind::UnknownArgument, message))
}

/// clap would advise passing `--prefix` as a key, and has no advice for `--output csv`.
fn with_fitting_tip(mut error: clap::Error) -> clap::Error {
    let flag = ContextValue::String(prefix_flag::FLAG.to_owned());
    if error.kind() == ErrorKind::UnknownArgument
        && error.get(ContextKind::InvalidArg) == Some(&flag)
    {
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![PREFIX_TIP.into()]));
    }
    let value = error.get(ContextKind::InvalidValue).map(ToString::to_string);
    if error.kind() == ErrorKind::InvalidValue && matches!(value.as_deref(), Some("csv" | "tsv")) {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![SHEET_TIP.into()]));
    }
    error
}

fn is_information(error: &clap::Error) -> bool {
    matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion)
}

/// True if the words give their command a positional argument.
fn has_data(root: &Command, words: &[OsString]) -> bool {
    let root = root.clone().ignore_errors(true);
    let Ok(matches) = root.clone().try_get_matches_from(words) else { return false };
    let (mut command, mut matches) = (&root, &matches);
    while let Some((name, inner)) = matches.subcommand() {
        let Some(subcommand) = command.find_subcommand(name) else { return false };
        (command, matches) = (subcommand, inner);
    }
    let source = |argument: &clap::Arg| matches.value_source(argument.get_id().as_str());
    command.get_positionals().any(|it| source(it) == Some(ValueSource::CommandLine))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arguments::parse;

    fn exit_code(line: &str) -> Option<i32> {
        let words = ["rangedb-cli"].into_iter().chain(line.split(' '));
        parse(&words.map(OsString::from).collect::<Vec<_>>()).err().map(|error| error.exit_code())
    }

    #[test]
    fn data_that_looks_like_a_request_for_help_is_refused() {
        for line in [
            "put k -host=db",
            "put -host=db v",
            "put k -h",
            "put k --help",
            "delete -hello",
            "txn put k -h",
            "admin config set gc_retention -help",
            "-Verbose",
        ] {
            assert_eq!(exit_code(line), Some(2), "{line}");
        }
        for line in [
            "-h",
            "--version",
            "-V",
            "help put",
            "put -h",
            "put --ttl 5s --help",
            "admin config -h",
        ] {
            assert_eq!(exit_code(line), Some(0), "{line}");
        }
        for line in ["put -- k -host=db", "put -- -h --help", "put k help", "range --prefix -host"]
        {
            assert_eq!(exit_code(line), None, "{line}");
        }
    }
}
