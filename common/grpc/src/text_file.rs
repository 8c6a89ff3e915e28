//! Small text files as editors and shells save them: certificates, keys, passwords and settings. It is in this crate
//! because clients need it for their credentials.
//!
//! This module handles encodings, line ends, and the layout of PEM.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::{Path, PathBuf};

/// Maximum size of a file.
pub const BYTES_MAX: u64 = 4 << 20;
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Reads a file or a pipe, and [`decode`]s it.
pub fn read(path: &Path) -> io::Result<String> {
    decode(&read_bytes(path)?)
}

/// Reads a file or a pipe. Fails if it has more than [`BYTES_MAX`] bytes.
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        let why = format!("it is larger than {} MiB", BYTES_MAX >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

/// The path of a file in a folder. If there is none with exactly this name, the case of the letters does not matter.
pub fn find(folder: &Path, name: &str) -> PathBuf {
    let exact = folder.join(name);
    if exact.symlink_metadata().is_ok() {
        return exact;
    }
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let similar = entries.filter(|entry| entry.file_name().eq_ignore_ascii_case(name));
    similar.map(|entry| entry.path()).min().unwrap_or(exact)
}

/// Decodes UTF-8, UTF-16 or UTF-32. The text has no byte order mark, and its lines end with `\n`. An error names the
/// first line that has another encoding.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let mut text = String::with_capacity(bytes.len());
    for character in characters(bytes) {
        let Some(character) = character else {
            let line = with_plain_line_ends(&text).matches('\n').count() + 1;
            let why = format!("line {line} is neither UTF-8 nor UTF-16; save the file as UTF-8");
            return Err(io::Error::new(ErrorKind::InvalidData, why));
        };
        text.push(character);
    }
    text.drain(..text.len() - text.trim_start_matches(BYTE_ORDER_MARK).len());
    Ok(if text.contains('\r') { with_plain_line_ends(&text) } else { text })
}

/// PEM as strict parsers want it: without indentation and empty lines, and also if it was joined from files that have
/// byte order marks or lack their last line end. Text outside the sections may have any encoding.
pub fn decode_pem(bytes: &[u8]) -> String {
    let known = characters(bytes).map(|it| it.unwrap_or(char::REPLACEMENT_CHARACTER));
    let text: String = known.filter(|it| *it != BYTE_ORDER_MARK).collect();
    let text = text.replace("----------BEGIN ", "-----\n-----BEGIN ");
    let lines = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty());
    lines.flat_map(|line| [line, "\n"]).collect()
}

fn with_plain_line_ends(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

/// `None` stands for bytes that are no character. Without a byte order mark, UTF-16 is recognised by the zero byte of
/// its first character.
fn characters(bytes: &[u8]) -> Characters<'_> {
    match bytes {
        [0xff, 0xfe, 0, 0, ..] => utf32(bytes, u32::from_le_bytes),
        [0, 0, 0xfe, 0xff, ..] => utf32(bytes, u32::from_be_bytes),
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => utf16(bytes, u16::from_be_bytes),
        _ => Box::new(
            bytes
                .utf8_chunks()
                .flat_map(|chunk| chunk.valid().chars().map(Some).chain(invalid(chunk.invalid()))),
        ),
    }
}

/// Not a list, which would take four bytes for each character.
type Characters<'a> = Box<dyn Iterator<Item = Option<char>> + 'a>;

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Characters<'_> {
    let (units, rest) = bytes.as_chunks::<2>();
    let characters = char::decode_utf16(units.iter().copied().map(unit)).map(Result::ok);
    Box::new(characters.chain(invalid(rest)))
}

fn utf32(bytes: &[u8], unit: fn([u8; 4]) -> u32) -> Characters<'_> {
    let (units, rest) = bytes.as_chunks::<4>();
    Box::new(units.iter().copied().map(unit).map(char::from_u32).chain(invalid(rest)))
}

fn invalid(bytes: &[u8]) -> Option<Option<char>> {
    (!bytes.is_empty()).then_some(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_and_line_ends_give_the_same_text() {
        for mark in ["", "\u{feff}"] {
            let text = format!("{mark}a\r\nZoë 🔑\rb\n");
            let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.as_bytes(), &little, &big] {
                assert_eq!(decode(bytes).unwrap(), "a\nZoë 🔑\nb\n");
            }
        }
        assert_eq!(decode(b"\xff\xfe\0\0a\0\0\0").unwrap(), "a");
    }

    #[test]
    fn other_bytes_are_refused_with_their_line() {
        for bytes in [&b"a\r\nZo\xeb\n"[..], b"\xff\xfea\0\n\0b"] {
            assert!(decode(bytes).unwrap_err().to_string().starts_with("line 2 "));
        }
        assert_eq!(read(Path::new("/dev/zero")).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }

    #[test]
    fn joined_and_indented_pem_is_repaired() {
        let section = "-----BEGIN A-----\nYQ==\n-----END A-----\n";
        let saved = "\u{feff}  -----BEGIN A-----\r\n \r\n\tYQ== \r\n-----END A-----";
        let joined = format!("{saved}\u{feff}{section}");
        assert_eq!(decode_pem(joined.as_bytes()), section.repeat(2));
    }
}
