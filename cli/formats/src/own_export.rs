//! Recognises a file of `export` that is imported with the flags of a table.
//!
//! Its values are often JSON already. As a field of a row they would become text, so its records are restored instead.

use super::object::TTL_NAMES;
use super::sheet::MARKS;
use super::{Format, Lines, Objects, ReadError, ReadOptions, SAMPLE_BYTES};

/// Takes the flags for rows out of `options` if the file is an export.
pub fn adjust(
    lines: &mut Lines,
    format: Option<Format>,
    options: &mut ReadOptions,
) -> Result<(), ReadError> {
    if !options.stores_rows() {
        return Ok(());
    }
    let asks_only_for_rows = !options.key_row_number
        && options.types.is_empty()
        && options.key_columns.iter().all(|it| it == "key");
    let sample = lines.peek(SAMPLE_BYTES)?.to_vec();
    let first_line = sample.split(|byte| b"\r\n".contains(byte)).next().unwrap_or_default();
    let is_export = match format {
        None | Some(Format::Csv | Format::Tsv) if is_header(first_line) => {
            if !asks_only_for_rows {
                let why = "this file is an export, whose values would become text; import it without --key-column, \
                           --key-row-number and --type";
                return Err(ReadError::Form(why.to_owned()));
            }
            true
        }
        None | Some(Format::Tsv) => !options.describes_table() && has_json_value(first_line),
        Some(Format::Json | Format::JsonArray) => {
            let first = Objects::new(lines.replay(&sample), false).next_object().ok().flatten();
            first.filter(|it| it.check_fields(&[]).is_ok()).is_some_and(|object| {
                let value = object.text("value").ok().flatten();
                options.infer_types || value.is_some_and(|it| it.starts_with('{'))
            })
        }
        _ => false,
    };
    if is_export && asks_only_for_rows {
        (options.row_as_json, options.infer_types) = (false, false);
        options.key_columns.clear();
    }
    Ok(())
}

fn is_header(line: &[u8]) -> bool {
    let line = String::from_utf8_lossy(line);
    let names = line.split([',', ';', '\t']).map(|name| name.trim_matches('"'));
    names.eq(["key", "value", TTL_NAMES[0], MARKS])
}

fn has_json_value(line: &[u8]) -> bool {
    let cells: Vec<_> = line.splitn(3, |byte| *byte == b'\t').collect();
    matches!(cells[..], [_, [b'{', .., b'}']])
}
