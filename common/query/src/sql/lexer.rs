//! Cuts the text of a query into tokens.

use crate::error::QueryError;
use crate::limits::{SQL_BYTES_MAX, TOKENS_MAX};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A keyword, or a name without quotes.
    Word,
    /// In double quotes.
    Name,
    /// In single quotes.
    String,
    Number,
    /// `$` and digits.
    Parameter,
    Symbol,
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token<'a> {
    pub kind: Kind,
    /// As it is written, with its quotes.
    pub text: &'a str,
    pub offset: usize,
}

impl Token<'_> {
    /// True for this keyword, in any case, or this symbol.
    pub fn is(&self, text: &str) -> bool {
        self.text.eq_ignore_ascii_case(text)
    }

    /// The text without its quotes. Inside them, a quote is written twice.
    pub fn content(&self) -> String {
        match self.kind {
            Kind::Name => self.text[1..self.text.len() - 1].replace("\"\"", "\""),
            Kind::String => self.text[1..self.text.len() - 1].replace("''", "'"),
            _ => self.text.to_owned(),
        }
    }
}

pub fn begins_word(character: char) -> bool {
    character.is_alphabetic() || character == '_'
}

pub fn continues_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// All tokens, of which the last is `End`.
pub fn tokens(sql: &str) -> Result<Vec<Token<'_>>, QueryError> {
    if sql.len() > SQL_BYTES_MAX {
        let message = format!("a query has at most {} KiB of text", SQL_BYTES_MAX >> 10);
        return Err(QueryError::at(sql, SQL_BYTES_MAX, message));
    }
    let (mut tokens, mut rest) = (Vec::new(), sql.trim_start_matches('\u{feff}'));
    loop {
        rest = rest.trim_start();
        let offset = sql.len() - rest.len();
        let refuse = |message: &str| QueryError::at(sql, offset, message);
        if rest.starts_with("--") {
            rest = rest.trim_start_matches(|character| character != '\n' && character != '\r');
            continue;
        }
        if let Some(comment) = rest.strip_prefix("/*") {
            rest = comment.split_once("*/").ok_or_else(|| refuse("this comment has no end"))?.1;
            continue;
        }
        let (kind, length) = first_token(rest).map_err(refuse)?;
        tokens.push(Token { kind, text: &rest[..length], offset });
        if kind == Kind::End {
            return Ok(tokens);
        }
        if tokens.len() > TOKENS_MAX {
            return Err(refuse(&format!(
                "a query has at most {TOKENS_MAX} tokens; pass a long list as an array: IN ($1)"
            )));
        }
        rest = &rest[length..];
    }
}

/// The kind and the length of the token with which the text begins.
fn first_token(text: &str) -> Result<(Kind, usize), &'static str> {
    const PAIRS: [&str; 8] = ["<=", ">=", "<>", "!=", "==", "||", "::", "->"];
    let Some(first) = text.chars().next() else { return Ok((Kind::End, 0)) };
    let digit_follows = text.as_bytes().get(1).is_some_and(u8::is_ascii_digit);
    Ok(match first {
        '\'' => (Kind::String, quoted_len(text, '\'').ok_or("this string has no closing quote")?),
        '"' => (Kind::Name, quoted_len(text, '"').ok_or("this name has no closing quote")?),
        '$' if digit_follows => (Kind::Parameter, 1 + word_len(&text[1..])),
        '0'..='9' => (Kind::Number, number_len(text)),
        '.' if digit_follows => (Kind::Number, number_len(text)),
        _ if begins_word(first) => (Kind::Word, word_len(text)),
        _ if PAIRS.iter().any(|pair| text.starts_with(pair)) => (Kind::Symbol, 2),
        _ => (Kind::Symbol, first.len_utf8()),
    })
}

fn word_len(text: &str) -> usize {
    text.find(|character| !continues_word(character)).unwrap_or(text.len())
}

/// Includes letters that follow, so that `1x` is a wrong number and not two tokens.
fn number_len(text: &str) -> usize {
    let mut length = word_len(text);
    if text[length..].starts_with('.') {
        length += 1 + word_len(&text[length + 1..]);
    }
    if text[..length].ends_with(['e', 'E']) && text[length..].starts_with(['+', '-']) {
        length += 1 + word_len(&text[length + 1..]);
    }
    length
}

fn quoted_len(text: &str, quote: char) -> Option<usize> {
    let mut length = 0;
    while text[length..].starts_with(quote) {
        length += 2 + text[length + 1..].find(quote)?;
    }
    Some(length)
}
