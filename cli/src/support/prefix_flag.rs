//! `--prefix` as the users of etcdctl write it: a flag beside the key.
//!
//! | written | means |
//! |---|---|
//! | `delete a/ --prefix --yes` | `delete --prefix a/ --yes` |
//! | `get a/ --prefix --keys-only` | `range --prefix a/ --keys-only` |
//! | `watch --prefix a/` | `watch a/` |
//!
//! Invariant: a line that is valid as it is written keeps its meaning.

use clap::{Arg, Command};
use rangedb_cli_formats::MapToVec as _;

pub const FLAG: &str = "--prefix";

/// A word of the command line, or of a line of the shell.
pub trait Word: Clone {
    /// Empty if the word cannot be a command or an option.
    fn syntax(&self) -> &[u8];
    /// The same word with another text.
    fn with(&self, text: &[u8]) -> Self;
}

impl Word for std::ffi::OsString {
    fn syntax(&self) -> &[u8] {
        self.as_encoded_bytes()
    }

    fn with(&self, text: &[u8]) -> Self {
        std::os::unix::ffi::OsStringExt::from_vec(text.to_vec())
    }
}

/// The positions of the words that matter.
struct Roles<'a> {
    /// The command that the line means.
    command: &'a Command,
    /// A `get`, for which `command` stands.
    get: Option<usize>,
    flag: Option<usize>,
    positionals: Vec<usize>,
}

/// The words as the commands of `root` take them. They do not include the name of the program.
pub fn respelled<W: Word>(root: &Command, mut words: Vec<W>) -> Vec<W> {
    let roles = roles(root, &words.iter().map_to_vec(Word::syntax));
    let Roles { command, get, flag: Some(flag), positionals } = roles else {
        return words;
    };
    let first = command.get_positionals().next().map_or("", |it| it.get_id().as_str());
    let has_option = option(command, b"prefix").is_some();
    let attached = words[flag].syntax().get(FLAG.len() + 1..).map(<[u8]>::to_vec);
    if let Some(get) = get {
        words[get] = words[get].with(command.get_name().as_bytes());
    }
    match (first, has_option, attached, &positionals[..]) {
        ("prefix", false, None, [_]) => drop(words.remove(flag)),
        ("prefix", false, Some(prefix), []) => words[flag] = words[flag].with(&prefix),
        ("key" | "start", true, None, &[key]) => {
            let word = words.remove(key);
            words.insert(if key < flag { flag } else { flag + 1 }, word);
        }
        _ => {}
    }
    words
}

fn roles<'a>(root: &'a Command, words: &[&[u8]]) -> Roles<'a> {
    let mut roles = Roles { command: root, get: None, flag: None, positionals: Vec::new() };
    let mut rest = words.iter().copied().enumerate();
    while let Some((at, word)) = rest.next() {
        let command = roles.command;
        let is_named = |inner: &&Command| {
            let mut names = inner.get_all_aliases().chain([inner.get_name()]);
            names.any(|name| word.eq_ignore_ascii_case(name.as_bytes()))
        };
        let name = word.split(|byte| *byte == b'=').next().unwrap_or_default();
        match word {
            b"--" => roles.positionals.extend(rest.by_ref().map(|(at, _)| at)),
            _ if name.eq_ignore_ascii_case(FLAG.as_bytes()) => roles.flag = Some(at),
            [b'-', b'-', long @ ..] => {
                let option = option(command, long).or_else(|| option(root, long));
                if option.is_some_and(|option| option.get_action().takes_values()) {
                    rest.next();
                }
            }
            [b'-', letter, ..] if letter.is_ascii_alphabetic() => {}
            _ => match command.get_subcommands().find(is_named) {
                Some(inner) => {
                    let many = ["range", "list"].iter().find_map(|it| command.find_subcommand(it));
                    let many = many.filter(|_| inner.get_name() == "get");
                    (roles.command, roles.get) = (many.unwrap_or(inner), many.map(|_| at));
                }
                None => roles.positionals.push(at),
            },
        }
    }
    roles
}

fn option<'a>(command: &'a Command, long: &[u8]) -> Option<&'a Arg> {
    let is_named = |name: &str| name.as_bytes().eq_ignore_ascii_case(long);
    command.get_arguments().find(|option| option.get_long().is_some_and(is_named))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Arguments;
    use clap::CommandFactory as _;
    use std::ffi::{OsStr, OsString};

    #[test]
    fn the_flag_makes_a_prefix_of_the_only_key_and_changes_no_other_line() {
        let root = Arguments::command();
        let meant = |line: &str| {
            respelled(&root, line.split(' ').map(OsString::from).collect()).join(OsStr::new(" "))
        };
        for (line, expected) in [
            ("get a/ --limit 5 --prefix --keys-only", "range --limit 5 --prefix a/ --keys-only"),
            ("--timeout 5s get --prefix --count get", "--timeout 5s range --prefix get --count"),
            ("get --prefix=a/", "range --prefix=a/"),
            ("del -y a/ --prefix", "del -y --prefix a/"),
            ("txn get a/ --prefix --id 7", "txn range --prefix a/ --id 7"),
            ("txn delete a --prefix", "txn delete --prefix a"),
            ("watch --prefix=a/ --limit 1", "watch a/ --limit 1"),
            ("admin reclaim a/ --prefix", "admin reclaim a/"),
            ("admin meta get _/nodes/ --prefix", "admin meta list _/nodes/"),
        ] {
            assert_eq!(meant(line), expected);
        }
        for line in [
            "get -- --prefix",
            "range --prefix --reverse",
            "range --prefix -5 --limit 5",
            "delete a --prefix b",
            "delete --prefix --yes",
            "txn put a --prefix",
            "put a --prefix",
            "export a --prefix",
            "watch --start --prefix",
        ] {
            assert_eq!(meant(line), line);
        }
    }
}
