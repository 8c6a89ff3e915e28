//! Reads the keys of this cluster one by one, to merge them with those of another.

use super::error::LinkError;
use super::registry::Replication;
use crate::runner::JobError;
use crate::runner::scan::{pages, query};
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use rangedb_backup::Entry;
use rangedb_types::{Span, Timestamp};
use std::collections::VecDeque;

/// The keys of some spans at one version, in key order.
pub(super) struct StoredKeys {
    pages: BoxStream<'static, Result<Vec<Entry>, JobError>>,
    page: VecDeque<Entry>,
}

impl StoredKeys {
    pub(super) fn new(cluster: &Replication, spans: Vec<Span>, version: Timestamp) -> Self {
        let cluster = cluster.clone();
        let pages =
            stream::iter(spans).flat_map(move |span| pages(&cluster, query(&span), version));
        Self { pages: pages.fuse().boxed(), page: VecDeque::new() }
    }

    /// The next entry, if its key is due.
    pub(super) async fn next_if(
        &mut self,
        is_due: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<Entry>, LinkError> {
        while self.page.is_empty()
            && let Some(page) = self.pages.try_next().await?
        {
            self.page = page.into();
        }
        Ok(self.page.pop_front_if(|entry| is_due(&entry.key)))
    }
}
