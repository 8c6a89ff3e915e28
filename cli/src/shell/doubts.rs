//! Finds lines that have two readings, so that the shell can refuse them. Quotes decide between the readings.

use super::arranged::{Arranged, subcommand};
use super::grammar::{Action, begins_query, is_operation};
use super::words::{self, Quoting, Word};
use clap::Command;
use rangedb_types::text::excerpt;

/// Longer data is not repeated in quotes.
const QUOTED_BYTES_MAX: usize = 48;
const NO_END: &str = "a semicolon does not end a command";

/// Names a word in a value or a query that may be a misspelt option.
pub fn on_option(line: &str, arranged: &Arranged<'_>) -> Option<String> {
    let doubtful = arranged.doubtful.as_ref()?;
    let word = excerpt(&doubtful.bytes);
    if arranged.path != ["query"] {
        return Some(format!(
            "`{word}` is no option at the end of the line; `HELP PUT` lists them. If it is data, quote the value, or put `--` before it"
        ));
    }
    // Options follow only in the last line.
    let is_comment = line[doubtful.span.end..].trim_end().contains('\n');
    (!is_comment).then(|| {
        format!("`{word}` is no option at the end of the line; `HELP QUERY` lists them. Begin a comment with `-- `")
    })
}

/// Names the second key of `BATCH PUT a b c d`, which may as well be a part of the first value.
pub fn on_pairs(arranged: &Arranged<'_>, action: &Action) -> Option<String> {
    let Action::Batch(writes) = action else { return None };
    let second = writes.get(1).filter(|it| it.value.is_some())?;
    (!arranged.positionals.iter().any(is_operation)).then(|| {
        let word = excerpt(&second.key);
        format!("`{word}` may be a key or a part of a value; write PUT before each key, and quote values that contain blanks")
    })
}

/// Names a semicolon outside quotes that stands where it would end a statement of SQL.
pub fn on_semicolon(
    root: &Command,
    line: &str,
    words: &[Word],
    arranged: &Arranged<'_>,
) -> Option<String> {
    let begins_line = |word: &Word| {
        subcommand(root, word).is_some() || begins_query(word) || word.bytes.starts_with(b"#")
    };
    let data = words.iter().enumerate().find_map(|(at, word)| {
        if !line[word.span.clone()].ends_with(';') {
            return None;
        }
        let rest = arranged.rest_of_line().filter(|rest| rest.span.contains(&word.span.start));
        let Some(rest) = rest else { return Some(word) };
        if arranged.path == ["query"] {
            // Here it is SQL, unless it hides an option.
            return word.is_option().then_some(word);
        }
        let is_last = word.span.end == rest.span.end;
        (is_last || words.get(at + 1).is_some_and(begins_line)).then_some(rest)
    })?;
    let advice = if data.quoting == Quoting::Unclosed || data.is_option() {
        "remove it, or put it inside quotes if it is data".to_owned()
    } else if data.bytes.len() > QUOTED_BYTES_MAX {
        "remove it, or put the whole text in quotes if it is meant".to_owned()
    } else {
        format!("remove it, or quote the text if it is meant: {}", words::quoted(&data.bytes))
    };
    Some(format!("{NO_END}, so it would be a part of `{}`; {advice}", excerpt(&data.bytes)))
}
