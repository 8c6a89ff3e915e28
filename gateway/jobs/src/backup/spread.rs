//! Divides a full backup into slices, and gives each one an empty range, so that all nodes take part in its restore.
//!
//! Their bounds are temporary, so a range merges with its neighbours soon after its slice is written.
//!
//! Only the speed of a restore depends on these ranges. It goes on without them if placement refuses or is late.

use crate::runner::{JobError, LocalCluster, deadline};
use bytes::Bytes;
use futures::future::{BoxFuture, Either, ready, select};
use futures::stream::BoxStream;
use futures::{FutureExt as _, TryStreamExt as _};
use rangedb_backup::DataFile;
use rangedb_gateway_core::dispatch::{BOUNDS_RENEWAL_INTERVAL, renew_bounds};
use rangedb_placement_client::AdminRpc;
use rangedb_proto::v1::range_job_status::State;
use rangedb_proto::v1::{GetRangeRequest, ListNodesRequest, ScatterRangesRequest};
use rangedb_types::Span;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Less is written before another range would be ready.
const SLICE_BYTES_MIN: u64 = 16 << 20;
/// A gateway that takes a restore over repeats at most one group of slices of this size.
const SLICE_BYTES_MAX: u64 = 192 << 20;
/// Beyond this number, slices are larger.
const SLICES_MAX: u64 = 1 << 16;
/// The maximum number of ranges that are prepared together.
const GROUP_SLICES_MAX: usize = 64;
const PREPARATION_TIME_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Consecutive data files of a backup.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Slice {
    /// Their keys in the source. No other file overlaps this span.
    pub span: Span,
    /// Their positions among the files of the restore.
    pub files: Range<u64>,
}

/// The number of slices that are prepared together: one for each node that is up.
pub(super) async fn group_size(cluster: &LocalCluster) -> Result<usize, JobError> {
    let list = |mut rpc: AdminRpc| async move { rpc.list_nodes(ListNodesRequest {}).await };
    let mut nodes = cluster.placement.call_admin(list, deadline()).await?.nodes;
    nodes.retain(|node| node.state == "up");
    // Scattering would also give leaderships to a node that may soon refuse writes.
    let have_space = nodes.iter().all(|node| matches!(node.disk.as_str(), "normal" | "low"));
    Ok(if have_space { nodes.len().clamp(1, GROUP_SLICES_MAX) } else { 1 })
}

/// Divides the files of a span into at least one slice. They are listed twice, because they may not fit into memory.
pub(super) async fn slices(
    list_files: impl Fn() -> BoxStream<'static, rangedb_backup::Result<DataFile>>,
    span: &Span,
    group_size: usize,
) -> Result<Vec<Slice>, JobError> {
    let add = |sum: u64, file: DataFile| ready(Ok(sum.saturating_add(file.size_bytes)));
    let total_bytes = list_files().try_fold(0, add).await?;
    let slice_bytes = total_bytes / slice_count(total_bytes, group_size as u64);
    let (mut slices, mut last) = (Vec::new(), Slice { span: span.clone(), files: 0..0 });
    let (mut files, mut bytes) = (list_files(), 0_u64);
    while let Some(file) = files.try_next().await? {
        if bytes / slice_bytes.max(SLICE_BYTES_MIN) > slices.len() as u64 {
            let end = std::mem::replace(&mut last.span.end, file.start.clone());
            let next = Slice {
                span: Span { start: file.start, end },
                files: last.files.end..last.files.end,
            };
            slices.push(std::mem::replace(&mut last, next));
        }
        bytes = bytes.saturating_add(file.size_bytes);
        last.files.end += 1;
    }
    slices.push(last);
    Ok(slices)
}

fn slice_count(total_bytes: u64, group_size: u64) -> u64 {
    if group_size == 1 {
        return 1;
    }
    let groups = total_bytes.div_ceil(group_size * SLICE_BYTES_MAX);
    (groups * group_size).min(total_bytes / SLICE_BYTES_MIN).clamp(1, SLICES_MAX)
}

/// Makes a range of each of several adjacent spans, and spreads their replicas and leaders over the nodes.
pub(super) async fn prepare_ranges(cluster: &LocalCluster, spans: Vec<Span>) {
    let [first, .., last] = &spans[..] else { return };
    let prepare = async {
        // With the outer bounds, so that no keys beside the spans are moved.
        while !renew_bounds(&cluster.placement, &spans).await? {
            sleep(POLL_INTERVAL).await;
        }
        scatter(cluster, first.start.clone().into(), last.end.clone().into()).await
    };
    match timeout(PREPARATION_TIME_MAX, prepare).await {
        Ok(Ok(())) => tracing::info!(ranges = spans.len(), "spread the ranges of a restore"),
        Ok(Err(error)) => tracing::info!(%error, "could not spread the ranges of a restore"),
        Err(_) => tracing::info!("a restore goes on before its ranges are spread"),
    }
}

/// Does `work`, and meanwhile keeps the spans apart from their neighbours. Work that ends soon makes no new bounds.
pub(super) async fn keeping_apart<T>(
    cluster: &LocalCluster,
    spans: &[Span],
    mut work: BoxFuture<'_, T>,
) -> T {
    loop {
        let renew = async {
            sleep(BOUNDS_RENEWAL_INTERVAL).await;
            renew_bounds(&cluster.placement, spans).await
        };
        match select(&mut work, renew.boxed()).await {
            Either::Left((result, _)) => return result,
            Either::Right((Err(error), _)) => {
                tracing::debug!(%error, "could not renew the bounds of a restore");
            }
            Either::Right(_) => {}
        }
    }
}

/// One call moves one replica or the leadership of each range, so it is repeated until nothing moves.
async fn scatter(cluster: &LocalCluster, start: Bytes, end: Bytes) -> Result<(), JobError> {
    let request = &ScatterRangesRequest { start, end, dry_run: false };
    let scatter = |mut rpc: AdminRpc| async move { rpc.scatter_ranges(request.clone()).await };
    loop {
        let plans = cluster.placement.call_admin(scatter, deadline()).await?.plans;
        if plans.is_empty() {
            return Ok(());
        }
        for plan in plans {
            while has_running_job(cluster, plan.range_id).await? {
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

async fn has_running_job(cluster: &LocalCluster, range_id: u64) -> Result<bool, JobError> {
    let request = &GetRangeRequest { range_id, key: Bytes::new() };
    let get = |mut rpc: AdminRpc| async move { rpc.get_range(request.clone()).await };
    let job = cluster.placement.call_admin(get, deadline()).await?.job;
    Ok(job.is_some_and(|job| job.state() == State::Running))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{StreamExt as _, stream};

    /// The number of files of 4 MiB in each slice.
    async fn lengths(files: u64, nodes: usize) -> Vec<u64> {
        let key = |at: u64| format!("k{at:05}").into_bytes();
        let file =
            move |at| Ok(DataFile { start: key(at), size_bytes: 4 << 20, ..DataFile::default() });
        let (list, span) = (|| stream::iter(0..files).map(file).boxed(), Span::of_prefix(b"k"));
        let slices = slices(list, &span, nodes).await.unwrap();
        for (a, b) in slices.iter().zip(&slices[1..]) {
            assert_eq!((&a.span.end, a.files.end), (&b.span.start, b.files.start));
            assert_eq!(b.span.start, key(b.files.start));
        }
        assert!(slices[0].span.start == span.start && slices.last().unwrap().span.end == span.end);
        slices.iter().map(|slice| slice.files.end - slice.files.start).collect()
    }

    #[tokio::test]
    async fn slices_cover_all_files_and_are_divided_evenly_among_the_nodes() {
        assert_eq!(lengths(0, 3).await, [0]);
        assert_eq!(lengths(7, 3).await, [7]);
        assert_eq!(lengths(8, 3).await, [4, 4]);
        assert_eq!(lengths(128, 3).await, [43, 43, 42]);
        assert_eq!(lengths(150, 3).await, [25; 6]);
        assert_eq!(lengths(150, 1).await, [150]);
    }
}
