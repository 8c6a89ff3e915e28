//! Parses Debian package indexes (`apt-cache dumpavail`, `Packages`): paragraphs of `Field: value` lines, separated by
//! empty lines.
//!
//! The key of a paragraph is `/packages/NAME/VERSION`. Invariant: the value consists of the bytes of the paragraph with
//! a line feed for each line end, without the empty line after it, unless it is asked for as JSON.

use super::lines::too_long;
use super::object::{json_object, json_string};
use super::{BadRecord, COLUMNS_MAX, Lines, Parsed, RECORD_BYTES_MAX, ReadError, Record, excerpt};

/// The fields that become numbers in JSON. Others stay text even if they are digits, such as a version.
const NUMBER_FIELDS: [&str; 2] = ["size", "installed_size"];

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

/// Reads a paragraph as a JSON object, for queries. `Installed-Size` becomes the member `installed_size`.
pub fn next_as_json(lines: &mut Lines) -> Parsed {
    let Some((line, record)) = next(lines)? else { return Ok(None) };
    let value = to_json(&record.value).map_err(|why| ReadError::bad(line, why))?;
    Ok(Some((line, Record { value: value.into(), ..record })))
}

fn to_json(paragraph: &[u8]) -> Result<Vec<u8>, BadRecord> {
    let text = std::str::from_utf8(paragraph)?;
    let mut fields: Vec<(String, String)> = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        if let (Some(rest), Some((_, value))) = (line.strip_prefix([' ', '\t']), fields.last_mut())
        {
            value.extend((!value.is_empty()).then_some('\n'));
            value.push_str(rest);
            continue;
        }
        let (name, value) =
            line.split_once(':').ok_or_else(|| BadRecord::NotAField(excerpt(line.as_bytes())))?;
        let name = name.trim().to_ascii_lowercase().replace('-', "_");
        if fields.iter().any(|(earlier, _)| *earlier == name) {
            return Err(BadRecord::DuplicateParagraphField(excerpt(name.as_bytes())));
        }
        if fields.len() == COLUMNS_MAX {
            return Err(BadRecord::TooWide { whole: "paragraph", parts: "fields" });
        }
        fields.push((name, value.trim().to_owned()));
    }
    Ok(json_object(fields.iter().map(|(name, value)| {
        let number = value.parse::<u64>().ok().filter(|_| NUMBER_FIELDS.contains(&name.as_str()));
        (name.as_str(), number.map_or_else(|| json_string(value), |it| it.to_string().into_bytes()))
    })))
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
    fn a_paragraph_becomes_an_object_with_numbers_for_sizes() {
        let json = |text: &str| to_json(text.as_bytes()).map(|it| String::from_utf8(it).unwrap());
        assert_eq!(
            json("Version: 3\nInstalled-Size: 012\nSize: big\nTag: \"a\",\n b: c\n").unwrap(),
            r#"{"version":"3","installed_size":12,"size":"big","tag":"\"a\",\nb: c"}"#
        );
        assert!(json("Size: 1\nsize: 2\n").unwrap_err().to_string().contains("`size` twice"));
        assert!(json("Size: 1\nmore\n").unwrap_err().to_string().contains("no field: `more`"));
    }

    #[test]
    fn a_paragraph_without_a_name_is_refused_with_its_line() {
        let error = all("Package: a\nVersion: 1\n\nVersion: 2\nX: y\n").unwrap_err();
        assert!(error.to_string().starts_with("line 4: "), "{error}");
    }
}
