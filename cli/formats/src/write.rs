//! Writes records in a format.
//!
//! Invariants: `read` returns exactly the records that were written, and a record for which that cannot hold is
//! refused; no cell of CSV or TSV begins like a formula, at whichever separator a spreadsheet splits it, unless the
//! user asks for that.

use super::formula::{FORMULA_STARTS, begins_formula, content, is_negative_number, is_number};
use super::object::{TTL_NAMES, json_object, json_string};
use super::sheet::MARKS;
use super::{Format, Record, deb822, excerpt, printable};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rangedb_json::EntryJson;
use rangedb_json::milliseconds;
use rangedb_types::text::printable_json;
use std::io::{self, Write};

/// The separators at which a spreadsheet may split a line of TSV.
const SEPARATORS: [char; 3] = ['\t', ',', ';'];
/// Ends output that is not whole. It is invalid in every format: it has an open quote, no tab and no colon.
const INCOMPLETE: &[u8] = b"\n\"this export is incomplete\n";
/// Enough for the names and quotes of most records in JSON.
const JSON_FRAME_BYTES: usize = 64;

/// Why a record was not written.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The format cannot express the record.
    #[error("cannot export the key `{key}`: {why}")]
    Unfit { key: String, why: &'static str },
    #[error(transparent)]
    Io(#[from] io::Error),
}

pub struct Writer<W: Write> {
    output: W,
    format: Format,
    records: u64,
    escapes_formulas: bool,
}

impl<W: Write> Writer<W> {
    /// Writes what precedes the records.
    pub fn new(mut output: W, format: Format) -> io::Result<Self> {
        match format {
            Format::JsonArray | Format::Consul => output.write_all(b"[")?,
            Format::Etcd => output.write_all(b"{\"header\":{},\"kvs\":[")?,
            Format::Csv => writeln!(output, "key,value,{},{MARKS}", TTL_NAMES[0])?,
            Format::Json | Format::Tsv | Format::Deb822 => {}
        }
        Ok(Self { output, format, records: 0, escapes_formulas: true })
    }

    /// Makes the lines of TSV those that `range` prints. Otherwise formulas begin with an escape like `\x3d`.
    pub const fn keep_formulas(&mut self) {
        self.escapes_formulas = false;
    }

    /// Writes a record.
    pub fn write(&mut self, record: &Record) -> Result<(), WriteError> {
        let text = text_of(record, self.format, self.records == 0);
        let mut text = text.map_err(|why| WriteError::Unfit { key: excerpt(&record.key), why })?;
        if self.format == Format::Tsv && self.escapes_formulas {
            let line = std::str::from_utf8(&text).expect("TSV escapes what is not UTF-8");
            text = with_escaped_formulas(line).into_bytes();
        }
        self.output.write_all(&text)?;
        self.records += 1;
        Ok(())
    }

    /// Writes what follows the records, and returns the output.
    pub fn finish(self) -> io::Result<W> {
        let end = match self.format {
            Format::JsonArray | Format::Consul => "\n]\n".to_owned(),
            Format::Etcd => format!("\n],\"count\":{}}}\n", self.records),
            Format::Json | Format::Tsv | Format::Csv | Format::Deb822 => String::new(),
        };
        self.end_with(end.as_bytes())
    }

    /// Writes a line that no reader accepts, for output that cannot be taken back.
    pub fn abandon(self) -> io::Result<W> {
        self.end_with(INCOMPLETE)
    }

    fn end_with(mut self, end: &[u8]) -> io::Result<W> {
        self.output.write_all(end)?;
        Ok(self.output)
    }
}

/// A record, with what separates it from the others.
fn text_of(record: &Record, format: Format, is_first: bool) -> Result<Vec<u8>, &'static str> {
    if record.ttl.is_some() && !matches!(format, Format::Json | Format::JsonArray | Format::Csv) {
        return Err(
            "it expires, and the format has no time to live; use JSON or CSV, or --drop-ttl",
        );
    }
    let base64 = |bytes: &[u8]| json_string(&BASE64.encode(bytes));
    let mut text = Vec::with_capacity(record.key.len() + record.value.len() + JSON_FRAME_BYTES);
    match format {
        Format::Json | Format::Tsv | Format::Csv | Format::Deb822 => {}
        _ if is_first => text.push(b'\n'),
        _ => text.extend(b",\n"),
    }
    match format {
        Format::Tsv => push_tsv_line(&mut text, record, is_first),
        Format::Csv => {
            let mut csv =
                csv::WriterBuilder::new().buffer_capacity(text.capacity()).from_writer(text);
            csv.write_record(csv_row(record)).expect("memory takes every write");
            return Ok(csv.into_inner().expect("memory takes every write"));
        }
        Format::Deb822 => return paragraph(record),
        Format::Etcd => {
            let members = [("key", base64(&record.key)), ("value", base64(&record.value))];
            text.extend(json_object(members.into_iter()));
        }
        Format::Consul => {
            let key = std::str::from_utf8(&record.key);
            let key = key.map_err(|_| "the keys of Consul are UTF-8; use JSON or CSV")?;
            let (flags, value) = (b"0".to_vec(), base64(&record.value));
            let members = [("key", json_string(key)), ("flags", flags), ("value", value)];
            text.extend(json_object(members.into_iter()));
        }
        Format::Json | Format::JsonArray => {
            let json = EntryJson::exported(&record.key, &record.value, record.ttl);
            serde_json::to_writer(&mut text, &json).expect("every record has a form in JSON");
            text.extend((format == Format::Json).then_some(b'\n'));
        }
    }
    if format == Format::Tsv || (text.is_ascii() && !text.contains(&0x7f)) {
        return Ok(text);
    }
    Ok(printable_json(&String::from_utf8_lossy(&text)).into_owned().into_bytes())
}

/// A line as `range` prints it, with more escapes where detection would take it for something else than a record.
fn push_tsv_line(text: &mut Vec<u8>, record: &Record, is_first: bool) {
    let (mut key, value) = (printable(&record.key), printable(&record.value));
    let may_be_title = is_first && value.trim().is_empty();
    if key.trim().is_empty() || may_be_title {
        key = key.replace(' ', "\\x20");
    }
    let name = key.trim().trim_matches('"').trim().to_lowercase();
    let is_name = super::Object::RECORD_FIELDS.contains(&name.as_str());
    let is_title = key.starts_with("# ") || (may_be_title && key.starts_with(char::is_uppercase));
    if let Some(first) = key.chars().next().filter(char::is_ascii)
        && first != '\\'
        && (is_name || first == '"' || (is_first && (is_title || name == "sep=")))
    {
        key.replace_range(..1, &format!("\\x{:02x}", u32::from(first)));
    }
    for part in [key.as_str(), "\t", value.as_str(), "\n"] {
        text.extend_from_slice(part.as_bytes());
    }
}

/// Numbers stay as they are in the value. The key is escaped in any case, because another separator joins it to the value.
fn with_escaped_formulas(line: &str) -> String {
    let (mut safe, mut is_in_value) = (String::with_capacity(line.len()), false);
    for part in line.split_inclusive(SEPARATORS) {
        let bare = part.trim_end_matches('\n');
        let is_harmless = match safe.ends_with('\t') {
            true => is_number(bare),
            false => is_in_value && is_negative_number(bare),
        };
        is_in_value |= part.ends_with('\t');
        if is_harmless {
            safe.push_str(part);
            continue;
        }
        let start = content(part);
        let rest = start.strip_prefix(FORMULA_STARTS).unwrap_or(start);
        safe.push_str(&part[..part.len() - start.len()]);
        safe.extend(start[..start.len() - rest.len()].bytes().map(|byte| format!("\\x{byte:02x}")));
        safe.push_str(rest);
    }
    safe
}

/// True if a formula may begin inside a cell of CSV, where no apostrophe is before it.
fn has_inner_formula(text: &str) -> bool {
    let follows_comma =
        |part: &str| part.trim_start().starts_with(FORMULA_STARTS) && !is_negative_number(part);
    text.split([';', '\t', '\r', '\n']).skip(1).any(begins_formula)
        || text.split(',').skip(1).any(follows_comma)
}

fn paragraph(record: &Record) -> Result<Vec<u8>, &'static str> {
    let is_line = |line: &[u8]| {
        line.ends_with(b"\n")
            && !line.iter().any(|byte| b"\r\0".contains(byte))
            && !line.trim_ascii().is_empty()
    };
    let is_paragraph = record.value.first().is_some_and(u8::is_ascii_alphabetic)
        && record.value.split_inclusive(|&byte| byte == b'\n').all(is_line);
    if !is_paragraph || deb822::key_of(&record.value).is_none_or(|key| key != record.key) {
        return Err("its value is not the paragraph of this package; use JSON or CSV");
    }
    Ok([&record.value[..], b"\n"].concat())
}

fn csv_row(record: &Record) -> [String; 4] {
    let mut marks = Vec::new();
    let mut cell = |name: &str, bytes: &[u8]| {
        let is_plain = |text: &&str| {
            let is_hidden =
                |it: char| it == '\u{feff}' || (it.is_control() && !"\t\r\n".contains(it));
            // A row of spaces would be skipped.
            let is_skipped = name != "value" && text.trim().is_empty();
            !(text.contains(is_hidden) || has_inner_formula(text) || is_skipped)
        };
        let mut text = match std::str::from_utf8(bytes).ok().filter(is_plain) {
            Some(text) => text.to_owned(),
            None => {
                marks.push(format!("{name}:base64"));
                BASE64.encode(bytes)
            }
        };
        let is_formula = begins_formula(&text) && !(name == "value" && is_number(&text));
        if text.starts_with(['\t', '\r', '\n']) || is_formula {
            marks.push(format!("{name}:apostrophe"));
            text.insert(0, '\'');
        }
        text
    };
    let (key, value) = (cell("key", &record.key), cell("value", &record.value));
    let ttl = record.ttl.map(|ttl| milliseconds(ttl).to_string());
    [key, value, ttl.unwrap_or_default(), marks.join(" ")]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_formula_behind_the_separator_of_another_language_is_encoded() {
        let marks = |value: &'static str| {
            let [.., marks] = csv_row(&Record { key: "k".into(), value: value.into(), ttl: None });
            marks
        };
        let inner = ["a;=1+1", "a\t @b", "note\n=1+1", "a\r+1", "\t=1", "a;\"=1\"", "a,=1"];
        assert_eq!(inner.map(marks), ["value:base64"; 7]);
        assert_eq!(["a;b=1", "[1,-2]", "a\nb", " =1"].map(marks), ["", "", "", "value:apostrophe"]);
    }
}
