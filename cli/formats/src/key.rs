//! Keys that are made of a row's number, or of several columns.
//!
//! Invariants: different texts or numbers in a column give different keys; numbers sort by their size; the key does not
//! depend on the size of other rows' numbers. Users store these keys, so their form never changes.

use bytes::Bytes;

/// Numbers are padded to this many digits.
const DIGITS: usize = 10;

/// The content of one key column.
pub enum KeyPart {
    Text(Bytes),
    /// As JSON.
    Number(String),
}

impl KeyPart {
    /// A number if `json` is one, and otherwise `text`.
    pub fn new(text: Bytes, json: &[u8]) -> Self {
        match json {
            [b'-' | b'0'..=b'9', ..] => Self::Number(String::from_utf8_lossy(json).into_owned()),
            _ => Self::Text(text),
        }
    }
}

/// The key of a row, without its prefix.
pub fn of_row_number(number: u64) -> Bytes {
    sortable(&number.to_string()).into()
}

/// The number of a row whose key, without its prefix, is `key`.
pub fn row_number(key: &[u8]) -> Option<u64> {
    let is_number = key.len() == DIGITS && key.iter().all(u8::is_ascii_digit);
    str::from_utf8(key).ok().filter(|_| is_number)?.parse().ok()
}

/// Joins the parts with slashes. Only the last one may contain further ones.
pub fn of_parts(parts: &[KeyPart]) -> Bytes {
    let mut key = Vec::<u8>::new();
    for (at, part) in parts.iter().enumerate() {
        key.extend((at > 0).then_some(b'/'));
        match part {
            KeyPart::Number(json) => key.extend_from_slice(sortable(json).as_bytes()),
            KeyPart::Text(text) if at + 1 == parts.len() => key.extend_from_slice(text),
            KeyPart::Text(text) => text.iter().for_each(|byte| match byte {
                b'/' => key.extend_from_slice(b"%2F"),
                b'%' => key.extend_from_slice(b"%25"),
                other => key.push(*other),
            }),
        }
    }
    // Spare capacity would not count towards the memory limits of an import.
    key.into_boxed_slice().into()
}

/// A number of JSON as text that sorts, also before a slash.
///
/// | number | text | |
/// |---|---|---|
/// | -7 | `-9999999992~` | each digit is taken from 9, and the end sorts after any fraction |
/// | 7 | `0000000007` | |
/// | 7.5 | `0000000007_5` | a point would sort before the slash |
/// | 12345678901 | `~12345678901` | one mark for each further digit |
fn sortable(json: &str) -> String {
    let expanded =
        json.parse::<f64>().ok().filter(|it| it.is_finite() && json.contains(['e', 'E']));
    let plain = expanded.map_or_else(|| json.to_owned(), |number| number.to_string());
    let size = plain.trim_start_matches('-');
    let (whole, fraction) = size.split_once('.').unwrap_or((size, ""));
    let fraction = fraction.trim_end_matches('0');
    let (marks, point) = (
        "~".repeat(whole.len().saturating_sub(DIGITS)),
        if fraction.is_empty() { "" } else { "_" },
    );
    let text = format!("{marks}{whole:0>DIGITS$}{point}{fraction}");
    if size == plain || (whole, fraction) == ("0", "") {
        return text;
    }
    let reversed = text.bytes().map(|byte| match byte {
        b'0'..=b'9' => char::from(b'9' - byte + b'0'),
        b'~' => '!',
        other => char::from(other),
    });
    format!("-{}~", String::from_iter(reversed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_sort_by_their_size_in_any_part() {
        let ascending = "-1e30 -10000000000 -9999999999 -10 -1.55 -1.5 -1 -1e-3 0 0.001 1 1.5 1.55 2 10 9999999999 \
                         10000000000 18446744073709551616 18446744073709551617 1E30";
        let numbers = || ascending.split(' ');
        let key = |pair: [&str; 2]| of_parts(&pair.map(|it| KeyPart::Number(it.to_owned())));
        let keys = numbers().flat_map(|first| numbers().map(move |second| key([first, second])));
        assert!(keys.is_sorted_by(|a, b| a < b));
        assert_eq!(key(["-0.0", "1.50"]), key(["0", "15e-1"]));
        assert_eq!(key(["-7", "12345678901.5"]), "-9999999992~/~12345678901_5");
    }
}
