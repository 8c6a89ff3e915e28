//! Parses Debian package indexes (`apt-cache dumpavail`, `Packages`): paragraphs of `Field: value` lines, separated by
//! empty lines.
//!
//! Owns: the key of a paragraph, `/packages/NAME/VERSION`. Invariant: the value consists of the bytes of the paragraph
//! with a line feed for each line end, without the empty line after it.

use super::lines::too_long;
use super::{Lines, Parsed, RECORD_BYTES_MAX, ReadError, Record};

/// Reads a paragraph.
pub fn next(lines: &mut Lines) -> Parsed {
    let (mut paragraph, mut text) = (Vec::new(), Vec::new());
    let mut first_line = lines.line();
    loop {
        let line = lines.line();
        let ended = !lines.next_line(&mut text)?;
        match (text.trim_ascii().is_empty(), paragraph.is_empty()) {
            (true, true) if ended => return Ok(None),
            (true, true) => first_line = lines.line(),
            (true, false) => break,
            (false, _) if paragraph.len() > RECORD_BYTES_MAX => return Err(too_long(first_line)),
            (false, _) => {
                paragraph.extend_from_slice(&text);
                paragraph.extend((lines.line() > line).then_some(b'\n'));
            }
        }
    }
    let key = key_of(&paragraph)
        .ok_or_else(|| ReadError::bad(first_line, "the paragraph has no Package or no Version"))?;
    Ok(Some((first_line, Record { key: key.into(), value: paragraph.into(), ttl: None })))
}

/// The key of a paragraph.
pub fn key_of(paragraph: &[u8]) -> Option<Vec<u8>> {
    let field = |name: &[u8]| {
        paragraph.rsplit(|&byte| byte == b'\n').find_map(|line| {
            let (start, value) = line.split_at_checked(name.len())?;
            start.eq_ignore_ascii_case(name).then(|| value.trim_ascii())
        })
    };
    Some([&b"/packages/"[..], field(b"Package:")?, b"/", field(b"Version:")?].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(text: &str) -> Result<Vec<(String, String)>, ReadError> {
        let mut lines = Lines::open(std::io::Cursor::new(text.to_owned()), None)?.0;
        let mut found = Vec::new();
        while let Some((_, record)) = next(&mut lines)? {
            found.push((
                String::from_utf8(record.key.to_vec()).unwrap(),
                String::from_utf8(record.value.to_vec()).unwrap(),
            ));
        }
        Ok(found)
    }

    #[test]
    fn paragraphs_keep_their_bytes() {
        let first = "Package: a\nVersion: 1:2~x\nDescription: long\n text: Package: b\n .\n";
        let second = "Version: 3\nPackage: b";
        let found = all(&format!("\n{first}\n\n{second}")).unwrap();
        assert_eq!(
            found,
            [
                ("/packages/a/1:2~x".to_owned(), first.to_owned()),
                ("/packages/b/3".to_owned(), second.to_owned()),
            ]
        );
        assert!(all("").unwrap().is_empty());
        assert!(all("\n\n").unwrap().is_empty());
    }

    #[test]
    fn a_paragraph_without_a_name_is_refused_with_its_line() {
        let error = all("Package: a\nVersion: 1\n\nVersion: 2\nX: y\n").unwrap_err();
        assert!(error.to_string().starts_with("line 4: "), "{error}");
    }
}
