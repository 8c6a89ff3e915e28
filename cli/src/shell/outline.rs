//! The words of a line that decide what it means.
//!
//! A word takes some 60 bytes, and a value or a batch may have millions. So of a long line only the first words are
//! kept, the last one, and the options with their neighbours. Invariant: a word that is left out is neither an option
//! nor the value of one, and neither begins nor ends the value of `PUT`.

use super::words::{self, Word};
use crate::support::exit::Failure;
use rangedb_types::limits::{BATCH_WRITES_MAX, VALUE_BYTES_MAX};

/// These words are always kept.
const FIRST_WORDS: usize = 10_000;
/// Enough for the values of an option, a key, and the first word of its value.
const WORDS_AFTER_OPTION: usize = 4;
const KEPT_WORDS_MAX: usize = 100_000;
/// The largest value in base64.
pub const WORD_BYTES_MAX: usize = VALUE_BYTES_MAX.div_ceil(3) * 4;

pub struct Outline {
    pub words: Vec<Word>,
    /// The number of words that were left out.
    pub omitted: usize,
}

impl Outline {
    pub fn of(line: &str) -> Result<Self, Failure> {
        let mut outline = Self { words: Vec::new(), omitted: 0 };
        let (mut kept_before, mut previous) = (FIRST_WORDS, None);
        for (at, word) in words::each(line).enumerate() {
            if word.bytes.len() > WORD_BYTES_MAX {
                return Err(too_long());
            }
            if word.is_option() || word.is("--") {
                kept_before = kept_before.max(at + 1 + WORDS_AFTER_OPTION);
            }
            if at < kept_before {
                outline.words.extend(previous.take());
                outline.words.push(word);
            } else if previous.replace(word).is_some() {
                outline.omitted += 1;
            }
            if outline.words.len() > KEPT_WORDS_MAX {
                return Err(Failure::usage(
                    "the line has too many options; divide it, or quote values that contain options",
                ));
            }
        }
        outline.words.extend(previous);
        Ok(outline)
    }

    /// False if the line has more words than any batch: three for each write.
    pub const fn may_be_batch(&self) -> bool {
        self.omitted <= 3 * BATCH_WRITES_MAX
    }

    /// The positional arguments of the whole line, given those among the kept words.
    pub fn all_positionals(&self, line: &str, kept: &[Word]) -> impl Iterator<Item = Word> {
        let is_among = |words: &[Word], word: &Word| {
            words.binary_search_by_key(&word.span.start, |it| it.span.start).is_ok()
        };
        words::each(line).filter(move |word| is_among(kept, word) || !is_among(&self.words, word))
    }
}

pub fn too_long() -> Failure {
    let most = VALUE_BYTES_MAX >> 20;
    Failure::usage(format!("the line is too long for its command; a value has at most {most} MiB"))
}
