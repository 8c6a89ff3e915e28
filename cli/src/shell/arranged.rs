//! Turns the words of a line into arguments for clap.
//!
//! This module handles letter case, tells options from other words, and joins the value of `PUT` and the text of a
//! query. Invariant: a quoted word is never a command or an option.
//!
//! `Put k hello  world --TTL 5s` becomes `put --ttl 5s -- k "hello  world"`.

use super::outline::WORD_BYTES_MAX;
use super::words::{Quoting, Word};
use clap::{Arg, Command};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

/// The words of a line, sorted by their role.
pub struct Arranged<'a> {
    /// The innermost command that the words name.
    pub command: &'a Command,
    /// The names of the commands that lead to it.
    pub path: Vec<&'a str>,
    /// Commands, and options with their values.
    pub head: Vec<OsString>,
    pub positionals: Vec<Word>,
    /// The last option, if the line ends before its values.
    pub unfinished: Option<&'a Arg>,
    /// The last word in the value of `PUT`, or in a query, that looks like an option.
    pub doubtful: Option<Word>,
    /// False if a quote is not closed, except in the value of `PUT` or in a query.
    pub is_closed: bool,
}

impl<'a> Arranged<'a> {
    /// `root` must be built, so that its commands have the global options.
    pub fn new(root: &'a Command, line: &str, mut words: &[Word]) -> Self {
        let mut arranged = Self {
            command: root,
            path: Vec::new(),
            head: Vec::new(),
            positionals: Vec::new(),
            unfinished: None,
            doubtful: None,
            is_closed: true,
        };
        let mut has_options = true;
        while let Some(word) = words.first() {
            let is_value = arranged.place_of_rest() == Some(arranged.positionals.len());
            let taken = if has_options && word.is("--") {
                has_options = false;
                1
            } else if has_options && arranged.option_length(words).is_some() {
                arranged.take_option(words)
            } else if is_value {
                arranged.take_value(line, words, has_options)
            } else {
                arranged.take_word(word, has_options);
                1
            };
            words = &words[taken..];
        }
        arranged
    }

    /// The arguments without the name of the program.
    pub fn arguments(&self) -> Vec<OsString> {
        let mut arguments = self.head.clone();
        arguments.extend((!self.positionals.is_empty()).then(|| OsString::from("--")));
        for word in &self.positionals {
            arguments.push(word.argument());
        }
        arguments
    }

    /// The value of `PUT`, or the text of a query.
    pub fn rest_of_line(&self) -> Option<&Word> {
        self.positionals.get(self.place_of_rest()?)
    }

    fn place_of_rest(&self) -> Option<usize> {
        match self.path[..] {
            ["put"] => Some(1),
            ["query"] => Some(0),
            _ => None,
        }
    }

    /// The first value of the option with this name.
    pub fn value_of(&self, long: &str) -> Option<&[u8]> {
        self.head.iter().enumerate().find_map(|(at, word)| {
            match word.as_encoded_bytes().strip_prefix(b"--")?.strip_prefix(long.as_bytes())? {
                [] => Some(self.head.get(at + 1)?.as_encoded_bytes()),
                rest => rest.strip_prefix(b"="),
            }
        })
    }

    fn take_word(&mut self, word: &Word, has_options: bool) {
        self.is_closed &= word.quoting != Quoting::Unclosed;
        if let Some(inner) = subcommand(self.command, word) {
            self.path.push(inner.get_name());
            // A batch that begins with a delete may go on with puts, and so have their options.
            let puts =
                self.command.find_subcommand("put").filter(|_| self.path == ["batch", "delete"]);
            self.command = puts.unwrap_or(inner);
            self.head.push(inner.get_name().into());
        } else if self.command.has_subcommands() || (has_options && word.is_option()) {
            // clap names the mistake, and what was probably meant.
            self.head.push(word.argument());
        } else {
            self.positionals.push(word.clone());
        }
    }

    /// The option that the first word names, and the number of words with its values.
    fn option_length(&self, words: &[Word]) -> Option<(&'a Arg, usize)> {
        let word = words.first().filter(|word| word.is_option())?;
        let mut parts = word.bytes.strip_prefix(b"--")?.splitn(2, |byte| *byte == b'=');
        let name = parts.next()?;
        let is_named = |long: &str| long.as_bytes().eq_ignore_ascii_case(name);
        let option = self.command.get_arguments().find(|it| {
            it.get_long().into_iter().chain(it.get_all_aliases().unwrap_or_default()).any(is_named)
        })?;
        let Some(values) = option.get_num_args().filter(|_| parts.next().is_none()) else {
            return Some((option, 1));
        };
        let following = words[1..].iter().take(values.max_values()).enumerate();
        let given = following.take_while(|(at, it)| *at < values.min_values() || !it.is_option());
        Some((option, 1 + given.count()))
    }

    fn take_option(&mut self, words: &[Word]) -> usize {
        let (option, length) = self.option_length(words).expect("the caller has found the option");
        let mut name = words[0].bytes.clone();
        let equals = name.iter().position(|byte| *byte == b'=');
        name[..equals.unwrap_or(words[0].bytes.len())].make_ascii_lowercase();
        self.head.push(OsString::from_vec(name));
        let choices = option.get_possible_values();
        for value in &words[1..length] {
            self.is_closed &= value.quoting != Quoting::Unclosed;
            let choice = choices.iter().find(|choice| value.is(choice.get_name()));
            self.head.push(choice.map_or_else(|| value.argument(), |it| it.get_name().into()));
        }
        let is_short = option.get_num_args().is_some_and(|it| length <= it.min_values());
        self.unfinished = (is_short && equals.is_none()).then_some(option);
        length
    }

    /// Takes the rest of the line, up to an end that consists only of options of the command.
    fn take_value(&mut self, line: &str, words: &[Word], has_options: bool) -> usize {
        // From the end, so that each word is looked at once.
        let mut only_options = vec![has_options; words.len() + 1];
        for from in (0..words.len()).rev() {
            let option = self.option_length(&words[from..]);
            only_options[from] = option.is_some_and(|(_, length)| only_options[from + length]);
        }
        let are_options = |from: &usize| only_options[*from];
        let value = &words[..(1..words.len()).find(are_options).unwrap_or(words.len())];
        let is_doubtful = |it: &&Word| has_options && it.is_option() && it.bytes.starts_with(b"--");
        self.doubtful = value.iter().rfind(is_doubtful).cloned();
        let span = value[0].span.start..value[value.len() - 1].span.end;
        let bytes = match value {
            [only] if only.quoting == Quoting::Quoted => only.bytes.clone(),
            // Enough for the refusal of a value that is too long.
            _ => {
                line.as_bytes()[span.start..span.end.min(span.start + WORD_BYTES_MAX + 1)].to_vec()
            }
        };
        self.positionals.push(Word { bytes, quoting: Quoting::Quoted, span });
        value.len()
    }
}

/// The command below `parent` that the word names, in any letter case.
pub fn subcommand<'a>(parent: &'a Command, word: &Word) -> Option<&'a Command> {
    parent.get_subcommands().find(|command| {
        word.is(command.get_name()) || command.get_all_aliases().any(|alias| word.is(alias))
    })
}
