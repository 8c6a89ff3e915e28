//! The patterns of `LIKE`, `starts_with` and `contains`.
//!
//! A pattern is cut at each `%`. Its first part must begin the string and its last part must end it. Each of the others
//! takes its leftmost match, so the time is linear in the length of the string.

use crate::limits::WILDCARD_PART_BYTES_MAX;
use std::iter::once;

/// A pattern without `%`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Part {
    /// The bytes before the first `_`.
    head: Vec<u8>,
    /// The bytes after each `_`.
    tails: Vec<Vec<u8>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern {
    first: Part,
    /// The part after each `%`.
    others: Vec<Part>,
}

impl Pattern {
    pub fn starts_with(prefix: &[u8]) -> Self {
        Self { first: Part::literal(prefix), others: vec![Part::default()] }
    }

    pub fn contains(bytes: &[u8]) -> Self {
        Self { first: Part::default(), others: vec![Part::literal(bytes), Part::default()] }
    }

    /// The error says what is wrong with the pattern.
    pub fn like(pattern: &[u8], escape: Option<u8>) -> Result<Self, String> {
        let mut parsed = Self { first: Part::default(), others: Vec::new() };
        let mut bytes = pattern.iter().copied();
        while let Some(byte) = bytes.next() {
            let follows_percent = parsed.others.last() == Some(&Part::default());
            let part = parsed.others.last_mut().unwrap_or(&mut parsed.first);
            match byte {
                _ if Some(byte) == escape => {
                    part.push(bytes.next().ok_or("the pattern ends with its escape character")?);
                }
                b'%' if follows_percent => {}
                b'%' => parsed.others.push(Part::default()),
                b'_' => part.tails.push(Vec::new()),
                _ => part.push(byte),
            }
        }
        parsed.checked()
    }

    fn checked(self) -> Result<Self, String> {
        let mut between = self.others.iter().rev().skip(1);
        if between.any(|part| !part.tails.is_empty() && part.size() > WILDCARD_PART_BYTES_MAX) {
            return Err(format!(
                "between two `%`, a pattern with `_` has at most {WILDCARD_PART_BYTES_MAX} bytes; contains() finds literal text"
            ));
        }
        Ok(self)
    }

    /// The pattern with its literal text changed, which may make it too long.
    pub fn map_text(mut self, change: impl Fn(&[u8]) -> Vec<u8>) -> Result<Self, String> {
        for part in once(&mut self.first).chain(&mut self.others) {
            once(&mut part.head).chain(&mut part.tails).for_each(|it| *it = change(it));
        }
        self.checked()
    }

    /// The bytes with which every match begins.
    pub fn prefix(&self) -> &[u8] {
        &self.first.head
    }

    pub fn matches(&self, text: &[u8]) -> bool {
        let Some(rest) = self.first.strip_start(text) else { return false };
        let Some((last, between)) = self.others.split_last() else { return rest.is_empty() };
        let rest = last.strip_end(rest);
        rest.and_then(|rest| between.iter().try_fold(rest, |rest, part| part.after_first(rest)))
            .is_some()
    }
}

/// False for the later bytes of a character in UTF-8.
pub const fn begins_character(byte: u8) -> bool {
    byte & 0xc0 != 0x80
}

impl Part {
    fn literal(bytes: &[u8]) -> Self {
        Self { head: bytes.to_vec(), tails: Vec::new() }
    }

    fn push(&mut self, byte: u8) {
        self.tails.last_mut().unwrap_or(&mut self.head).push(byte);
    }

    fn size(&self) -> usize {
        self.head.len() + self.tails.iter().map(|tail| tail.len() + 1).sum::<usize>()
    }

    fn strip_start<'a>(&self, text: &'a [u8]) -> Option<&'a [u8]> {
        self.tails.iter().try_fold(text.strip_prefix(&self.head[..])?, |rest, tail| {
            after_character(rest.get(1..)?).strip_prefix(&tail[..])
        })
    }

    fn strip_end<'a>(&self, mut text: &'a [u8]) -> Option<&'a [u8]> {
        for tail in self.tails.iter().rev() {
            text = text.strip_suffix(&tail[..])?;
            let more =
                text.iter().rev().take(3).take_while(|byte| !begins_character(**byte)).count();
            text = &text[..text.len().checked_sub(1)?.saturating_sub(more)];
        }
        text.strip_suffix(&self.head[..])
    }

    /// The text after the first match.
    fn after_first<'a>(&self, text: &'a [u8]) -> Option<&'a [u8]> {
        if self.tails.is_empty() {
            return memchr::memmem::find(text, &self.head).map(|at| &text[at + self.head.len()..]);
        }
        // Shift-And (Baeza-Yates and Gonnet): bit n of the state is set if the last bytes match n + 1 of the part.
        let (mut literals, mut wildcards) = ([0_u64; 256], 0_u64);
        let tails = self.tails.iter().flat_map(|tail| once(None).chain(tail.iter().map(Some)));
        for (at, byte) in self.head.iter().map(Some).chain(tails).enumerate() {
            *byte.map_or(&mut wildcards, |byte| &mut literals[usize::from(*byte)]) |= 1 << at;
        }
        let (mut state, whole) = (0_u64, 1_u64 << (self.size() - 1));
        let end = text.iter().position(|byte| {
            let advanced = (state << 1) | 1;
            // A wildcard takes the first byte of a character, and stays on its other bytes.
            let any = wildcards & if begins_character(*byte) { advanced } else { state };
            state = (advanced & literals[usize::from(*byte)]) | any;
            state & whole != 0
        })?;
        let rest = &text[end + 1..];
        Some(if wildcards & whole == 0 { rest } else { after_character(rest) })
    }
}

/// The text without the bytes that belong to a character before it.
fn after_character(text: &[u8]) -> &[u8] {
    &text[text.iter().take(3).take_while(|byte| !begins_character(**byte)).count()..]
}
