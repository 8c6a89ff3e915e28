//! Which cells of a row make a record.
//!
//! Invariant: an apostrophe is removed only where the column [`MARKS`] of the same row says so.

use super::object::{TTL_NAMES, decode_base64, json_object, json_string, ttl};
use super::rows::{Cell, Row};
use super::{ReadOptions, Record, excerpt};
use bytes::Bytes;
use std::collections::HashSet;

/// The column in which `export` says how it changed the other cells: words like `key:base64` and `value:apostrophe`.
pub const MARKS: &str = "rangedb-escapes";
/// Maximum number of columns that a message lists.
const LISTED_MAX: usize = 6;

/// The columns of a key or of a value. Each row fills at most one of them.
#[derive(Clone, Copy, Debug, Default)]
struct Field {
    text: Option<usize>,
    base64: Option<usize>,
}

impl Field {
    fn columns(self) -> impl Iterator<Item = usize> {
        self.text.into_iter().chain(self.base64)
    }

    fn read(self, name: &str, cells: &[Cell], marks: &[&str]) -> Result<Bytes, String> {
        let cell = |at: Option<usize>| at.and_then(|at| cells.get(at)).map(|cell| &cell.text[..]);
        let has_mark = |mark| marks.iter().any(|word| word.split_once(':') == Some((name, mark)));
        match (cell(self.text), cell(self.base64)) {
            (None, None) => {
                Err(format!("there is no cell for the {name}; is a separator missing?"))
            }
            (Some(mut text), None | Some([])) => {
                if has_mark("apostrophe") {
                    // A spreadsheet may have removed it already.
                    text = text.strip_prefix(b"'").unwrap_or(text);
                }
                if has_mark("base64") {
                    decode_base64(name, text)
                } else {
                    Ok(text.to_vec().into())
                }
            }
            (None | Some([]), Some(text)) => decode_base64(&format!("{name}_base64"), text),
            _ => Err(format!("use either `{name}` or `{name}_base64`")),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Columns {
    /// The names in the header; none without one.
    names: Vec<String>,
    /// Cells beyond this number must be blank.
    width: usize,
    key: Field,
    /// `None` if the value is the whole row.
    value: Option<Field>,
    ttl: [Option<usize>; 2],
    marks: Option<usize>,
}

/// The columns that the user selects by name.
pub fn selected_names(options: &ReadOptions) -> Vec<&str> {
    let selected = [&options.key_column, &options.value_column].into_iter().flatten();
    selected.map(String::as_str).filter(|column| column.parse::<usize>().is_err()).collect()
}

/// True if the row names the selected columns, or else the key and the value.
pub fn is_header(row: &Row, options: &ReadOptions) -> bool {
    let has = |name: &str| row.cells.iter().any(|cell| is_same_name(&name_of(cell), name));
    let has_field = |name: &str| has(name) || has(&format!("{name}_base64"));
    let selected = selected_names(options);
    match selected.is_empty() {
        true => has_field("key") && (options.row_as_json || has_field("value")),
        false => selected.into_iter().all(has) && (options.row_as_json || row.width() > 1),
    }
}

/// True if `--row-as-json` takes its keys from a numbered column that this row does not name `key`. The word in another
/// column may be data.
pub fn has_other_key_column(row: &Row, options: &ReadOptions) -> bool {
    let number = options.key_column.as_ref().and_then(|it| it.parse::<usize>().ok());
    let cell = number.and_then(|number| row.cells.get(number.checked_sub(1)?));
    options.row_as_json && cell.is_some_and(|cell| !is_same_name(&name_of(cell), "key"))
}

fn name_of(cell: &Cell) -> String {
    String::from_utf8_lossy(&cell.text).trim().to_owned()
}

fn is_same_name(one: &str, other: &str) -> bool {
    one.to_lowercase() == other.trim().to_lowercase()
}

/// The first few texts, for a message.
pub fn list<'a>(texts: impl Iterator<Item = &'a [u8]>) -> String {
    let mut shown: Vec<_> =
        texts.take(LISTED_MAX + 1).map(|text| format!("`{}`", excerpt(text))).collect();
    if let Some(more) = shown.get_mut(LISTED_MAX) {
        "…".clone_into(more);
    }
    shown.join(", ")
}

impl Columns {
    /// Finds the columns from the first row of a table.
    pub fn find(first: &Row, is_header: bool, options: &ReadOptions) -> Result<Self, String> {
        let width = if is_header { first.width() } else { first.width().max(2) };
        let names = first.cells.iter().take(if is_header { width } else { 0 }).map(name_of);
        let mut columns = Self { names: names.collect(), width, ..Self::default() };
        let cells = list(first.cells.iter().map(|cell| &cell.text[..]));
        if !is_header && options.selects_columns() {
            columns.width = width.max(first.cells.len());
        }
        let select = |column: &Option<String>, name| {
            let field = columns.select(column.as_deref(), name);
            field.map_err(|why| format!("{why}; the row has {cells}"))
        };
        let key = select(&options.key_column, "key")?;
        let value =
            if options.row_as_json { None } else { select(&options.value_column, "value")? };
        let only = |at| Field { text: Some(at), base64: None };
        let other = |field: Field| only(usize::from(field.columns().any(|at| at == 0)));
        (columns.key, columns.value) = match (key, value) {
            (Some(key), _) if options.row_as_json => (key, None),
            (Some(key), Some(value)) => (key, Some(value)),
            (Some(key), None) if width == 2 => (key, Some(other(key))),
            (None, Some(value)) if width == 2 => (other(value), Some(value)),
            (None, None) if width == 2 && !options.row_as_json => (only(0), Some(only(1))),
            _ => {
                return Err(format!(
                    "which of the columns {cells} are key and value? Give --key-column with \
                     --value-column or --row-as-json"
                ));
            }
        };
        if options.row_as_json {
            columns.name_all()?;
            return Ok(columns);
        }
        for (at, name) in TTL_NAMES.into_iter().enumerate() {
            columns.ttl[at] = columns.position(name)?.filter(|&at| !columns.is_key_or_value(at));
        }
        columns.marks = columns.position(MARKS)?;
        Ok(columns)
    }

    fn select(&self, selected: Option<&str>, name: &str) -> Result<Option<Field>, String> {
        let Some(selected) = selected else {
            let base64 = self.position(&format!("{name}_base64"))?;
            let field = Field { text: self.position(name)?, base64 };
            return Ok(field.columns().next().map(|_| field));
        };
        let number = selected.parse::<usize>().ok().filter(|at| (1..=self.width).contains(at));
        match number.map(|number| number - 1).or(self.position(selected)?) {
            None => Err(format!("there is no column `{}`", excerpt(selected.as_bytes()))),
            text => Ok(Some(Field { text, base64: None })),
        }
    }

    fn position(&self, name: &str) -> Result<Option<usize>, String> {
        let mut found = (0..self.names.len()).filter(|&at| is_same_name(&self.names[at], name));
        match (found.next(), found.next()) {
            (at, None) => Ok(at),
            _ => Err(format!("two columns are named `{}`", excerpt(name.as_bytes()))),
        }
    }

    /// Gives each column a name of its own, for a field of JSON.
    fn name_all(&mut self) -> Result<(), String> {
        let mut seen = HashSet::new();
        for (number, name) in (1..).zip(&mut self.names) {
            if name.is_empty() {
                *name = format!("column_{number}");
            }
            if !seen.insert(name.clone()) {
                return Err(format!("two columns are named `{}`", excerpt(name.as_bytes())));
            }
        }
        if seen.is_empty() {
            return Err("--row-as-json needs a header for the names of the fields".to_owned());
        }
        Ok(())
    }

    fn is_key_or_value(&self, at: usize) -> bool {
        self.key.columns().chain(self.value.unwrap_or_default().columns()).any(|it| it == at)
    }

    /// True if the column is part of the record.
    pub fn is_used(&self, at: usize) -> bool {
        let is_extra = self.ttl.contains(&Some(at)) || self.marks == Some(at);
        self.value.is_none() || self.is_key_or_value(at) || is_extra
    }

    pub const fn width(&self) -> usize {
        self.width
    }

    pub const fn is_exported(&self) -> bool {
        self.marks.is_some()
    }

    /// True if the row has the same names as the header.
    pub fn repeats_header(&self, row: &Row) -> bool {
        let is_same = |(name, cell): (&String, &Cell)| {
            cell.text.trim_ascii().eq_ignore_ascii_case(name.as_bytes())
        };
        row.width() == self.names.len() && self.names.iter().zip(&row.cells).all(is_same)
    }

    pub fn form(&self) -> String {
        let number = |field: Field| field.columns().next().unwrap_or_default() + 1;
        let mut form = format!("keys in column {}, ", number(self.key));
        form += &self.value.map_or_else(
            || "whole rows as JSON values".to_owned(),
            |value| format!("values in column {}", number(value)),
        );
        let ignored = self.names.iter().enumerate().filter(|&(at, _)| !self.is_used(at));
        let ignored = list(ignored.map(|(_, name)| name.as_bytes()));
        if ignored.is_empty() { form } else { format!("{form}, ignoring {ignored}") }
    }

    pub fn record(&self, row: &Row) -> Result<Record, String> {
        if row.width() > self.width {
            return Err(format!(
                "the row has {} cells, but the table has {} columns; does a value contain the separator?",
                row.width(),
                self.width
            ));
        }
        let filled = |at: Option<usize>| {
            row.cells.get(at?).map(|cell| cell.text.trim_ascii()).filter(|text| !text.is_empty())
        };
        let marks = String::from_utf8_lossy(filled(self.marks).unwrap_or_default());
        let marks: Vec<_> = marks.split_whitespace().take(LISTED_MAX).collect();
        let is_known = |mark: &&str| {
            matches!(mark.split_once(':'), Some(("key" | "value", "base64" | "apostrophe")))
        };
        if let Some(mark) = marks.iter().find(|mark| !is_known(mark)) {
            return Err(format!("unknown word `{}` in {MARKS}", excerpt(mark.as_bytes())));
        }
        let key = self.key.read("key", &row.cells, &marks)?;
        let value = match self.value {
            Some(value) => value.read("value", &row.cells, &marks)?,
            None => self.row_as_json(row)?.into(),
        };
        Ok(Record { key, value, ttl: ttl(self.ttl.map(filled))? })
    }

    fn row_as_json(&self, row: &Row) -> Result<Vec<u8>, String> {
        if row.cells.len() < self.width {
            let (cells, width) = (row.cells.len(), self.width);
            return Err(format!("the row has {cells} cells, but the table has {width} columns"));
        }
        let texts = row.cells.iter().map(|cell| std::str::from_utf8(&cell.text).map(json_string));
        let texts: Result<Vec<_>, _> = texts.collect();
        let texts = texts.map_err(|_| "a cell is not UTF-8, which JSON needs")?;
        Ok(json_object(self.names.iter().map(String::as_str).zip(texts)))
    }
}
