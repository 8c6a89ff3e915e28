//! Keeps a storage node or a gateway out of a cluster in which a release runs that is too old for it
//! (`docs/internals/feature-levels.md`). Placement's leader of that release does not know the rule, so the newer
//! process asks. A node with a certificate for nodes only may not, and relies on a leader that knows the rule.

use crate::{Leader, PlacementClient, admin_client, is_misdirected, placement_client};
use futures::future::BoxFuture;
use rangedb_proto::internal::v1::HelloRequest;
use rangedb_proto::v1::GetUpgradeRequest;
use rangedb_types::{FeatureGate, FeatureLevel, SkippedRelease, SupportedLevels};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Status};

/// In the response to the Hello of a node with a certificate for nodes only: the member refuses skipped releases.
pub const CHECKS_RELEASES_METADATA: &str = "rangedb-checks-releases";
/// The leader waits a second for members that do not answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a process must end.
#[derive(Debug, thiserror::Error)]
pub enum ReleaseError {
    #[error(transparent)]
    Skipped(#[from] SkippedRelease),
    #[error(
        "placement's leader at {leader} runs an older release, and does not tell a certificate for nodes only which; \
         upgrade placement first, or finalise an upgrade to 0.3.0"
    )]
    Unknown { leader: String },
}

/// True if a release with these levels runs beside none of the skipped releases.
pub fn refuses_skipped_releases(levels: SupportedLevels) -> bool {
    levels.max > FeatureLevel::NEWEST_SKIPPED.next()
}

fn is_denied(status: &Status) -> bool {
    status.code() == Code::PermissionDenied && !is_misdirected(status)
}

impl PlacementClient {
    /// Checks the releases of all running processes, until that has succeeded once. A cluster above the levels of the
    /// skipped releases has no such process. If the leader does not answer, the check passes, and the next call repeats
    /// it. After an error, this process must end.
    pub fn check_releases<'a>(
        &'a self,
        leader: &'a Leader,
        levels: &'a FeatureGate,
    ) -> BoxFuture<'a, Result<(), ReleaseError>> {
        Box::pin(async move {
            if levels.cluster().target > FeatureLevel::NEWEST_SKIPPED
                || self.has_checked_releases.load(Ordering::Relaxed)
            {
                return Ok(());
            }
            let mut admin = admin_client(leader.channel.clone());
            let answer = timeout(ANSWER_TIMEOUT, admin.get_upgrade(GetUpgradeRequest {})).await;
            let upgrade = match answer {
                Ok(Ok(upgrade)) => upgrade,
                Ok(Err(status))
                    if is_denied(&status) && refuses_skipped_releases(levels.supported()) =>
                {
                    return self.check_leaders_release(leader).await;
                }
                _ => return Ok(()),
            };
            // A stopped node is listed with the release that it ran last, and without a persisted level.
            for process in upgrade.get_ref().processes.iter().filter(|it| it.persisted_level != 0) {
                let name = format!("the {} process at {}", process.kind, process.address);
                levels.supported().check_peer(&name, FeatureLevel::from_wire(process.level_max))?;
            }
            self.has_checked_releases.store(true, Ordering::Relaxed);
            Ok(())
        })
    }

    /// No older leader shows a node whether it is of 0.3.0, which is allowed, or of a skipped release.
    async fn check_leaders_release(&self, leader: &Leader) -> Result<(), ReleaseError> {
        let mut placement = placement_client(leader.channel.clone());
        let answer = timeout(ANSWER_TIMEOUT, placement.hello(HelloRequest::default())).await;
        let Ok(Ok(hello)) = answer else { return Ok(()) };
        if !hello.metadata().contains_key(CHECKS_RELEASES_METADATA) {
            return Err(ReleaseError::Unknown { leader: leader.address.clone() });
        }
        self.has_checked_releases.store(true, Ordering::Relaxed);
        Ok(())
    }
}
