//! Tests of whole queries, on rows that are divided into pages as nodes would.

mod evaluation;
mod expressions;
mod language;
mod misfits;
mod reports;
mod values;

use crate::{Collector, Dialect, Merger, Progress, Query, ResultError};
use std::sync::Arc;

fn parse(sql: &str, parameters: &[&str]) -> Result<Query, String> {
    parse_in(Dialect::Sixth, sql, parameters)
}

fn parse_in(dialect: Dialect, sql: &str, parameters: &[&str]) -> Result<Query, String> {
    let parameters: Vec<String> = parameters.iter().map(|&text| text.to_owned()).collect();
    Query::parse(sql, &parameters, dialect).map_err(|error| error.to_string())
}

/// The rows of the result, each with commas between its cells. The values have the keys `k0`, `k1` and so on.
fn paged<V: AsRef<[u8]>>(
    query: &Query,
    values: &[V],
    page_bytes: usize,
) -> Result<Vec<String>, ResultError> {
    let (mut merger, mut rows) = (Merger::new(Arc::new(query.clone())), Vec::new());
    let mut at = 0;
    while at < values.len() && merger.rows_wanted() != Some(0) {
        let mut collector = Collector::new(query, page_bytes, 0);
        while let Some(value) = values.get(at)
            && collector.add(format!("k{at}").as_bytes(), value.as_ref(), 7)? != Progress::Full
        {
            at += 1;
        }
        let row_error = collector.row_error().map(str::to_owned);
        merger.add_ordered_types(&collector.ordered_types());
        rows.extend(merger.add(&collector.finish())?);
        if let Some(message) = row_error.filter(|_| merger.rows_wanted() != Some(0)) {
            return Err(ResultError::Data(message));
        }
    }
    merger.finish()?;
    while merger.held_bytes() > 0 {
        rows.extend(merger.take_rows(page_bytes)?);
    }
    Ok(rows.iter().map(|cells| cells.join(",")).collect())
}

/// The rows with spaces between them, or the error. It must be the same with one page and with one for each row.
fn outcome<V: AsRef<[u8]>>(
    dialect: Dialect,
    sql: &str,
    parameters: &[&str],
    values: &[V],
) -> Result<String, String> {
    let query = parse_in(dialect, sql, parameters)?;
    let whole = paged(&query, values, usize::MAX);
    assert!(whole == paged(&query, values, 1), "pages change the result of {sql}");
    whole.map(|rows| rows.join(" ")).map_err(|error| error.to_string())
}

fn result_with<V: AsRef<[u8]>>(sql: &str, parameters: &[&str], values: &[V]) -> String {
    outcome(Dialect::Sixth, sql, parameters, values).unwrap()
}

fn result<V: AsRef<[u8]>>(sql: &str, values: &[V]) -> String {
    result_with(sql, &[], values)
}

/// The positions of the values that match, as digits.
fn matching<V: AsRef<[u8]>>(condition: &str, values: &[V]) -> String {
    let keys = result(&format!("SELECT _key FROM '' WHERE {condition}"), values);
    keys.chars().filter(char::is_ascii_digit).collect()
}

/// The same in the dialect that nodes of 0.4.0 share, in which a misfit is `NULL`.
mod fifth {
    pub fn result<V: AsRef<[u8]>>(sql: &str, values: &[V]) -> String {
        super::outcome(crate::Dialect::Fifth, sql, &[], values).unwrap()
    }

    pub fn matching<V: AsRef<[u8]>>(condition: &str, values: &[V]) -> String {
        let keys = result(&format!("SELECT _key FROM '' WHERE {condition}"), values);
        keys.chars().filter(char::is_ascii_digit).collect()
    }
}
