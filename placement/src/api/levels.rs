//! Feature levels: the streams of gateways, and the upgrade commands of administrators
//! (`docs/internals/feature-levels.md`).

use super::feed::Feed;
use super::{Services, unexpected};
use crate::consensus::Release;
use crate::leader::{GATEWAYS_MAX, Gateway, LeaderState, Upgrade};
use crate::state::{Command, Response, State};
use rangedb_proto::internal::v1 as internal;
use rangedb_proto::v1 as wire;
use rangedb_types::FeatureLevel;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Status, Streaming};

/// How long a gateway may take to send its supported levels after it opened its stream.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Removes the gateway when its stream ends for any reason.
struct ConnectedGateway {
    leader: Arc<LeaderState>,
    stream: u64,
}

impl Drop for ConnectedGateway {
    fn drop(&mut self) {
        self.leader.remove_gateway(self.stream);
    }
}

fn release(reported: &internal::GatewayLevels) -> Release {
    Release {
        software_version: reported.software_version.clone(),
        supported: reported.supported.unwrap_or_default().into(),
        persisted_level: FeatureLevel::from_wire(reported.acknowledged),
    }
}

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
    let release = release(&first);
    let supported = release.supported;
    let check_levels = || {
        let admitted = services.consensus.read(|state| state.check_process_levels(supported));
        admitted.map_err(|error| {
            tracing::warn!(address = first.address, %error, "refused a gateway");
            Status::failed_precondition(format!("the gateway cannot join the cluster: {error}"))
        })
    };
    check_levels()?;
    let stream = leader.add_gateway(Gateway {
        address: first.address.clone(),
        release,
        etcd_store: first.etcd_store.to_vec(),
        etcd_url: first.etcd_url.clone(),
    });
    let stream = stream.ok_or_else(|| {
        Status::resource_exhausted(format!("a cluster has at most {GATEWAYS_MAX} gateways"))
    })?;
    let _connected = ConnectedGateway { leader: Arc::clone(&leader), stream };
    // The target may have been raised before the gateway was registered, and then did not wait for it.
    check_levels()?;
    let mut levels = leader.levels();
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
                leader.set_gateway_level(stream, FeatureLevel::from_wire(report.acknowledged));
            }
        }
    }
}

/// The state of an upgrade for administrators.
fn to_wire(upgrade: Upgrade) -> wire::UpgradeStatus {
    let number = |level: FeatureLevel| u32::from(level.get());
    let process = |process: crate::leader::Process| {
        let (kind, id) = process.kind.parts();
        wire::ProcessStatus {
            kind: kind.to_owned(),
            id,
            address: process.address,
            software_version: process.software_version,
            level_min: process.supported.map_or(0, |levels| number(levels.min)),
            level_max: process.supported.map_or(0, |levels| number(levels.max)),
            persisted_level: process.persisted_level.map_or(0, number),
            halted: process.halted,
        }
    };
    wire::UpgradeStatus {
        active_level: number(upgrade.levels.active),
        target_level: number(upgrade.levels.target),
        newest_level: number(upgrade.newest),
        processes: upgrade.processes.into_iter().map(process).collect(),
        blockers: upgrade.blockers,
    }
}

pub(super) async fn status(leader: &LeaderState) -> wire::UpgradeStatus {
    to_wire(leader.upgrade().await)
}

/// Makes the newest level the target, if nothing prevents that.
pub(super) async fn finalise(
    services: &Services,
    leader: &LeaderState,
) -> Result<wire::UpgradeStatus, Status> {
    let upgrade = leader.upgrade().await;
    if upgrade.newest == upgrade.levels.target {
        return Ok(to_wire(upgrade));
    }
    if !upgrade.blockers.is_empty() {
        return Err(Status::failed_precondition(format!(
            "the upgrade to feature level {} cannot be finalised: {}",
            upgrade.newest,
            upgrade.blockers.join("; ")
        )));
    }
    match services.propose(Command::SetTargetLevel { level: upgrade.newest }).await? {
        Response::Done { .. } => {
            tracing::info!(target = %upgrade.newest, "finalising an upgrade: older releases are refused from now on");
            let levels = services.consensus.read(State::levels);
            Ok(to_wire(Upgrade { levels, ..upgrade }))
        }
        other => Err(unexpected(&other)),
    }
}
