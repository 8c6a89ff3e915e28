//! What Tab offers: commands, options, names of transactions, and keys.
//!
//! Invariants: a search for keys has limits of time and size, and is no part of a transaction; no candidate has a
//! control character.

use super::arranged::Arranged;
use super::grammar::{Grammar, is_operation};
use super::words::{self, Quoting, Word};
use bytes::Bytes;
use futures::TryStreamExt as _;
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::{Client, Error, RangeQuery};
use rangedb_types::text::shortened;
use rustyline::completion::{Completer, Pair};
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};
use std::rc::Rc;
use std::time::Duration;
use tokio::runtime::Handle;

/// The keys that are listed.
const KEYS_MAX: usize = 50;
/// The editor waits at most this long for keys, whose search takes several round trips.
const SEARCH_LIMIT: Duration = Duration::from_secs(3);
/// A longer key is listed without its middle.
const LISTED_BYTES_MAX: usize = 70;
/// Options whose values are keys.
const KEY_OPTIONS: [&str; 4] = ["prefix", "start", "end", "range"];

/// What may stand at the cursor.
#[derive(Debug, PartialEq, Eq)]
enum Expected {
    Key,
    /// Words that have any letter case.
    Names(Vec<String>),
    Transaction,
}

/// The completion for one prompt.
pub struct Completion {
    grammar: Rc<Grammar>,
    client: Option<Client>,
    transactions: Vec<String>,
    runtime: Handle,
}

impl Completion {
    pub fn new(grammar: Rc<Grammar>, client: Option<Client>, transactions: Vec<String>) -> Self {
        Self { grammar, client, transactions, runtime: Handle::current() }
    }

    fn keys(&self, typed: &Word) -> Vec<Pair> {
        let Some(client) = &self.client else { return Vec::new() };
        let search =
            async { tokio::time::timeout(SEARCH_LIMIT, search(client, &typed.bytes)).await };
        let Ok(Ok(keys)) = self.runtime.block_on(search) else { return Vec::new() };
        key_candidates(&keys, typed.quoting != Quoting::Plain)
    }
}

impl Completer for Completion {
    type Candidate = Pair;

    fn complete(
        &self,
        line: &str,
        position: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<Pair>)> {
        let start = line[..position].rfind('\n').map_or(0, |at| at + 1);
        let line = &line[start..position];
        let (before, typed) = split_at_cursor(line);
        let candidates = match expected(&self.grammar, line, &before, &typed) {
            Expected::Key => self.keys(&typed),
            Expected::Names(names) => name_candidates(names, &typed, true),
            Expected::Transaction => name_candidates(self.transactions.clone(), &typed, false),
        };
        Ok((start + typed.span.start, candidates))
    }
}

impl Hinter for Completion {
    type Hint = String;
}

impl Highlighter for Completion {}
impl Validator for Completion {}
impl Helper for Completion {}

/// The complete words, and the one that is being typed, whose quote may be open.
fn split_at_cursor(line: &str) -> (Vec<Word>, Word) {
    let mut words = words::split(line);
    let open = words.iter().position(|word| word.quoting == Quoting::Unclosed);
    if let Some(at) = open.filter(|at| line[words[*at].span.start..].starts_with(['"', '\''])) {
        let span = words[at].span.start..line.len();
        let (bytes, _) = words::unquote(&line.as_bytes()[span.clone()]);
        words.truncate(at);
        return (words, Word { bytes, quoting: Quoting::Unclosed, span });
    }
    let empty = Word { bytes: Vec::new(), quoting: Quoting::Plain, span: line.len()..line.len() };
    let typed = words.pop_if(|word| word.span.end == line.len()).unwrap_or(empty);
    (words, typed)
}

fn expected(grammar: &Grammar, line: &str, before: &[Word], typed: &Word) -> Expected {
    let is_help = before.first().is_some_and(|word| word.is("help"));
    let arranged = Arranged::new(&grammar.root, line, &before[usize::from(is_help)..]);
    if let Some(option) = arranged.unfinished {
        if option.get_long().is_some_and(|long| KEY_OPTIONS.contains(&long)) {
            return Expected::Key;
        }
        let choices = option.get_possible_values();
        return Expected::Names(choices.iter().map_to_vec(|it| it.get_name().to_owned()));
    }
    if typed.quoting == Quoting::Plain && typed.bytes.starts_with(b"-") {
        let options = arranged.command.get_arguments().filter(|it| !it.is_hide_set());
        return Expected::Names(
            options.filter_map(|it| Some(format!("--{}", it.get_long()?))).collect(),
        );
    }
    if is_help || arranged.command.has_subcommands() {
        let commands = arranged.command.get_subcommands().filter(|it| !it.is_hide_set());
        let mut names = Vec::new();
        for command in commands {
            names.push(command.get_name().to_owned());
            names.append(&mut command.get_visible_aliases().map_to_vec(str::to_owned));
        }
        return Expected::Names(names);
    }
    let follows_operation = before.last().is_some_and(is_operation);
    let path = arranged.path.strip_prefix(&["txn"]).unwrap_or(&arranged.path);
    match (path, arranged.positionals.len()) {
        (["put" | "get" | "delete" | "watch" | "incr"], 0) | (["range"], 0 | 1) => Expected::Key,
        (["batch", _], _) if follows_operation => Expected::Key,
        (["batch", "put" | "delete"], _) if !typed.bytes.is_empty() => {
            Expected::Names(vec!["put".to_owned(), "delete".to_owned()])
        }
        (["commit" | "rollback" | "use"], 0) => Expected::Transaction,
        _ => Expected::Names(Vec::new()),
    }
}

/// With `follows_case`, a name is completed in capitals if it was begun with them.
fn name_candidates(mut names: Vec<String>, typed: &Word, follows_case: bool) -> Vec<Pair> {
    let is_upper = follows_case && typed.bytes.last().is_some_and(u8::is_ascii_uppercase);
    let begun = typed.bytes.to_ascii_lowercase();
    names.retain(|name| name.to_ascii_lowercase().as_bytes().starts_with(&begun));
    names.sort_unstable();
    let cased = names.into_iter().map(|name| if is_upper { name.to_uppercase() } else { name });
    cased.map_to_vec(|name| Pair { replacement: format!("{name} "), display: name })
}

/// The first keys with a prefix. If there are more than [`KEYS_MAX`], also the last one, so that the editor inserts
/// only what all of them have in common.
async fn search(client: &Client, prefix: &[u8]) -> Result<Vec<Bytes>, Error> {
    let query = RangeQuery::prefix(prefix.to_vec()).keys_only();
    let mut first = client.range(query.clone().limit(KEYS_MAX as u32 + 1)).await?;
    let mut keys = Vec::new();
    while let Some(entry) = first.try_next().await? {
        keys.push(entry.key);
    }
    if keys.len() > KEYS_MAX
        && let Some(last) = client.range(query.reverse().limit(1)).await?.try_next().await?
    {
        keys[KEYS_MAX] = last.key;
    }
    Ok(keys)
}

fn key_candidates(keys: &[Bytes], is_quoted: bool) -> Vec<Pair> {
    // All have the same form, or they would have no common start.
    let is_quoted = is_quoted || keys.iter().any(|key| words::needs_quotes(key));
    keys.iter().enumerate().map_to_vec(|(at, key)| {
        let word = if is_quoted { words::quoted(key) } else { words::written(key) };
        let gap = if at == KEYS_MAX { "... " } else { "" };
        let display = format!("{gap}{}", shortened(&words::written(key), LISTED_BYTES_MAX));
        Pair { display, replacement: word + " " }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_candidates_depend_on_the_place_in_the_line() {
        let grammar = Grammar::new();
        let offered = |line: &str| {
            let (before, typed) = split_at_cursor(line);
            match expected(&grammar, line, &before, &typed) {
                Expected::Key => format!("key {}", words::quoted(&typed.bytes)),
                Expected::Transaction => "transaction".to_owned(),
                Expected::Names(names) => name_candidates(names, &typed, true)
                    .into_iter()
                    .map(|it| it.replacement)
                    .collect(),
            }
        };
        for (line, candidates) in [
            ("BEN", "BENCH BENCHMARK "),
            ("rol", "rollback "),
            ("ADMIN nod", "nodes "),
            ("help admin nod", "nodes "),
            ("put k v --tt", "--ttl "),
            ("begin --isolation sn", "snapshot "),
            ("GET us", "key \"us\""),
            ("GET \"a b\\x00", "key \"a b\\x00\""),
            ("RANGE a ", "key \"\""),
            ("range --prefix a", "key \"a\""),
            ("txn get a", "key \"a\""),
            ("BATCH PUT a 1 DELETE b", "key \"b\""),
            ("BATCH PUT a 1 DE", "DELETE "),
            ("PUT k va", ""),
            ("COMMIT ", "transaction"),
        ] {
            assert_eq!(offered(line), candidates, "{line}");
        }
    }

    #[test]
    fn keys_are_quoted_alike_if_one_needs_it() {
        let replacements = |keys: [&'static str; 2]| {
            key_candidates(&keys.map(Bytes::from), false)
                .into_iter()
                .map(|it| it.replacement)
                .collect::<String>()
        };
        assert_eq!(replacements(["a1", "a2"]), "a1 a2 ");
        assert_eq!(replacements(["a1", "a\x1b[2J"]), r#""a1" "a\x1b[2J" "#);
    }
}
