//! Tests of whole queries, on rows that are divided into pages as nodes would.

mod evaluation;
mod expressions;
mod language;
mod notices;
mod values;

use crate::{Collector, Merger, Progress, Query, ResultError};
use std::sync::Arc;

fn parse(sql: &str, parameters: &[&str]) -> Result<Query, String> {
    let parameters: Vec<String> = parameters.iter().map(|&text| text.to_owned()).collect();
    Query::parse(sql, &parameters).map_err(|error| error.to_string())
}

/// The rows of the result, each with commas between its cells. The values have the keys `k0`, `k1` and so on.
fn paged<V: AsRef<[u8]>>(
    query: &Query,
    values: &[V],
    page_bytes: usize,
) -> Result<Vec<String>, ResultError> {
    let (mut merger, mut rows) = (Merger::new(Arc::new(query.clone())), Vec::new());
    let mut collector = Collector::new(query, page_bytes, 0);
    for (at, value) in values.iter().enumerate() {
        let (key, value) = (format!("k{at}").into_bytes(), value.as_ref());
        if collector.add(&key, value, 7)? == Progress::Full {
            let page = std::mem::replace(&mut collector, Collector::new(query, page_bytes, 0));
            rows.extend(merger.add(&page.finish())?);
            assert_eq!(collector.add(&key, value, 7)?, Progress::Taken);
        }
    }
    rows.extend(merger.add(&collector.finish())?);
    merger.finish()?;
    while merger.held_bytes() > 0 {
        rows.extend(merger.take_rows(page_bytes)?);
    }
    Ok(rows.iter().map(|cells| cells.join(",")).collect())
}

/// The rows with spaces between them. The result must be the same with one page and with one for each row.
fn result_with<V: AsRef<[u8]>>(sql: &str, parameters: &[&str], values: &[V]) -> String {
    let query = parse(sql, parameters).unwrap();
    let whole = paged(&query, values, usize::MAX).unwrap();
    assert!(whole == paged(&query, values, 1).unwrap(), "pages change the result of {sql}");
    whole.join(" ")
}

fn result<V: AsRef<[u8]>>(sql: &str, values: &[V]) -> String {
    result_with(sql, &[], values)
}

/// The positions of the values that match, as digits.
fn matching<V: AsRef<[u8]>>(condition: &str, values: &[V]) -> String {
    let keys = result(&format!("SELECT _key FROM '' WHERE {condition}"), values);
    keys.chars().filter(char::is_ascii_digit).collect()
}
