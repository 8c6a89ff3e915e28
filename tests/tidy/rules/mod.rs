//! The rules, one per file.

pub mod borders;
pub mod deadlines;
pub mod dependencies;
pub mod docs;
pub mod hooks;
pub mod metrics;
pub mod module_cycles;
pub mod old_levels;
pub mod references;
pub mod retired_names;
pub mod size;
pub mod skipped_tests;
pub mod sleeps;
pub mod unlisted_scripts;
pub mod words;

use std::fmt;

/// One violation of a rule.
#[derive(Debug)]
pub struct Finding {
    pub path: String,
    pub line: usize,
    pub what: String,
}

impl Finding {
    pub fn new(path: &str, line: usize, what: impl Into<String>) -> Self {
        Self { path: path.to_owned(), line, what: what.into() }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.path, self.line, self.what)
    }
}

/// True if `text` contains `word` with no letter, digit or underscore on either side.
pub fn has_word(text: &str, word: &str) -> bool {
    let part = |byte: Option<&u8>| byte.is_some_and(|byte| crate::lexer::is_word(*byte));
    text.match_indices(word).any(|(at, _)| {
        let bytes = text.as_bytes();
        let before = at.checked_sub(1).and_then(|at| bytes.get(at));
        !part(before) && !part(bytes.get(at + word.len()))
    })
}
