//! The stream of one storage node: first its registration, then its reports and the commands for it.

use super::feed::while_leading;
use super::{ResponseSender, Services, keyspaces, rejection_status, unexpected};
use crate::leader::{LeaderState, Session};
use crate::metrics::REGISTRATIONS;
use crate::state::{Command, Locality, NodeRecord, NodeState, Rejection, Response, StoreId};
use rangedb_placement_client::LEADER_METADATA;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::node_command::Command as NodeCommand;
use rangedb_proto::internal::v1::node_report::Report;
use rangedb_service::advice::KEEP_FOLDER;
use rangedb_service::grpc;
use rangedb_types::{FeatureLevel, NodeId, Tier};
use std::time::Duration;
use tokio::sync::watch;
use tonic::{Code, Status, Streaming};

/// How long a node may take to register after it opened its stream.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves the stream until it ends, at the latest with the leadership term. The node receives an error as the last message.
/// `outdated_ms`: when the node last accepted an outdated data folder.
pub(super) async fn serve(
    services: &Services,
    leader: &LeaderState,
    outdated_ms: Option<u64>,
    mut reports: Streaming<wire::NodeReport>,
    outgoing: &ResponseSender<wire::NodeCommand>,
) -> Result<(), Status> {
    let registered = while_leading(leader, register(services, leader, &mut reports)).await?;
    let outcome = if registered.is_ok() { "accepted" } else { "refused" };
    REGISTRATIONS.with_label_values(&[outcome]).inc();
    let node = match registered {
        Ok(Some(node)) => node,
        Ok(None) => return Ok(()),
        Err(status) if is_leader_change(&status) || status.code() == Code::Unavailable => {
            tracing::info!(reason = status.message(), "a storage node must register again");
            return Err(status);
        }
        Err(status) => {
            tracing::warn!(reason = status.message(), "refused a storage node");
            return Err(status);
        }
    };
    if let Some(since_ms) = outdated_ms {
        while_leading(leader, super::replication::accept_outdated(services, since_ms)).await??;
    }
    let cluster_id = services.consensus.cluster_text();
    let confirmation = wire::Registered { cluster_id, node_id: node.node_id.get() };
    send(outgoing, NodeCommand::Registered(confirmation))?;
    let session = leader.open_session(node.node_id, outgoing.clone());
    tracing::info!(node_id = %node.node_id, address = node.address, "a storage node connected");
    let serving = serve_session(services, leader, &session, &mut reports, outgoing);
    let result = while_leading(leader, serving).await;
    leader.close_session(&session);
    tracing::info!(node_id = %node.node_id, "a storage node disconnected");
    result?
}

/// True if a proposal failed because this member stops or no longer leads. The node retries at the next leader.
fn is_leader_change(status: &Status) -> bool {
    status.code() == Code::Unknown || status.metadata().contains_key(LEADER_METADATA)
}

async fn serve_session(
    services: &Services,
    leader: &LeaderState,
    session: &Session,
    reports: &mut Streaming<wire::NodeReport>,
    outgoing: &ResponseSender<wire::NodeCommand>,
) -> Result<(), Status> {
    let mut config = leader.config.subscribe();
    let mut addresses = leader.addresses.subscribe();
    let mut levels = leader.levels.subscribe();
    let mut shares = leader.keyspaces.subscribe();
    // A former leader may not know the newest guards.
    services.confirmed_leader_state().await?;
    let mut guards = leader.write_guards.subscribe();
    services.consensus.read(|state| leader.write_guards.publish(state));
    // Before the levels, from which a node of 0.4.0 concludes that it has all guards.
    send(outgoing, NodeCommand::WriteGuards(latest(&mut guards)))?;
    config.mark_changed();
    addresses.mark_changed();
    levels.mark_changed();
    shares.mark_changed();
    loop {
        tokio::select! {
            biased;
            () = session.ended.cancelled() => {
                return Err(Status::aborted(
                    "the stream was ended: the node opened another one, did not read its commands, or was removed",
                ));
            }
            Ok(()) = levels.changed() => {
                send(outgoing, NodeCommand::Levels(latest(&mut levels).into()))?;
            }
            Ok(()) = guards.changed() => {
                send(outgoing, NodeCommand::WriteGuards(latest(&mut guards)))?;
            }
            Ok(()) = config.changed() => {
                send(outgoing, NodeCommand::Config(latest(&mut config)))?;
            }
            Ok(()) = addresses.changed() => {
                send(outgoing, NodeCommand::Nodes(latest(&mut addresses)))?;
            }
            Ok(()) = shares.changed() => {
                if let Some(rules) = keyspaces::latest_of_node(&mut shares, session.id) {
                    send(outgoing, NodeCommand::Keyspaces(rules))?;
                }
            }
            report = reports.message() => {
                let Ok(Some(report)) = report else { return Ok(()) };
                check_level(services, &report)?;
                apply_report(leader, session, report)?;
            }
        }
    }
}

/// Refuses a report that needs a newer release. The node retries, and by then another member may lead.
fn check_level(services: &Services, report: &wire::NodeReport) -> Result<(), Status> {
    let needed = FeatureLevel::from_wire(report.feature_level);
    services.consensus.supported().check(needed).map_err(|error| {
        tracing::error!(%error, "a storage node sent a report that this placement member cannot read");
        Status::unavailable(format!("this placement member cannot read the node's report: {error}"))
    })
}

fn latest<T: Clone>(changes: &mut watch::Receiver<T>) -> T {
    changes.borrow_and_update().clone()
}

fn send(outgoing: &ResponseSender<wire::NodeCommand>, command: NodeCommand) -> Result<(), Status> {
    outgoing
        .try_send(Ok(wire::NodeCommand { command: Some(command) }))
        .map_err(|_| Status::aborted("the node does not read its commands"))
}

fn apply_report(
    leader: &LeaderState,
    session: &Session,
    report: wire::NodeReport,
) -> Result<(), Status> {
    match report.report {
        Some(Report::Heartbeat(heartbeat)) => Ok(leader.heartbeat(session, &heartbeat)?),
        Some(Report::PersistedLevel(level)) => {
            leader.set_persisted_level(session, FeatureLevel::from_wire(level.target));
            Ok(())
        }
        Some(Report::EnforcedWriteGuards(enforced)) => {
            leader.write_guards.confirm(session.node_id, enforced.revision);
            Ok(())
        }
        Some(Report::Survey(survey)) => {
            leader.recovery.add_survey(session.node_id, survey);
            Ok(())
        }
        Some(Report::BootstrapDone(done)) => {
            // The range counts as created once a heartbeat reports it.
            tracing::info!(node_id = %session.node_id, range_id = done.range_id, "created the first range");
            Ok(())
        }
        Some(Report::Register(_)) => {
            Err(Status::invalid_argument("a node registers once, at the beginning of its stream"))
        }
        None => Err(Status::invalid_argument("malformed message: an empty report")),
    }
}

/// Waits for the registration and executes it. `None` if the node disconnected first.
async fn register(
    services: &Services,
    leader: &LeaderState,
    reports: &mut Streaming<wire::NodeReport>,
) -> Result<Option<NodeRecord>, Status> {
    let first = tokio::time::timeout(REGISTER_TIMEOUT, reports.message())
        .await
        .map_err(|_| Status::deadline_exceeded("the node did not register in time"))?;
    let Ok(Some(first)) = first else { return Ok(None) };
    let Some(Report::Register(request)) = first.report else {
        return Err(Status::invalid_argument("the first report must be a registration"));
    };
    let command = command(services, &request)?;
    super::recovery::check_not_lost(leader, NodeId(request.node_id))?;
    let tier = if request.cold { Tier::Cold } else { Tier::Hot };
    // A node that registers again without changes needs no log entry.
    let node = match unchanged(services, &command) {
        Some(known) => known,
        None => {
            check_address(leader, &command)?;
            match services.propose(command).await? {
                Response::Node(node) => node,
                other => return Err(unexpected(&other)),
            }
        }
    };
    // The node gets no replicas before its session is open.
    if node.tier != tier {
        services.propose(Command::SetNodeTier { node_id: node.node_id, tier }).await?;
    }
    Ok(Some(node))
}

fn command(services: &Services, request: &wire::RegisterNode) -> Result<Command, Status> {
    let own = services.consensus.cluster_text();
    let theirs = &request.cluster_id;
    if !theirs.is_empty() && *theirs != own {
        return Err(Status::failed_precondition(format!(
            "the node belongs to cluster {theirs}, this is cluster {own}; correct --placement, or give the node a new data folder and {KEEP_FOLDER}"
        )));
    }
    let malformed = |_| Status::invalid_argument("a store id has 32 hexadecimal digits");
    let store_id: StoreId = request.store_id.parse().map_err(malformed)?;
    grpc::endpoint(&request.address)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let node_id = (request.node_id != 0).then_some(NodeId(request.node_id));
    let levels = request.levels.unwrap_or_default().into();
    // Checked here as well, because a node that registers again without changes needs no command.
    services
        .consensus
        .read(|state| state.check_process_levels(levels))
        .map_err(|error| rejection_status(&Rejection::Level(error)))?;
    Ok(Command::RegisterNode {
        node_id,
        store_id,
        address: request.address.clone(),
        locality: Locality {
            region: request.region.clone(),
            zone: request.zone.clone(),
            rack: request.rack.clone(),
        },
        software_version: request.software_version.clone(),
        levels,
    })
}

/// Refuses an address that another connected node advertises: callers would reach only one of the two. A node that is
/// no longer connected may have been replaced by one with an empty folder.
fn check_address(leader: &LeaderState, command: &Command) -> Result<(), Status> {
    let Command::RegisterNode { store_id, address, .. } = command else { return Ok(()) };
    let other = leader.with_state(|state, view, now| {
        let mut others =
            state.present_nodes().filter(|it| it.address == *address && it.store_id != *store_id);
        let uses_address = |node: &&NodeRecord| view.may_use_its_address(node.node_id, now);
        others.find(uses_address).map(|node| (node.node_id, view.has_seen(node.node_id)))
    });
    other.map_or(Ok(()), |(other, has_connected)| {
        // A new leader learns within seconds whether the other node runs. The caller tries again until then.
        if !has_connected {
            return Err(Status::unavailable(format!("node {other} may still be at {address}")));
        }
        Err(Status::already_exists(format!(
            "node {other} is at {address} already; give this node an address of its own with --advertise, or stop node {other} first if this one replaces it"
        )))
    })
}

/// The node's record, if registering it would change nothing.
fn unchanged(services: &Services, command: &Command) -> Option<NodeRecord> {
    let Command::RegisterNode { node_id: Some(node_id), store_id, .. } = command else {
        return None;
    };
    services.consensus.read(|state| {
        let known = state.node(*node_id).filter(|node| node.store_id == *store_id)?;
        let removed = known.state == NodeState::Removed;
        (!removed && !state.would_change(command)).then(|| known.clone())
    })
}
