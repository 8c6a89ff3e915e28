//! An administrator who follows the manual while the faults happen, and afterwards completes what has begun.

mod ranges;
mod regions;
mod servers;

pub use servers::Administrator;

use crate::context::RunContext;
use anyhow::Result;
use futures::future::{try_join_all, try_join5};

pub async fn run(context: &'static RunContext) -> Result<()> {
    let clusters = context.clusters.iter().map(|cluster| async move {
        let administrator = Administrator::new(context, cluster);
        if context.plan.has_administrator {
            let (changes, filler) =
                (ranges::change(context, cluster), ranges::load_filler(context, cluster));
            let regions = regions::change_preference(context, cluster);
            try_join5(
                changes,
                filler,
                regions,
                administrator.upgrade(),
                administrator.change_servers(),
            )
            .await?;
        }
        context.workloads_end.cancelled().await;
        // Waits for the replacement of a lost server.
        let _membership = cluster.membership.lock().await;
        administrator.cancel_drains().await
    });
    try_join_all(clusters).await.map(drop)
}
