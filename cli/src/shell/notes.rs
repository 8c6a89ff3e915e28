//! What the shell says about a line that may not mean what its author thinks. Invariant: a note changes no meaning.

use super::arranged::{Arranged, subcommand};
use super::grammar::{Action, begins_query, is_operation};
use super::words::{self, Quoting, Word};
use clap::Command;
use rangedb_types::text::excerpt;

/// Longer data is not repeated in quotes.
const QUOTED_BYTES_MAX: usize = 48;
const NO_END: &str = "a semicolon does not end a command";

/// How the words of a batch, a value or a query were understood.
pub fn on_words(arranged: &Arranged<'_>, action: &Action) -> Option<String> {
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
    Some(format!("{NO_END}, so it is a part of `{}`; {advice}", excerpt(&data.bytes)))
}
