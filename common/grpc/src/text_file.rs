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

/// Decodes UTF-8, or the UTF-16 that a byte order mark announces. The text has no mark, and its lines end with `\n`.
/// Malformed bytes and NUL are an error that names their line.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let text = text.trim_start_matches(BYTE_ORDER_MARK).replace("\r\n", "\n").replace('\r', "\n");
    let is_bad = |it| it == '\0' || (is_malformed && it == char::REPLACEMENT_CHARACTER);
    let Some(at) = text.find(is_bad) else { return Ok(text) };
    let (line, encoding) = (text[..at].matches('\n').count() + 1, encoding.name());
    let why = format!("line {line} is not text in {encoding}; save the file as UTF-8");
    Err(io::Error::new(ErrorKind::InvalidData, why))
}

/// Whether these first bytes of an input may be the byte order mark of UTF-16. UTF-8 never has them.
pub fn begins_as_utf_16(head: &[u8]) -> bool {
    matches!(head, [0xfe | 0xff, ..])
}

/// PEM as strict parsers want it: without indentation and empty lines, and also if it was joined from files that have
/// byte order marks or lack their last line end.
pub fn decode_pem(bytes: &[u8]) -> io::Result<String> {
    let text = decode(bytes)?.replace(BYTE_ORDER_MARK, "");
    let text = text.replace("----------BEGIN ", "-----\n-----BEGIN ");
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    Ok(lines.flat_map(|line| [line, "\n"]).collect())
}

/// Reads a file or a pipe, and returns its [`decode_pem`].
pub fn read_pem(path: &Path) -> io::Result<String> {
    decode_pem(&read_bytes(path)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_and_line_ends_give_the_same_text() {
        let plain = "a\r\nZoë 🔑\u{fffd}\rb\n";
        let marked = format!("\u{feff}{plain}");
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [plain.as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(decode(bytes).unwrap(), "a\nZoë 🔑\u{fffd}\nb\n");
        }
    }

    #[test]
    fn other_bytes_are_refused_with_their_line() {
        for (bytes, words) in [
            (&b"a\r\nZo\xeb\n"[..], "line 2 is not text in UTF-8"),
            (b"\xff\xfea\0\n\0b", "line 2 is not text in UTF-16LE"),
            (b"a\0\n\0", "line 1 is not text in UTF-8"),
            (b"\xff\xfe\0\0a\0\0\0", "line 1 is not text in UTF-16LE"),
        ] {
            for refused in [decode(bytes), decode_pem(bytes)] {
                assert!(refused.unwrap_err().to_string().starts_with(words), "{bytes:?}");
            }
        }
        assert_eq!(read(Path::new("/dev/zero")).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }

    #[test]
    fn joined_and_indented_pem_is_repaired() {
        let section = "-----BEGIN A-----\nYQ==\n-----END A-----\n";
        let saved = "\u{feff}  -----BEGIN A-----\r\n \r\n\tYQ== \r\n-----END A-----";
        let joined = format!("{saved}\u{feff}{section}");
        assert_eq!(decode_pem(joined.as_bytes()).unwrap(), section.repeat(2));
    }
}
