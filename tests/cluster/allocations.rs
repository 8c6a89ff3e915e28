//! The number of allocations of a put, a get and a scan does not grow unnoticed.
//!
//! The allocator of this program counts for all threads: the client, a gateway, three storage nodes and placement.
//! RocksDB's own allocations are not included. Timers and other tests only add to a window of operations, so the window
//! with the fewest allocations counts.

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use rangedb_client::RangeQuery;
use rangedb_client::proto::CreateIndexRequest;
use rangedb_tests::processes::READY_LIMIT;
use rangedb_tests::{InProcessCluster, wait};
use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicU64, Ordering};

/// Bounds for one operation, about a quarter above what the test prints. Lower them when the path becomes lighter.
const GET_MAX: u64 = 140;
const SCAN_MAX: u64 = 215;
const PUT_MAX: u64 = 270;

const SCANNED_KEYS: usize = 100;
const VALUE: &[u8] = &[7; 256];
/// A window has several operations, because followers finish a write after its answer.
const WINDOW_OPERATIONS: u64 = 4;
const WINDOWS_MIN: usize = 20;
/// Further windows are measured only while all are above the bound.
const WINDOWS_MAX: usize = 500;

static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

struct CountingAllocator;

// SAFETY: every call goes to the system's allocator with unchanged arguments, and counting does not allocate.
#[expect(unsafe_code, reason = "an allocator cannot be written without it")]
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
        unsafe { System.realloc(pointer, layout, size) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        unsafe { System.dealloc(pointer, layout) }
    }
}

async fn check(what: &str, bound: u64, operation: impl AsyncFn() -> Result<()>) -> Result<()> {
    let mut fewest = u64::MAX;
    for window in 1..=WINDOWS_MAX {
        let before = ALLOCATIONS.load(Ordering::Relaxed);
        for _ in 0..WINDOW_OPERATIONS {
            operation().await?;
        }
        fewest = fewest.min((ALLOCATIONS.load(Ordering::Relaxed) - before) / WINDOW_OPERATIONS);
        if window >= WINDOWS_MIN && fewest <= bound {
            break;
        }
    }
    eprintln!("{what} makes {fewest} allocations");
    ensure!(fewest > 0, "the allocator does not count");
    ensure!(fewest <= bound, "{what} makes {fewest} allocations; the bound is {bound}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_get_a_scan_and_a_put_make_few_allocations() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &[]).await?;
    let entry =
        |number: usize| (Bytes::from(format!("k{number:03}")), Some(Bytes::from_static(VALUE)));
    client.batch((0..SCANNED_KEYS).map(entry)).await?;
    let get = async || -> Result<()> {
        ensure!(client.get("k000").await?.is_some_and(|found| found.value == VALUE));
        Ok(())
    };
    check("a get", GET_MAX, get).await?;
    let scan = async || -> Result<()> {
        let entries: Vec<_> = client.range(RangeQuery::prefix("k")).await?.try_collect().await?;
        ensure!(entries.len() == SCANNED_KEYS, "{} keys", entries.len());
        Ok(())
    };
    check("a scan of 100 keys", SCAN_MAX, scan).await?;
    let put = async || -> Result<()> {
        client.put("k000", VALUE).await?;
        Ok(())
    };
    check("a put", PUT_MAX, &put).await?;
    let (name, fields) = ("other".to_owned(), vec!["a".to_owned()]);
    let index = CreateIndexRequest { name, prefix: "other/".into(), fields };
    wait::until("the index is built", READY_LIMIT, async || {
        ensure!(client.admin().create_index(index.clone()).await?.get_ref().ready);
        Ok(())
    })
    .await?;
    check("a put beside an index", PUT_MAX, &put).await?;
    cluster.finish(&[]).await
}
