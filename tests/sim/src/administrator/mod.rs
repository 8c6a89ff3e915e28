//! An administrator who follows the manual while the faults happen, and afterwards completes what has begun.

mod ranges;
mod regions;
mod servers;

pub use servers::Administrator;

use crate::scene::Scene;
use anyhow::Result;
use futures::future::{try_join_all, try_join5};

pub async fn run(scene: &'static Scene) -> Result<()> {
    let clusters = scene.clusters.iter().map(|cluster| async move {
        let administrator = Administrator::new(scene, cluster);
        if scene.plan.has_administrator {
            let (changes, ballast) =
                (ranges::change(scene, cluster), ranges::load_ballast(scene, cluster));
            let regions = regions::change_preference(scene, cluster);
            try_join5(
                changes,
                ballast,
                regions,
                administrator.upgrade(),
                administrator.change_servers(),
            )
            .await?;
        }
        scene.work_ends.cancelled().await;
        // Waits for the replacement of a lost server.
        let _membership = cluster.membership.lock().await;
        administrator.cancel_drains().await
    });
    try_join_all(clusters).await.map(drop)
}
