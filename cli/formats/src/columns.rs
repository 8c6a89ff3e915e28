//! Which cells of a row make a record.
//!
//! Invariant: an apostrophe is removed only where the column [`MARKS`] of the same row says so.

use super::key::{self, KeyPart};
use super::object::{TTL_NAMES, decode_base64, json_string, push_string, ttl};
use super::rows::{Cell, Row};
use super::sheet::{self, MARKS};
use super::{BadRecord, ColumnType, MapToVec as _, ReadOptions, Record, excerpt};
use bytes::Bytes;
use std::collections::{HashMap, HashSet};

/// Maximum number of columns that a message lists.
const LISTED_MAX: usize = 6;
const CHOICES: &str = "To query the table, give --prefix NAME/ --infer-types; or give --key-column or \
                       --key-row-number, with --value-column or --row-as-json";

/// The columns of a key or of a value. Each row fills at most one of them.
#[derive(Clone, Copy, Debug, Default)]
struct Field {
    text: Option<usize>,
    base64: Option<usize>,
}

impl Field {
    const fn at(column: usize) -> Self {
        Self { text: Some(column), base64: None }
    }

    fn columns(self) -> impl Iterator<Item = usize> {
        self.text.into_iter().chain(self.base64)
    }

    fn read(self, name: &str, cells: &[Cell], marks: &[&str]) -> Result<Bytes, BadRecord> {
        let cell = |at: Option<usize>| at.and_then(|at| cells.get(at)).map(|cell| &cell.text[..]);
        let has_mark = |mark| marks.iter().any(|word| word.split_once(':') == Some((name, mark)));
        match (cell(self.text), cell(self.base64)) {
            (None, None) => Err(BadRecord::MissingCell(name.to_owned())),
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
            _ => Err(BadRecord::TextAndBase64(name.to_owned())),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Columns {
    /// The names as the header has them, up to the last one that is not empty; none without a header.
    header: Vec<String>,
    /// The same, unless the value is the whole row. Then they are the names of its fields, which differ from each other.
    names: Vec<String>,
    /// Each of these names as JSON, with its colon.
    members: Vec<Vec<u8>>,
    /// Cells beyond this number must be blank, unless `names` has more: a header may end with empty names, whose
    /// fields only the rows that fill them get.
    width: usize,
    /// None if the key is the number of the row.
    keys: Vec<Field>,
    /// `None` if the value is the whole row.
    value: Option<Field>,
    /// One for each column if the value is the whole row. `None` is text whose type is not known yet.
    types: Vec<Option<ColumnType>>,
    ttl: [Option<usize>; 2],
    marks: Option<usize>,
}

/// The columns that the user selects by name.
pub fn selected_names(options: &ReadOptions) -> Vec<&str> {
    let selected = options.key_columns.iter().chain(&options.value_column);
    selected.map(String::as_str).filter(|column| column.parse::<usize>().is_err()).collect()
}

/// True if the row names the selected columns, or else the key and the value.
pub fn is_header(row: &Row, options: &ReadOptions) -> bool {
    let has = |name: &str| row.cells.iter().any(|cell| is_same_name(&name_of(cell), name));
    let has_field = |name: &str| has(name) || has(&format!("{name}_base64"));
    let selected = selected_names(options);
    match selected.is_empty() {
        true => has_field("key") && (options.stores_rows() || has_field("value")),
        false => selected.into_iter().all(has) && (options.stores_rows() || row.width() > 1),
    }
}

/// True if whole rows may take their keys from their numbers, or from a numbered column that this row does not name
/// `key`. The word in another column may be data.
pub fn has_other_key_column(row: &Row, options: &ReadOptions) -> bool {
    if options.key_columns.is_empty() {
        return options.stores_rows() && (options.key_row_number || options.has_types());
    }
    let number = options.key_column_number();
    let cell = number.and_then(|number| row.cells.get(number.checked_sub(1)?));
    options.stores_rows() && cell.is_some_and(|cell| !is_same_name(&name_of(cell), "key"))
}

fn name_of(cell: &Cell) -> String {
    String::from_utf8_lossy(&cell.text).trim().to_owned()
}

fn is_same_name(one: &str, other: &str) -> bool {
    one.to_lowercase() == other.trim().to_lowercase()
}

/// The first few texts, for a message.
pub fn list<'a>(texts: impl Iterator<Item = &'a [u8]>) -> String {
    let mut shown = texts.take(LISTED_MAX + 1).map_to_vec(|text| format!("`{}`", excerpt(text)));
    if let Some(more) = shown.get_mut(LISTED_MAX) {
        "…".clone_into(more);
    }
    shown.join(", ")
}

impl Columns {
    /// Finds the columns from the header of a table, or from a record.
    pub fn find(first: &Row, is_header: bool, options: &ReadOptions) -> Result<Self, BadRecord> {
        let width = match is_header {
            true => first.width(),
            false if options.stores_rows() => first.cells.len(),
            false if options.selects_columns() => first.cells.len().max(2),
            false => first.width().max(2),
        };
        let mut header =
            first.cells.iter().take(if is_header { width } else { 0 }).map_to_vec(name_of);
        let marks = header.iter().position(|name| is_same_name(name, MARKS));
        if marks.is_some() {
            header = header.iter().map_to_vec(|name| sheet::without_apostrophes(name));
        }
        let mut columns = Self { names: header.clone(), header, width, marks, ..Self::default() };
        if options.stores_rows() {
            columns.names.resize(first.cells.len(), String::new());
        }
        let cells = list(first.cells.iter().map(|cell| &cell.text[..]));
        let with_cells = |why: BadRecord| why.hint(format!("the row has {cells}"));
        let keys = columns.select_keys(options).map_err(with_cells)?;
        let value = match options.stores_rows() {
            true => None,
            false => {
                columns.select(options.value_column.as_deref(), "value").map_err(with_cells)?
            }
        };
        let other = |field: Field| Field::at(usize::from(field.columns().any(|at| at == 0)));
        let is_pair =
            first.width().max(if is_header { 0 } else { 2 }) == 2 && !options.stores_rows();
        (columns.keys, columns.value) = match (keys.as_deref(), value) {
            (Some(keys), _) if options.stores_rows() || value.is_some() => (keys.to_vec(), value),
            (Some(&[key]), None) if is_pair => (vec![key], Some(other(key))),
            (None, Some(value)) if is_pair => (vec![other(value)], Some(value)),
            (None, None) if is_pair => (vec![Field::at(0)], Some(Field::at(1))),
            _ => {
                let why = format!("which of the columns {cells} are key and value? {CHOICES}");
                return Err(BadRecord::Invalid(why));
            }
        };
        if options.stores_rows() {
            columns.name_all()?;
            columns.set_types(options).map_err(with_cells)?;
            return Ok(columns);
        }
        for (at, name) in TTL_NAMES.into_iter().enumerate() {
            columns.ttl[at] = columns.position(name)?.filter(|&at| !columns.is_key_or_value(at));
        }
        Ok(columns)
    }

    /// `None` if neither the options nor the header say what the key is.
    fn select_keys(&self, options: &ReadOptions) -> Result<Option<Vec<Field>>, BadRecord> {
        if options.key_columns.is_empty() && !options.key_row_number {
            let named = self.select(None, "key")?.map(|key| vec![key]);
            return Ok(named.or_else(|| options.has_types().then(Vec::new)));
        }
        options.key_columns.iter().map(|column| self.select(Some(column), "key")).collect()
    }

    fn set_types(&mut self, options: &ReadOptions) -> Result<(), BadRecord> {
        let for_all = options.types.iter().rfind(|(column, _)| column == "*").map(|it| it.1);
        let inferred = |at: usize| options.inferred.as_ref()?.types.get(at).copied();
        self.types = (0..self.names.len()).map_to_vec(|at| for_all.or_else(|| inferred(at)));
        for (column, given) in options.types.iter().filter(|(column, _)| column != "*") {
            let at = self.selected_position(column)?;
            self.types[at] = Some(*given);
        }
        Ok(())
    }

    fn select(&self, selected: Option<&str>, name: &str) -> Result<Option<Field>, BadRecord> {
        let Some(selected) = selected else {
            let base64 = self.position(&format!("{name}_base64"))?;
            let field = Field { text: self.position(name)?, base64 };
            return Ok(field.columns().next().map(|_| field));
        };
        Ok(Some(Field::at(self.selected_position(selected)?)))
    }

    fn selected_position(&self, selected: &str) -> Result<usize, BadRecord> {
        let number =
            selected.parse::<usize>().ok().filter(|at| (1..=self.width_max()).contains(at));
        let mut exact = (0..self.names.len()).filter(|&at| self.names[at] == selected);
        let only = exact.next().filter(|_| exact.next().is_none());
        if let Some(at) = number.map(|number| number - 1).or(only) {
            return Ok(at);
        }
        self.position(selected)?.ok_or_else(|| {
            let hint = if selected.contains(',') { " (repeat the flag for several)" } else { "" };
            let name = excerpt(selected.as_bytes());
            BadRecord::Invalid(format!("there is no column `{name}`{hint}"))
        })
    }

    fn position(&self, name: &str) -> Result<Option<usize>, BadRecord> {
        let mut found = (0..self.names.len()).filter(|&at| is_same_name(&self.names[at], name));
        match (found.next(), found.next()) {
            (at, None) => Ok(at),
            _ => Err(BadRecord::DuplicateColumn(excerpt(name.as_bytes()))),
        }
    }

    /// Gives each column a name of its own, for a field of JSON. The first column with a name keeps it.
    fn name_all(&mut self) -> Result<(), BadRecord> {
        if self.names.is_empty() {
            return Err(BadRecord::invalid(
                "--row-as-json needs a first row that names or fills the columns",
            ));
        }
        let mut taken: HashSet<_> = self.names.iter().cloned().collect();
        let (mut kept, mut last_numbers) = (HashSet::new(), HashMap::new());
        for (column, name) in (1..).zip(&mut self.names) {
            let stem = if name.is_empty() { format!("column_{column}") } else { name.clone() };
            if !name.is_empty() && kept.insert(stem.clone()) {
                continue;
            }
            name.clone_from(&stem);
            while !taken.insert(name.clone()) {
                let number = last_numbers.entry(stem.clone()).or_insert(1);
                *number += 1;
                *name = format!("{stem}_{number}");
            }
        }
        self.members = self.names.iter().map_to_vec(|it| [json_string(it), vec![b':']].concat());
        Ok(())
    }

    fn is_key_or_value(&self, at: usize) -> bool {
        self.keys.iter().chain(&self.value).any(|it| it.text == Some(at) || it.base64 == Some(at))
    }

    /// True if the column is part of the record.
    pub fn is_used(&self, at: usize) -> bool {
        let is_extra = self.ttl.contains(&Some(at)) || self.marks == Some(at);
        self.value.is_none() || self.is_key_or_value(at) || is_extra
    }

    /// The names and types of the fields, if the value is the whole row.
    pub fn fields(&self) -> impl Iterator<Item = (&str, Option<ColumnType>)> {
        self.names.iter().map(String::as_str).zip(self.types.iter().copied())
    }

    pub const fn width(&self) -> usize {
        self.width
    }

    fn width_max(&self) -> usize {
        self.width.max(self.names.len())
    }

    /// True if a whole row has the column as a field.
    pub fn is_field(&self, at: usize) -> bool {
        self.marks != Some(at)
    }

    pub const fn is_numbered(&self) -> bool {
        self.keys.is_empty()
    }

    pub fn has_ttl(&self) -> bool {
        self.ttl.iter().any(Option::is_some)
    }

    pub fn shown_header(&self) -> String {
        list(self.header.iter().map(String::as_bytes))
    }

    pub const fn is_exported(&self) -> bool {
        self.marks.is_some()
    }

    /// True if the row has the same names as the header.
    pub fn repeats_header(&self, row: &Row) -> bool {
        let is_same = |(name, cell): (&String, &Cell)| {
            cell.text.trim_ascii().eq_ignore_ascii_case(name.as_bytes())
        };
        row.width() == self.header.len() && self.header.iter().zip(&row.cells).all(is_same)
    }

    pub fn form(&self) -> String {
        let number = |field: Field| field.columns().next().unwrap_or_default() + 1;
        let keys = self.keys.iter().map_to_vec(|key| number(*key).to_string());
        let mut form = match &keys[..] {
            [] => "row numbers as keys, ".to_owned(),
            [only] => format!("keys in column {only}, "),
            several => format!("keys in columns {}, ", several.join(" and ")),
        };
        form += &self.value.map_or_else(
            || "whole rows as JSON values".to_owned(),
            |value| format!("values in column {}", number(value)),
        );
        let ignored = self.names.iter().enumerate().filter(|&(at, _)| !self.is_used(at));
        let ignored = list(ignored.map(|(_, name)| name.as_bytes()));
        let pairs = self.header.iter().zip(&self.names);
        let renamed = pairs.filter(|(written, name)| !written.is_empty() && written != name);
        let renamed = list(renamed.map(|(_, name)| name.as_bytes()));
        for (what, names) in [("ignoring", ignored), ("repeated names stored as", renamed)] {
            if !names.is_empty() {
                form += &format!(", {what} {names}");
            }
        }
        form
    }

    /// Undoes the marks of a query's result. Those of an export remain for [`Self::record`].
    pub fn restore(&self, row: &mut Row) -> Result<(), BadRecord> {
        let Some(cell) = self.marks.and_then(|at| row.cells.get_mut(at)) else { return Ok(()) };
        if self.value.is_some() && !cell.text.first().is_some_and(u8::is_ascii_digit) {
            return Ok(());
        }
        let marks = std::mem::take(&mut cell.text);
        sheet::restore(&mut row.cells, &String::from_utf8_lossy(&marks))
    }

    /// `number` is that of the record, for its key.
    pub fn record(&self, row: &Row, number: u64) -> Result<Record, BadRecord> {
        // Where all lines end with a separator, one too many moves a value below the empty name.
        let is_shifted = row.cells.len() > self.width_max() && row.width() > self.width;
        if is_shifted {
            return Err(BadRecord::Invalid(format!(
                "the row has {} cells, but the table has {} columns; does a value contain the separator? \
                 Then quote it, or give another --separator. If the table begins with a title, use --skip-lines",
                row.cells.len(),
                self.width_max()
            )));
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
            let word = excerpt(mark.as_bytes());
            return Err(BadRecord::Invalid(format!("unknown word `{word}` in {MARKS}")));
        }
        let key = match &self.keys[..] {
            [] => key::of_row_number(number),
            [only] => only.read("key", &row.cells, &marks)?,
            several => {
                let parts = several.iter().map(|field| self.key_part(*field, row));
                key::of_parts(&parts.collect::<Result<Vec<_>, _>>()?)
            }
        };
        let value = match self.value {
            Some(value) => value.read("value", &row.cells, &marks)?,
            None => self.row_as_json(row)?.into(),
        };
        Ok(Record { key, value, ttl: ttl(self.ttl.map(filled))? })
    }

    fn key_part(&self, field: Field, row: &Row) -> Result<KeyPart, BadRecord> {
        let text = field.read("key", &row.cells, &[])?;
        let Some(at) = field.text.filter(|&at| at < self.types.len()) else {
            return Ok(KeyPart::Text(text));
        };
        let mut json = Vec::new();
        self.push_cell(row, at, &mut json)?;
        Ok(KeyPart::new(text, &json))
    }

    fn push_cell(&self, row: &Row, at: usize, json: &mut Vec<u8>) -> Result<(), BadRecord> {
        let Some(cell) = row.cells.get(at) else { return ColumnType::Null.push_json("", json) };
        let text = std::str::from_utf8(&cell.text);
        let text = text.map_err(|_| BadRecord::invalid("a cell is not UTF-8, which JSON needs"))?;
        let column_type = self.types[at].unwrap_or(ColumnType::Text);
        if column_type == ColumnType::Text && cell.is_never_null {
            push_string(json, text);
            return Ok(());
        }
        column_type.push_json(text, json).map_err(|why| {
            let name = excerpt(self.names[at].as_bytes());
            why.hint(format!("mend the cell, or give `{name}` another --type: text, number, decimal-comma or boolean"))
        })
    }

    fn row_as_json(&self, row: &Row) -> Result<Vec<u8>, BadRecord> {
        let bytes = |(name, cell): (&Vec<u8>, &Cell)| name.len() + cell.text.len() + "\"\",".len();
        let mut json =
            Vec::with_capacity(self.members.iter().zip(&row.cells).map(bytes).sum::<usize>() + 1);
        json.push(b'{');
        for at in (0..self.width.max(row.width())).filter(|at| self.is_field(*at)) {
            json.extend((json.len() > 1).then_some(b','));
            json.extend_from_slice(&self.members[at]);
            self.push_cell(row, at, &mut json)?;
        }
        json.push(b'}');
        Ok(json)
    }
}
