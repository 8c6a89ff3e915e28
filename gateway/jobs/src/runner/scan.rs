//! Reads the keys of the cluster for jobs.

use super::error::{JobError, Retries};
use super::local_cluster::LocalCluster;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use rangedb_backup::{Entry, EntryKind};
use rangedb_gateway_core::dispatch::{ReadOptions, ReadPolicy};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::reads::{PageDeadline, RangeQuery, RangeReader};
use rangedb_proto::internal::v1::NodeEntry;
use rangedb_service::calls::CallReservation;
use rangedb_types::{Span, Timestamp};
use std::sync::Arc;
use std::time::Duration;

/// Small, because the answers to applications share a stream with these pages.
const PAGE_BYTES: u64 = 256 << 10;
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
const OVERLOAD_PAUSE: Duration = Duration::from_millis(250);

/// Puts and deletes in key order.
pub type Entries<'a> = BoxStream<'a, Result<Entry, JobError>>;

pub fn query(span: &Span) -> RangeQuery {
    RangeQuery::of_span(span.clone().into(), PAGE_BYTES)
}

/// For jobs, which hold a fixed number of pages. They release the reservations, because they combine several reads.
pub fn pages(
    cluster: &LocalCluster,
    query: RangeQuery,
    version: Timestamp,
) -> BoxStream<'static, Result<Vec<Entry>, JobError>> {
    reserved_pages(cluster, query, version).map_ok(|(page, _)| page).boxed()
}

/// Reads from followers that have closed the version, and otherwise from leaders.
pub fn reserved_pages(
    cluster: &LocalCluster,
    query: RangeQuery,
    version: Timestamp,
) -> BoxStream<'static, Result<(Vec<Entry>, CallReservation), JobError>> {
    let at = ReadOptions {
        version,
        policy: ReadPolicy::StaleRead,
        background: true,
        ..ReadOptions::default()
    };
    let deadline = PageDeadline::PerPage(PAGE_TIMEOUT);
    let reader = RangeReader::new(Arc::clone(&cluster.dispatcher), query, at, deadline);
    let pages = stream::try_unfold(reader, |mut reader| async move {
        let mut retries = Retries::new();
        loop {
            match reader.next_page().await {
                Ok(Some((page, memory))) => {
                    let entries = page.entries.into_iter().map(put).collect();
                    return Ok(Some(((entries, memory), reader)));
                }
                Ok(None) => return Ok(None),
                // The reader keeps its position. An error would make the job begin all its unfinished parts again.
                Err(Failure::Overloaded) => tokio::time::sleep(OVERLOAD_PAUSE).await,
                Err(failure) => retries.pause_after(failure.into()).await?,
            }
        }
    });
    pages.boxed()
}

fn put(NodeEntry { key, value, version, expiry_version }: NodeEntry) -> Entry {
    Entry { kind: EntryKind::Put.into(), key, value, version, expiry_version }
}

pub fn stream_of(entries: Vec<Entry>) -> Entries<'static> {
    stream::iter(entries).map(Ok).boxed()
}

/// The keys of a span at a version, without their values.
pub fn keys(cluster: &LocalCluster, span: &Span, version: Timestamp) -> Entries<'static> {
    let query = RangeQuery { keys_only: true, ..query(span) };
    pages(cluster, query, version).map_ok(stream_of).try_flatten().boxed()
}

/// The size of the keys and values of a span at a version. Counting ends above `bytes_max`.
pub async fn size_bytes(
    cluster: &LocalCluster,
    span: &Span,
    version: Timestamp,
    bytes_max: u64,
) -> Result<u64, JobError> {
    let (mut pages, mut bytes) = (pages(cluster, query(span), version), 0);
    while bytes <= bytes_max
        && let Some(page) = pages.try_next().await?
    {
        bytes += page.iter().map(Entry::size_bytes).sum::<u64>();
    }
    Ok(bytes)
}

/// Checks that every range of a span still keeps a version.
pub async fn check_kept(
    cluster: &LocalCluster,
    span: &Span,
    version: Timestamp,
) -> Result<(), JobError> {
    let query = RangeQuery { keys_only: true, count_only: true, ..query(span) };
    pages(cluster, query, version).try_next().await.map(|_| ())
}
