//! Feature levels: the streams of gateways, and the upgrade commands of administrators
//! (`docs/internals/feature-levels.md`).

use super::Services;
use super::feed::Feed;
use crate::leader::{GATEWAYS_MAX, LeaderState};
use crate::state::{Command, State};
use rangedb_proto::internal::v1 as internal;
use rangedb_proto::v1 as wire;
use std::time::Duration;
use tonic::{Status, Streaming};

/// How long a gateway may take to send its supported levels after it opened its stream.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves a gateway's stream until it ends. The gateway receives an error as the last message.
pub(super) async fn serve(
    feed: Feed<internal::ClusterLevels>,
    mut reports: Streaming<internal::GatewayLevels>,
) -> Result<(), Status> {
    let Feed { services, leader, outgoing } = feed;
    let first = tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, reports.message())
        .await
        .map_err(|_| Status::deadline_exceeded("the gateway did not send its supported levels"))?;
    let Ok(Some(first)) = first else { return Ok(()) };
    let supported = first.supported.unwrap_or_default().into();
    let check_levels = || {
        let admitted = services.consensus.read(|state| state.check_process_levels(supported));
        admitted.map_err(|error| {
            tracing::warn!(address = first.address, %error, "refused a gateway");
            Status::failed_precondition(format!("the gateway cannot join the cluster: {error}"))
        })
    };
    check_levels()?;
    let connected = leader.add_gateway(first.clone()).ok_or_else(|| {
        Status::resource_exhausted(format!("a cluster has at most {GATEWAYS_MAX} gateways"))
    })?;
    // The target may have been raised before the gateway was registered, and then did not wait for it.
    check_levels()?;
    let mut levels = leader.levels.subscribe();
    levels.mark_changed();
    loop {
        tokio::select! {
            Ok(()) = levels.changed() => {
                let current = *levels.borrow_and_update();
                let sent = outgoing.try_send(Ok(current.into()));
                sent.map_err(|_| Status::aborted("the gateway does not read its levels"))?;
            }
            report = reports.message() => {
                let Ok(Some(report)) = report else { return Ok(()) };
                connected.set_level(report.acknowledged);
            }
        }
    }
}

/// Makes the newest level the target, if nothing prevents that.
pub(super) async fn finalise(
    services: &Services,
    leader: &LeaderState,
) -> Result<wire::UpgradeStatus, Status> {
    let mut upgrade = leader.upgrade().await;
    if upgrade.newest == upgrade.levels.target {
        return Ok(upgrade.into());
    }
    if !upgrade.blockers.is_empty() {
        return Err(Status::failed_precondition(format!(
            "the upgrade to feature level {} cannot be finalised: {}",
            upgrade.newest,
            upgrade.blockers.join("; ")
        )));
    }
    services.propose(Command::SetTargetLevel { level: upgrade.newest }).await?;
    tracing::info!(target = %upgrade.newest, "finalising an upgrade: older releases are refused from now on");
    upgrade.levels = services.consensus.read(State::levels);
    Ok(upgrade.into())
}
