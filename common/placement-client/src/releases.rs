//! Keeps a storage node or a gateway out of a cluster in which a release runs that is too old for it
//! (`docs/internals/feature-levels.md`). Placement's leader of that release does not know the rule, so the newer
//! process asks.

use crate::{Leader, PlacementClient, admin_client};
use futures::future::BoxFuture;
use rangedb_proto::v1::GetUpgradeRequest;
use rangedb_types::{FeatureGate, FeatureLevel, SkippedRelease};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// The leader waits a second for members that do not answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

impl PlacementClient {
    /// Checks the releases of all running processes, until that has succeeded once. A cluster above the levels of the
    /// skipped releases has no such process. If the leader does not answer, the check passes, and the next call repeats
    /// it. After an error, this process must end.
    pub fn check_releases<'a>(
        &'a self,
        leader: &'a Leader,
        levels: &'a FeatureGate,
    ) -> BoxFuture<'a, Result<(), SkippedRelease>> {
        Box::pin(async move {
            if levels.cluster().target > FeatureLevel::NEWEST_SKIPPED
                || self.has_checked_releases.load(Ordering::Relaxed)
            {
                return Ok(());
            }
            let mut admin = admin_client(leader.channel.clone());
            let answer = timeout(ANSWER_TIMEOUT, admin.get_upgrade(GetUpgradeRequest {})).await;
            let Ok(Ok(upgrade)) = answer else { return Ok(()) };
            // A stopped node is listed with the release that it ran last, and without a persisted level.
            for process in upgrade.get_ref().processes.iter().filter(|it| it.persisted_level != 0) {
                let name = format!("the {} process at {}", process.kind, process.address);
                levels.supported().check_peer(&name, FeatureLevel::from_wire(process.level_max))?;
            }
            self.has_checked_releases.store(true, Ordering::Relaxed);
            Ok(())
        })
    }
}
