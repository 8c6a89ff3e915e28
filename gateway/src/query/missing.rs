//! The fields that the examined rows of a query lack: searches the other rows for its quoted names, and names the rest.

use super::{QueryReader, QueryRows, result_failure};
use rangedb_gateway_core::errors::Failure;
use rangedb_query::QuotedName;
use std::sync::Arc;

/// Holds back the last rows of a result until each of its quoted names is found in some row.
pub(super) struct NameSearch {
    names: Vec<QuotedName>,
    /// Searches for the last of `names`.
    reader: Option<QueryReader>,
    last: QueryRows,
}

impl NameSearch {
    pub fn new(ended: &QueryReader, last: QueryRows) -> Self {
        let mut names = ended.query.unseen_quoted_names(&ended.report.field_types);
        // An index has answered for a name that is compared with constants, and a search for a rare field would cost the
        // scan that it has saved. Such a name is no text in the wrong quotes, so the result is true.
        if ended.report.indexes.keys().any(|index| index != "_key") {
            names.retain(|name| ended.query.restriction(&name.path).is_none());
        }
        Self { names, reader: None, last }
    }
}

impl QueryReader {
    /// Does a bounded part of the search, and returns the last rows at its end.
    pub(super) async fn search_step(&mut self) -> Result<QueryRows, Failure> {
        let search = self.search.as_deref_mut().expect("the query has ended");
        let Some(name) = search.names.last() else { return Ok(std::mem::take(&mut search.last)) };
        let reader = match &mut search.reader {
            Some(reader) => reader,
            none => none.insert(Self::of_text(
                Arc::clone(&self.dispatcher),
                name.search(&self.query),
                self.query.dialect(),
                self.parts.template.at.clone(),
                self.deadline,
            )?),
        };
        if Box::pin(reader.read_step()).await?.is_last {
            let (types, rows) = (&reader.report.field_types, reader.report.rows_examined);
            name.check(&reader.query, types, rows).map_err(result_failure)?;
            search.names.pop();
            search.reader = None;
        }
        Ok(QueryRows::default())
    }

    /// After the last step. Fields count as missing only if all rows were examined.
    pub fn notices(&self) -> Vec<String> {
        let is_scanned = self.report.indexes.is_empty() && self.report.rows_examined > 0;
        let is_whole = self.query.key_walk().is_none() && self.merger.rows_wanted() != Some(0);
        let types = &self.report.field_types;
        let missing = self.query.notice_of_missing(types).filter(|_| is_scanned && is_whole);
        missing.into_iter().chain(self.query.notice_of_text_order(types)).collect()
    }
}
