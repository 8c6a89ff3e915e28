//! The start of a `server` before its storage node and its gateway: it finds its role, and starts its placement member.
//!
//! While the others are silent, a founder with an empty folder cannot tell a new cluster from the loss of its data.
//! Invariant: it starts no storage node until it knows. That node would register at the address of the lost server,
//! whose member could then not be removed.

use super::discovery::{find_role, has_quorum_formed};
use super::listeners::open_client_port;
use super::role::{Applicant, FOUNDER_ID, Members, Membership, Role};
use super::seat::{FIRST_VOTERS, Seat};
use crate::error::ServerError;
use crate::parts::CHECK_INTERVAL;
use rangedb_host::net::Listener;
use rangedb_placement::Deployment;
use rangedb_placement::process::founding::former_cluster;
use rangedb_service::server::{GrpcPort, Ports};
use rangedb_service::{Health, error_chain, http};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// How often a founder that waits for the others asks whether they have a cluster already.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long gRPC clients wait in the backlog of the client port. An ordinary start is shorter.
const BACKLOG_WAIT_MAX: Duration = Duration::from_secs(3);

/// Returns when the member of the role runs, if it has one. If that takes long, the client port is closed meanwhile, so
/// that callers go to another server. An error status would not do: gRPC's libraries stay with an address that answers.
pub async fn take_place(
    seat: &mut Seat,
    http_port: Listener,
    gateway: Ports,
) -> Result<(Role, Ports), ServerError> {
    let mut starting = Box::pin(start_in_role(seat, http_port));
    if let Ok(role) = timeout(BACKLOG_WAIT_MAX, &mut starting).await {
        return Ok((role?, gateway));
    }
    drop(gateway.grpc);
    let role = starting.await?;
    match open_client_port(&gateway.grpc_address.to_string()) {
        Ok(port) => Ok((role, Ports { grpc: GrpcPort::Own(port), ..gateway })),
        Err(error) => {
            seat.stop_member().await;
            Err(ServerError::Other(error_chain(&error)))
        }
    }
}

/// Meanwhile answers health checks, and asks HTTP clients to try again.
async fn start_in_role(seat: &mut Seat, http_port: Listener) -> Result<Role, ServerError> {
    let (health, stop, security) =
        (Health::new(), CancellationToken::new(), seat.ports.security.clone());
    let routes =
        http::router(&health).merge(rangedb_gateway::starting_routes(&seat.settings.gateway));
    // It ends by itself once it has answered its open requests.
    drop(http::serve_clients(http_port, routes, http::ClientKind::Servers, security, stop.clone()));
    let _stops = stop.drop_guard();
    loop {
        let role = settle_role(seat, &health).await?;
        let (Some(id), members, cluster_id) = role.place() else { return Ok(role) };
        let is_new = cluster_id.is_none() && seat.folder.bound_member_id().is_none();
        if is_new && seat.folder.member_id().is_some_and(|former| former != id) {
            // An earlier start had another list of founders.
            seat.folder.set_member_data_aside()?;
        }
        let peers = if matches!(role, Role::Settled(_)) { &Members::new() } else { members };
        let deployment =
            if members.len() == 1 { Deployment::SingleServer } else { Deployment::Cluster };
        let member = seat.start_member(id, peers, deployment, cluster_id).await?.health();
        seat.health.follow(Some(member));
        if !is_new || !seat.settings.is_founder() {
            return Ok(role);
        }
        health.set_not_ready("waiting for all servers in --peers to found the cluster");
        let admitted = wait_for_founding(seat).await;
        if matches!(admitted, Ok(true)) {
            return Ok(role);
        }
        seat.stop_member().await;
        admitted?;
    }
}

/// True once the member has recorded a new cluster. False if the others have a quorum without it.
async fn wait_for_founding(seat: &Seat) -> Result<bool, ServerError> {
    let is_bound = || seat.member.as_ref().is_some_and(|it| it.server.cluster_id().is_some());
    let (others, security) = (seat.settings.others(), &seat.ports.security);
    let bound = async {
        while !is_bound() {
            sleep(CHECK_INTERVAL).await;
        }
    };
    let formed = async {
        while !has_quorum_formed(&others, security).await {
            sleep(SEARCH_INTERVAL).await;
        }
    };
    let reason = tokio::select! {
        () = bound => return Ok(true),
        // All members of a quorum record its cluster before it is formed.
        () = formed => return Ok(is_bound()),
        reason = seat.member_failure() => reason,
    };
    // The member may have met that quorum first.
    if has_quorum_formed(&others, security).await {
        Ok(false)
    } else {
        Err(ServerError::Other(reason))
    }
}

/// Determines the role, and stores it if it is settled.
async fn settle_role(seat: &Seat, health: &Health) -> Result<Role, ServerError> {
    let Seat { settings, folder, .. } = seat;
    let (stored, founders, others) = (folder.membership()?, settings.founders(), settings.others());
    let shown = folder.path.display().to_string();
    let own = Applicant {
        address: settings.peer_address(),
        founders: &founders,
        others: &others,
        starting: &[],
        joining: &[],
        wanted_id: settings.member_id,
        folder: &shown,
        stored: stored.as_ref(),
        has_member_data: folder.has_member_data(),
        bound_id: folder.bound_member_id(),
    };
    let role = find_role_unless_lost(&own, seat, health).await?;
    match &role {
        Role::Settled(membership) => {
            // Only the first write must succeed, so that a full disk does not prevent a restart.
            if stored.as_ref() != Some(membership) {
                folder.store(membership).or_else(|why| stored.as_ref().map(drop).ok_or(why))?;
            }
            let Membership { cluster_id, member_id, members } = membership;
            tracing::info!(%cluster_id, ?member_id, folder = shown, "this server belongs to a cluster");
            if *member_id == Some(FOUNDER_ID) && founders.len() > members.len().max(FIRST_VOTERS) {
                tracing::warn!(
                    "the cluster exists already, so --peers adds no placement members; `rangedb-cli admin placement grow` does"
                );
            }
        }
        Role::Candidate { member_id: FOUNDER_ID, members, cluster_id: None } => {
            tracing::info!(
                folder = shown,
                ?members,
                "the data folder belongs to no cluster: founding a new one"
            );
        }
        Role::Candidate { member_id, .. } => {
            tracing::info!(folder = shown, member_id, "joining as a placement member");
        }
    }
    Ok(role)
}

/// Founds no cluster while another one calls this address. With other founders, it waits for them to lead it there.
async fn find_role_unless_lost(
    own: &Applicant<'_>,
    seat: &Seat,
    health: &Health,
) -> Result<Role, ServerError> {
    let (Applicant { address, folder, .. }, security) = (own, &seat.ports.security);
    let mut logged = String::new();
    loop {
        let role = find_role(own, seat.folder.placement_generation(), security, health).await?;
        if own.bound_id.is_some() || !matches!(role.place(), (Some(FOUNDER_ID), _, None)) {
            return Ok(role);
        }
        let port = GrpcPort::Shared(seat.ports.shared.clone());
        let Some(calls) = former_cluster(port, address, security).await else { return Ok(role) };
        let restart = if own.others.is_empty() {
            ", and start this server again with --join in place of --cluster-init"
        } else {
            "; if the cluster was never ready, stop all its servers and start them with new data folders"
        };
        let reason = format!(
            "{calls}, but the data folder {folder} does not have its data; correct --data-dir, or if the data is lost, run `rangedb-cli admin servers remove {address} --lost`{restart}; to found a new cluster, stop the servers of the old one first"
        );
        if own.others.is_empty() {
            return Err(ServerError::Other(reason));
        }
        if reason != logged {
            tracing::info!(reason, "waiting for a placement member at an address in --peers");
            health.set_not_ready(reason.clone());
            logged = reason;
        }
    }
}
