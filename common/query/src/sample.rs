//! The fields of the first rows of a span, for `DESCRIBE`.
//!
//! An ordinary query reads the rows, so nodes of every release can serve it.

use crate::dialect::Dialect;
use crate::fields::{FieldPath, Step};
use crate::json::{string_end, unescape, value_end};
use crate::merger::Cells;
use crate::query::Query;
use crate::types::Types;
use crate::value::Value;
use std::collections::BTreeMap;

/// A sample ends after values of so many bytes, or so many members of objects.
const BYTES_MAX: usize = 4 << 20;
const MEMBERS_MAX: usize = 100_000;
/// Further fields are left out, as are deeper ones and those with longer names.
const LISTED_FIELDS_MAX: usize = 1000;
const DEPTH_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 256;

impl Query {
    /// The text and the parameters of the query whose rows [`Sample::add`] takes.
    pub fn sample_query(&self) -> (String, Vec<String>) {
        // The second column tells a stored object `{"base64": …}` from the cell of a binary value.
        let member = match self.dialect() {
            Dialect::Fifth => "base64",
            Dialect::Sixth => "CASE WHEN typeof(_value) = 'object' THEN base64 END",
        };
        let (rows, parameters) = self.rows_of_span();
        (format!("SELECT _value, {member} {rows} LIMIT {}", Sample::ROWS_MAX), parameters)
    }

    /// `FROM` and `WHERE` for all rows of the span of the first page, for which the caller has the permission, and their
    /// parameters.
    pub(crate) fn rows_of_span(&self) -> (String, Vec<String>) {
        let (filter, bounds) = match self.whole_span() {
            Some(span) if span.end.is_empty() => ("_key >= $1", vec![span.start]),
            Some(span) => ("_key >= $1 AND _key < $2", vec![span.start, span.end]),
            None => ("_key < ''", Vec::new()),
        };
        let parameters = bounds.into_iter().map(|key| Value::String(key.into()).to_json());
        (format!("FROM '' WHERE {filter}"), parameters.collect())
    }
}

/// The value of a row of [`Query::sample_query`] as compact JSON. A text stands for a binary value.
fn sampled_value(cells: &[String]) -> &[u8] {
    match cells {
        [value, member] if !(value.starts_with(r#"{"base64":""#) && member == "null") => {
            value.as_bytes()
        }
        _ => br#""binary""#,
    }
}

#[derive(Debug)]
struct SampledField {
    /// As a query writes it.
    name: String,
    types: Types,
    rows: u64,
    /// The number of the last row that had it: an object may repeat a name.
    last_row: u64,
}

/// The fields of some rows. It does not look into arrays.
#[derive(Debug, Default)]
pub struct Sample {
    /// In the order of their first occurrence.
    fields: Vec<SampledField>,
    positions: BTreeMap<String, usize>,
    rows: u64,
    bytes: usize,
    members: usize,
    omits_fields: bool,
}

impl Sample {
    /// The columns of `DESCRIBE`, and the number of rows that it reads.
    pub const COLUMNS: [&'static str; 3] = ["field", "type", "rows"];
    const ROWS_MAX: u64 = 1000;

    /// True if it takes no more rows.
    pub const fn is_full(&self) -> bool {
        // The other half is for completing the last row.
        self.bytes >= BYTES_MAX || self.members >= MEMBERS_MAX / 2
    }

    /// Adds a row of [`Query::sample_query`].
    pub fn add(&mut self, cells: &[String]) {
        if self.is_full() {
            return;
        }
        let json = sampled_value(cells);
        self.rows += 1;
        self.bytes += json.len();
        if Types::of_json(json) == Types::OBJECT {
            self.omits_fields |= self.add_members(json, &mut FieldPath::default()).is_none();
        } else {
            self.add_field(&FieldPath::default(), json);
        }
    }

    /// `None` if it stops before the end of the object.
    fn add_members(&mut self, object: &[u8], path: &mut FieldPath) -> Option<()> {
        let mut at = 1;
        while object.get(at) == Some(&b'"') {
            self.members += 1;
            (self.members <= MEMBERS_MAX).then_some(())?;
            let colon = string_end(object, at)?.0;
            let end = value_end(object, colon)?;
            let (name, json) = (unescape(&object[at + 1..colon - 1]), object.get(colon + 1..end)?);
            path.0.push(Step::Member(String::from_utf8_lossy(&name).into_owned()));
            if self.add_field(path, json) && Types::of_json(json) == Types::OBJECT {
                self.add_members(json, path)?;
            }
            path.0.pop();
            at = end + 1;
        }
        Some(())
    }

    /// False if the field is left out.
    fn add_field(&mut self, path: &FieldPath, json: &[u8]) -> bool {
        let name = path.to_string();
        let position = self.positions.get(&name).copied().unwrap_or(self.fields.len());
        if position == LISTED_FIELDS_MAX || path.0.len() > DEPTH_MAX || name.len() > NAME_BYTES_MAX
        {
            self.omits_fields = true;
            return false;
        }
        if position == self.fields.len() {
            self.positions.insert(name.clone(), position);
            self.fields.push(SampledField { name, types: Types::NONE, rows: 0, last_row: 0 });
        }
        let field = &mut self.fields[position];
        field.types = field.types.with(Types::of_json(json));
        field.rows += u64::from(field.last_row != self.rows);
        field.last_row = self.rows;
        true
    }

    /// The result of `DESCRIBE`.
    pub fn description(&self) -> Vec<Cells> {
        let text = |text: &str| Value::String(text.as_bytes().into()).to_json();
        let row = |field: &SampledField| {
            vec![text(&field.name), text(&field.types.names()), field.rows.to_string()]
        };
        self.fields.iter().map(row).collect()
    }

    /// What the result of `DESCRIBE` does not cover.
    pub fn notices(&self) -> Vec<String> {
        let mut notices = Vec::new();
        if self.is_full() || self.rows == Self::ROWS_MAX {
            notices.push(format!("the sample ends after row {}; later rows may differ", self.rows));
        }
        if self.omits_fields {
            notices.push(format!(
                "some fields are left out; DESCRIBE lists {LISTED_FIELDS_MAX} fields of up to {DEPTH_MAX} levels and {NAME_BYTES_MAX} bytes"
            ));
        }
        notices
    }
}
