//! Joins the lines of a query.
//!
//! Invariants: a whole query on one line needs no semicolon; a line that begins with a command becomes a part of a
//! query only if that is unfinished and the line is indented further.

use super::arranged::subcommand;
use super::grammar::{begins_clause, begins_query, is_empty_or_comment};
use super::words::{self, Word};
use clap::Command;

/// More than the longest query, so the gateway refuses one that is ended here.
const TEXT_BYTES_MAX: usize = 128 << 10;
/// No query ends with one of these.
const UNFINISHED: [&str; 14] =
    ["where", "and", "or", "not", ",", "=", "<", ">", "+", "-", "*", "/", "%", "|"];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Completeness {
    /// The shell waits for another line.
    #[default]
    Unfinished,
    /// The first line is a whole query. A line that has already arrived may continue it.
    Whole,
    Ended,
}

#[derive(Default)]
pub struct QueryLines {
    pub text: String,
    /// The same query on one line, for the history.
    pub one_line: String,
    pub completeness: Completeness,
    /// The length of the comment or the options at the end of the last line.
    comment_bytes: usize,
    tokens: Tokens,
}

impl QueryLines {
    /// `None` if the line does not begin a query, or is too long for one that continues.
    pub fn begin(line: &str) -> Option<Self> {
        if line.len() > TEXT_BYTES_MAX || !begins_query(&words::each(line).next()?) {
            return None;
        }
        let mut query = Self::default();
        query.append(line, true);
        Some(query)
    }

    /// Adds the line if it belongs to the query. Otherwise the query has ended before it.
    pub fn offer(&mut self, root: &Command, line: &str) -> bool {
        let is_remark = is_empty_or_comment(line);
        if !is_remark
            && words::each(line).next().is_some_and(|word| !self.is_continued_by(root, &word))
        {
            self.completeness = Completeness::Ended;
            return false;
        }
        let is_in_quotes = matches!(self.tokens.closer, Some("'" | "\""));
        self.text.push('\n');
        if is_remark && self.tokens.closer.is_none() && self.text.len() <= TEXT_BYTES_MAX {
            return true;
        }
        self.one_line.truncate(self.one_line.len() - self.comment_bytes);
        self.one_line.push(if is_in_quotes { '\n' } else { ' ' });
        self.append(line, false);
        true
    }

    fn is_continued_by(&self, root: &Command, first: &Word) -> bool {
        let is_indented = first.span.start > self.text.len() - self.text.trim_start().len();
        let option =
            first.bytes.strip_prefix(b"--").and_then(|it| it.split(|byte| *byte == b'=').next());
        let mut options = root.get_arguments().filter_map(clap::Arg::get_long);
        let is_command = subcommand(root, first).is_some()
            || first.is("rangedb-cli")
            || option
                .is_some_and(|name| options.any(|it| name.eq_ignore_ascii_case(it.as_bytes())))
            || (begins_query(first) && !self.text.trim().eq_ignore_ascii_case("explain"));
        match self.completeness {
            Completeness::Unfinished => is_indented || !is_command,
            Completeness::Whole => !is_command && (is_indented || begins_clause(first)),
            Completeness::Ended => false,
        }
    }

    fn append(&mut self, line: &str, is_first: bool) {
        self.comment_bytes = self.tokens.scan(line);
        let is_code = self.comment_bytes == 0 && self.tokens.closer.is_none();
        let continued = line.trim_end().strip_suffix('\\').filter(|_| is_code);
        self.text.push_str(continued.unwrap_or(line));
        self.one_line.push_str(continued.unwrap_or(line));
        self.completeness = if self.tokens.has_semicolon || self.text.len() > TEXT_BYTES_MAX {
            Completeness::Ended
        } else if is_first && continued.is_none() && self.tokens.may_end() {
            Completeness::Whole
        } else {
            Completeness::Unfinished
        };
    }
}

/// As much of SQL as shows where a query may end. The gateway parses it.
#[derive(Default)]
struct Tokens {
    /// What ends the open string, name or comment.
    closer: Option<&'static str>,
    open_parentheses: usize,
    has_prefix: bool,
    has_semicolon: bool,
    is_unfinished: bool,
    /// In lower case.
    last: String,
}

impl Tokens {
    /// Returns the length of the comment at the end of the line.
    fn scan(&mut self, mut rest: &str) -> usize {
        loop {
            if let Some(closer) = self.closer {
                let Some((_, after)) = rest.split_once(closer) else { return 0 };
                (rest, self.closer) = (after, None);
            }
            rest = rest.trim_start();
            let Some(first) = rest.chars().next().filter(|_| !rest.starts_with("--")) else {
                return rest.len();
            };
            if let Some(comment) = rest.strip_prefix("/*") {
                (rest, self.closer) = (comment, Some("*/"));
                continue;
            }
            let word = rest.find(|it: char| !it.is_alphanumeric() && !"_.".contains(it));
            let (token, after) = rest.split_at(word.unwrap_or(rest.len()).max(first.len_utf8()));
            self.add(token.to_ascii_lowercase());
            rest = after;
        }
    }

    fn add(&mut self, token: String) {
        self.is_unfinished = UNFINISHED.contains(&token.as_str());
        match (self.last.as_str(), token.as_str()) {
            (_, "'") => self.closer = Some("'"),
            (_, "\"") => self.closer = Some("\""),
            (_, "(") => self.open_parentheses += 1,
            (_, ")") => self.open_parentheses = self.open_parentheses.saturating_sub(1),
            (_, ";") => self.has_semicolon = true,
            (_, "from") | ("", "describe") => (self.has_prefix, self.is_unfinished) = (true, true),
            ("group" | "order", "by") => self.is_unfinished = true,
            _ => {}
        }
        self.last = token;
    }

    const fn may_end(&self) -> bool {
        self.has_prefix
            && self.closer.is_none()
            && self.open_parentheses == 0
            && !self.is_unfinished
    }
}
