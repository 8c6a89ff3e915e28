//! Parses `KEY<tab>VALUE` lines with backslash escapes, the output format of `range`. Invariant: unknown escapes are
//! refused.

use super::{BadRecord, Lines, Parsed, ReadError, Record, RowCounts};
use bytes::Bytes;

const RETURNS_END_LINES: &str = " (the file has no line feeds, so carriage returns end its lines; write \\r for one in a value)";

/// Reads a line. Skips and counts those that are empty or have only spaces.
pub fn next(lines: &mut Lines, counts: &mut RowCounts) -> Parsed {
    let mut buffer = Vec::new();
    loop {
        let line = lines.line();
        if !lines.next_line(&mut buffer)? {
            return Ok(None);
        }
        if buffer.iter().any(|&byte| byte != b' ') {
            let hint = if lines.ends_with_return() { RETURNS_END_LINES } else { "" };
            let bad = |why| ReadError::bad(line, format!("{why}{hint}"));
            return Ok(Some((line, parse(&buffer).map_err(bad)?)));
        }
        counts.empty_rows += 1;
    }
}

fn parse(line: &[u8]) -> Result<Record, BadRecord> {
    let tab = line.iter().position(|&byte| byte == b'\t');
    let tab = tab.ok_or_else(|| BadRecord::MissingSeparator("tab".to_owned()))?;
    let (key, value) = (&line[..tab], &line[tab + 1..]);
    if value.contains(&b'\t') {
        return Err(BadRecord::invalid(
            "there is more than one tab; write \\t for a tab in a value",
        ));
    }
    Ok(Record { key: unescape(key)?, value: unescape(value)?, ttl: None })
}

pub fn unescape(text: &[u8]) -> Result<Bytes, BadRecord> {
    unescape_with(text, false)
}

/// Also reads the control characters that PostgreSQL's COPY escapes.
pub fn unescape_copy(text: &[u8]) -> Result<Bytes, BadRecord> {
    unescape_with(text, true)
}

fn unescape_with(text: &[u8], is_copy: bool) -> Result<Bytes, BadRecord> {
    if !text.contains(&b'\\') {
        return Ok(Bytes::copy_from_slice(text));
    }
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.iter().copied();
    while let Some(byte) = rest.next() {
        if byte != b'\\' {
            bytes.push(byte);
            continue;
        }
        bytes.push(match rest.next() {
            Some(b'\\') => b'\\',
            Some(b't') => b'\t',
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b'b') if is_copy => 0x08,
            Some(b'v') if is_copy => 0x0b,
            Some(b'f') if is_copy => 0x0c,
            Some(b'x') => {
                let digits = [rest.next(), rest.next()].map(Option::unwrap_or_default);
                let [byte]: [u8; 1] = hex::FromHex::from_hex(digits)
                    .map_err(|_| BadRecord::invalid("\\x needs two hexadecimal digits"))?;
                byte
            }
            _ => {
                return Err(BadRecord::invalid("invalid escape; use \\\\, \\t, \\n, \\r or \\xHH"));
            }
        });
    }
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::escape;

    #[test]
    fn the_output_of_range_can_be_imported() {
        let all: Vec<u8> = (0..=255).collect();
        for bytes in [&all[..], b"plain", b"", "é\u{1f600}".as_bytes(), b"a\\tb\t\r\n"] {
            let line = format!("k\t{}", escape(bytes));
            assert!(!line.contains('\n'));
            assert_eq!(&parse(line.as_bytes()).unwrap().value[..], bytes);
        }
    }

    #[test]
    fn invalid_records_are_refused() {
        for line in ["key", "a\tb\tc", "a\tb\\", "a\tb\\q", "a\tb\\x1", "a\tb\\xzz"] {
            assert!(parse(line.as_bytes()).is_err(), "{line}");
        }
    }
}
