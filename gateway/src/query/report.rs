//! What the ranges have done for a query: its statistics, and the result of `EXPLAIN`.

use prost::Message as _;
use rangedb_gateway_core::costs::count_examined;
use rangedb_proto::internal::v1::NodeQueryResult;
use rangedb_query::{Cells, FieldTypes, Value};
use std::collections::BTreeMap;

pub const EXPLAIN_COLUMNS: [&str; 5] = ["plan", "index", "reason", "ranges", "candidates"];

#[derive(Debug, Default)]
pub struct QueryReport {
    pub rows_examined: u64,
    /// A page has examined rows, or has spent its work on outdated entries or deleted keys.
    pub(super) has_worked: bool,
    pub ranges: u64,
    pub bytes_received: u64,
    pub field_types: FieldTypes,
    /// The ranges and the candidates, by the name of the index.
    pub indexes: BTreeMap<String, (u64, u64)>,
    /// The ranges that were read in the order of the query, by the name of the index. `indexes` has these names, too.
    pub walks: BTreeMap<String, u64>,
    /// The ranges, by the reason for their scan.
    scans: BTreeMap<String, u64>,
}

impl QueryReport {
    pub(super) fn size(page: &NodeQueryResult) -> u64 {
        page.encoded_len() as u64
    }

    pub(super) fn add(&mut self, page: &NodeQueryResult, begins_range: bool) {
        let range = u64::from(begins_range);
        self.rows_examined += page.rows_examined;
        count_examined(page.rows_examined);
        self.has_worked |= page.rows_examined > 0 || page.resume.is_some();
        self.field_types.add_page(&page.field_types);
        self.ranges += range;
        self.bytes_received += Self::size(page);
        if page.index.is_empty() {
            *self.scans.entry(page.scan_reason.clone()).or_default() += range;
        } else if page.walk.is_some() {
            self.indexes.entry(page.index.clone()).or_default();
            *self.walks.entry(page.index.clone()).or_default() += range;
        } else {
            let (ranges, candidates) = self.indexes.entry(page.index.clone()).or_default();
            *ranges += range;
            *candidates += range * page.candidates;
        }
    }

    /// One row for each use of an index and for each reason to scan, with [`EXPLAIN_COLUMNS`].
    pub(super) fn plan_rows(&self) -> Vec<Cells> {
        let text = |text: &str| Value::String(text.as_bytes().into()).to_json();
        let null = || Value::Null.to_json();
        let mut rows = Vec::new();
        for (name, ranges) in &self.walks {
            rows.push(vec![text("order"), text(name), null(), ranges.to_string(), null()]);
        }
        for (name, (ranges, candidates)) in &self.indexes {
            if *ranges > 0 {
                let (ranges, candidates) = (ranges.to_string(), candidates.to_string());
                rows.push(vec![text("index"), text(name), null(), ranges, candidates]);
            }
        }
        for (reason, ranges) in &self.scans {
            rows.push(vec![text("scan"), null(), text(reason), ranges.to_string(), null()]);
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_without_rows_is_work_unless_it_ends_its_range() {
        let (mut report, empty) = (QueryReport::default(), NodeQueryResult::default());
        report.add(&empty, true);
        assert!(!report.has_worked);
        report.add(&NodeQueryResult { resume: Some("o/".into()), ..empty }, true);
        assert!(report.has_worked);
    }
}
