//! Notices: the likely mistakes of a valid query, such as a misspelled field or a number that is stored as text.
//!
//! Nodes report the types of the fields in the rows that they examine. With an index or a limit these are few or none,
//! so a finding is checked against a [`Sample`], which also has the names to suggest.
//!
//! Invariants: a notice never changes a result; a field has at most one.

mod usage;

use crate::expression::Origins;
use crate::fields::{FieldPath, Step};
use crate::limits::JSON_DEPTH_MAX;
use crate::query::Query;
use crate::sample::{Sample, sampled_value};
use crate::types::{FieldTypes, Types};
use rangedb_types::text::{excerpt, printable, shortened};
use usage::{Mismatch, Usage, Usages};

/// One more notice lists the names of further fields.
const FIELD_NOTICES_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 100;
const CAST_RULE: &str =
    "it reads only the number at the start of a text, so '1,50' is 1 and 'n/a' is 0";

/// What is wrong with a field in all rows so far.
#[derive(Clone, Copy)]
enum Finding {
    Missing,
    /// It never has one of these types, which this usage needs.
    WrongType(Types, Usage),
    OrderedAsText,
    /// A `CAST` to a number has dropped characters of it.
    Cut,
    /// It has several types, and the query does not convert them.
    Mixed,
}

/// Makes the notices of a query that has ended.
#[derive(Debug)]
pub struct Notices<'q> {
    query: &'q Query,
    usages: Usages,
    /// Of the examined rows and of the sample.
    types: FieldTypes,
    rows_examined: u64,
    sample: Sample,
}

impl<'q> Notices<'q> {
    pub const SAMPLE_ROWS_MAX: u64 = 100;

    pub fn new(query: &'q Query, types: FieldTypes, rows_examined: u64) -> Self {
        Self { query, usages: Usages::new(query), types, rows_examined, sample: Sample::default() }
    }

    /// True while another row could change the notices.
    pub fn wants_sample(&self) -> bool {
        let is_open = |(_, finding)| !matches!(finding, Finding::Cut | Finding::Mixed);
        !self.sample.is_full() && self.findings().any(is_open)
    }

    /// Adds a row of [`Query::sample_query`].
    pub fn add_to_sample(&mut self, cells: &[String]) {
        let fields = &self.query.fields;
        self.types.add_row(&fields.extract(sampled_value(cells)), fields.paths().len());
        self.sample.add(cells);
    }

    /// The notices, without control characters.
    pub fn finish(self) -> Vec<String> {
        let mut notices = Vec::from_iter(self.usages.first_mismatch.map(notice_of_mismatch));
        if self.query.has_cut_constant || self.types.is_cut(None, self.field_count()) {
            notices.push(format!(
                "CAST has dropped characters of `_key`, a constant or a parameter: {CAST_RULE}"
            ));
        }
        let rows = match (self.rows_examined, self.sample.rows) {
            (0, 0) => return notices,
            (0, _) => "a sample of the first rows",
            _ => "the rows examined",
        };
        let mut findings = self.findings();
        let first = findings.by_ref().take(FIELD_NOTICES_MAX);
        notices.extend(first.map(|(field, finding)| self.notice(field, finding, rows)));
        let more: Vec<_> = findings.map(|(field, _)| format!("`{}`", self.name(field))).collect();
        if !more.is_empty() {
            notices.push(format!("also check the names and types of {}", more.join(", ")));
        }
        notices
    }

    /// `rows` says where the finding was made.
    fn notice(&self, field: usize, finding: Finding, rows: &str) -> String {
        let (name, types) = (self.name(field), self.types_of(field));
        let (fact, advice) = match finding {
            Finding::Missing => {
                (format!("`{name}` does not occur in {rows}"), Some(self.advice_if_missing(field)))
            }
            Finding::WrongType(wanted, usage) => (
                format!(
                    "`{name}` is used as {}, but its type in {rows} is {}",
                    wanted.names(),
                    types.names()
                ),
                advice_on_type(&name, types, wanted, usage),
            ),
            Finding::OrderedAsText => (
                format!(
                    "`{name}` has numbers as text in {rows}, and as text '9' is greater than '10'"
                ),
                Some(advice_to_convert(&name, types)),
            ),
            Finding::Cut => (
                format!("CAST has dropped characters of `{name}` in {rows}: {CAST_RULE}"),
                Some(advice_to_convert(&name, types)),
            ),
            Finding::Mixed => (
                format!(
                    "`{name}` has mixed types in {rows}: {}. A comparison, sum or avg leaves out the values of \
                     other types, and these sort and group apart",
                    types.names()
                ),
                (types.has_any(Types::NUMBER) && types.has_any(Types::TEXT))
                    .then(|| advice_to_convert(&name, types)),
            ),
        };
        match advice {
            Some(advice) => format!("{fact}; {advice}"),
            None => fact,
        }
    }

    fn field_count(&self) -> usize {
        self.query.fields.paths().len()
    }

    fn types_of(&self, field: usize) -> Types {
        self.types.of(field, self.field_count())
    }

    fn name(&self, field: usize) -> String {
        shown(&self.path(field).to_string())
    }

    fn path(&self, field: usize) -> &FieldPath {
        &self.query.fields.paths()[field]
    }

    fn findings(&self) -> impl Iterator<Item = (usize, Finding)> {
        (0..self.field_count()).filter_map(|field| Some((field, self.finding(field)?)))
    }

    fn finding(&self, field: usize) -> Option<Finding> {
        let types = self.types_of(field);
        if types == Types::NONE {
            return Some(Finding::Missing);
        }
        if self.types.is_cut(Some(field), self.field_count()) {
            return Some(Finding::Cut);
        }
        // `SELECT *` shows values of any type.
        let is_only_shown = self.path(field).0.is_empty() && self.usages.of(field).next().is_none();
        let is_mixed = types.is_mixed()
            && !is_only_shown
            && self.usages.unconverted.has_any(Origins::of_field(field));
        let of_usage = self.usages.of(field).find_map(|usage| {
            let wanted = match usage {
                Usage::ComparedWithField(other) => self.types_of(other).comparable(),
                Usage::Ordered => {
                    return (types.is_text_numeric() && !is_mixed)
                        .then_some(Finding::OrderedAsText);
                }
                _ => usage.wanted(),
            };
            (wanted != Types::NONE && !types.has_any(wanted))
                .then_some(Finding::WrongType(wanted, usage))
        });
        of_usage.or_else(|| is_mixed.then_some(Finding::Mixed))
    }

    fn advice_if_missing(&self, field: usize) -> String {
        let path = self.path(field);
        let member = if let [Step::Member(member)] = &path.0[..] { Some(member) } else { None };
        let name = path.to_string();
        let letters = letters_of(&name);
        let is_compared =
            |usage| matches!(usage, Usage::ComparedWithField(_) | Usage::ComparedWithResult(_));
        if let Some(similar) = self.sample.fields.iter().find(|it| letters_of(&it.name) == letters)
        {
            format!("did you mean `{}`? Letter case and punctuation count", shown(&similar.name))
        } else if member.is_some_and(|member| self.query.aliases.contains(member)) {
            "it is the alias of a column, which WHERE and other columns do not see, nor does GROUP BY if it is an aggregate: repeat its expression".to_owned()
        } else if let Some(text) = member
            && self.usages.of(field).any(is_compared)
            && self.query.sql.contains(&format!("\"{}\"", text.replace('"', "\"\"")))
        {
            format!(
                "double quotes name a field, and text has single quotes: '{}'",
                shown(&text.replace('\'', "''"))
            )
        } else if let Some((array, rest)) = self.array_on_path(&name) {
            format!("`{0}` is an array, so name an element: {0}[0].{1}", shown(array), shown(rest))
        } else {
            "DESCRIBE \"prefix\" lists the fields".to_owned()
        }
    }

    /// The array of which a path names a member, and the rest of the path.
    fn array_on_path<'a>(&'a self, path: &'a str) -> Option<(&'a str, &'a str)> {
        let mut arrays = self.sample.fields.iter().filter(|it| it.types.has_any(Types::ARRAY));
        arrays.find_map(|it| {
            Some((it.name.as_str(), path.strip_prefix(&it.name)?.strip_prefix('.')?))
        })
    }
}

/// The notice for values that begin like JSON and do not parse, with the key of one of them.
pub fn notice_of_invalid_json(key: &[u8]) -> String {
    let key = str::from_utf8(key).map_or_else(|_| excerpt(key), shown);
    format!(
        "the value of `{key}` begins like JSON but is invalid, so all its fields are NULL, as in every such row; look \
         for NaN, Infinity, single quotes, a missing end, text that is not UTF-8, or more than {JSON_DEPTH_MAX} levels"
    )
}

fn notice_of_mismatch(Mismatch { name, types, wanted }: Mismatch) -> String {
    format!(
        "{name} is used as {}, but its type is {}; text has single quotes, a number has none, and only CAST converts",
        wanted.names(),
        types.names()
    )
}

fn advice_on_type(name: &str, types: Types, wanted: Types, usage: Usage) -> Option<String> {
    Some(if types.has_any(Types::ARRAY) {
        format!("search an array with `value IN {name}`, or name an element: {name}[0]")
    } else if types.has_any(Types::NUMERIC_TEXT) && wanted.has_any(Types::NUMBER) {
        let is_compared = matches!(usage, Usage::Compared(_));
        let quotes =
            if is_compared { "; to compare text, put the value in single quotes" } else { "" };
        advice_to_convert(name, types) + quotes
    } else if types.has_any(Types::NUMBER.with(Types::BOOLEAN)) && wanted == Types::TEXT {
        format!("compare it with a value without quotes, or write CAST({name} AS TEXT)")
    } else if types.has_any(Types::TEXT) && wanted != Types::ARRAY {
        "text is never converted, and is written in single quotes".to_owned()
    } else {
        return None;
    })
}

/// Advises a plain `CAST` only if it reads all of the text that was seen.
fn advice_to_convert(name: &str, types: Types) -> String {
    if types.has_any(Types::WITH_COMMA) {
        "no CAST reads a comma, so import with --infer-types, or with --type COLUMN=decimal-comma"
            .to_owned()
    } else if types.has_any(Types::OTHER_TEXT) {
        format!(
            "not all of the text is a plain number: mend it and import with --infer-types, or leave out a word \
             like 'n/a' with CAST(nullif({name}, 'n/a') AS REAL)"
        )
    } else if types.has_any(Types::EMPTY_TEXT) {
        format!("import with --infer-types, or write CAST(nullif({name}, '') AS REAL)")
    } else {
        format!("import with --infer-types, or write CAST({name} AS REAL)")
    }
}

/// Equal for `temp_max`, `tempMax` and `"Temp Max"`.
fn letters_of(name: &str) -> String {
    name.chars().filter(|it| it.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

fn shown(name: &str) -> String {
    printable(&shortened(name, NAME_BYTES_MAX)).into_owned()
}
