//! Tells a long read where to divide the rest of its span (`docs/internals/ranges.md#reads-by-slice`).

use super::{ReadSource, Reader};
use bytes::Bytes;
use rangedb_host::Erased;
use rangedb_mvcc::slices::Slicer;
use rangedb_service::budget::halfway;
use rangedb_types::Span;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

/// A span with more data gets larger slices, which limits the search and the size of the answer.
const SLICES_MAX: u64 = 32;

impl Reader {
    /// The keys that divide what a page has left of a span in this range. They only speed a read up, so there are none
    /// after an error, or if the search would endanger the deadline of the page.
    pub async fn slice_bounds(
        &self,
        source: &ReadSource,
        rest: Span,
        deadline: Instant,
    ) -> Vec<Bytes> {
        let Some(rest) = source.replica().descriptor().span.intersect(&rest) else {
            return Vec::new();
        };
        let (engine, slice_bytes) = (Arc::clone(&self.engine), self.slice_bytes);
        let search = move || Erased::new(bounds(&Slicer::new(&*engine), &rest, slice_bytes));
        match timeout_at(halfway(deadline), self.query_pool.run_erased(Box::new(search))).await {
            Ok(Ok(found)) => found.restore(),
            Ok(Err(_)) | Err(_) => Vec::new(),
        }
    }
}

fn bounds(slicer: &Slicer<'_>, span: &Span, slice_bytes: u64) -> Vec<Bytes> {
    let bytes = slicer.bytes(span);
    // Sizes are estimates. Without this margin, many a slice would be divided again.
    if bytes <= slice_bytes + slice_bytes / 2 {
        return Vec::new();
    }
    let slices = slicer.slices(span, slice_bytes.max(bytes.div_ceil(SLICES_MAX)));
    slices.unwrap_or_default().into_iter().skip(1).map(|slice| slice.start.into()).collect()
}
