//! The `Servers` service, and the requests of administrators to remove a server and to add members.

use super::status::rejection_status;
use super::{CALL_TIMEOUT, Services};
use crate::consensus::MEMBERS_MAX;
use crate::leader::view::policy;
use crate::leader::{JOIN_ADVICE, LeaderState, Roster, ServerReport};
use crate::state::{Command, NodeState, Rejection, Seats, ServerRemoval, State};
use rangedb_planner::can_drain;
use rangedb_planner::recovery::is_majority;
use rangedb_proto::internal::v1 as internal;
use rangedb_proto::internal::v1::servers_server::Servers;
use rangedb_proto::v1 as wire;
use rangedb_service::grpc::{ConnectionInfo, PeerIdentity, ProcessKind};
use rangedb_types::PlacementId;
use rangedb_types::text::printable;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

/// Maximum number of addresses in one `Recognise`.
const ADDRESSES_MAX: usize = 256;
/// Maximum number of addresses that an error lists.
const LISTED_MAX: usize = 12;
const POLL_PAUSE: Duration = Duration::from_millis(50);
/// A server that has just become ready has reported within this time, also if its first attempt takes its full three
/// seconds. A refusal still arrives within a gateway's default `request_timeout`.
const REPORT_WAIT: Duration = Duration::from_secs(4);
/// Attempts of a request that a step of the leader overtakes. Growing to three members has five such steps.
const ATTEMPTS_MAX: usize = 8;
/// How long the removal of a lost server waits until its member is no longer listed.
const UNLISTING_WAIT: Duration = Duration::from_millis(2_500);

impl Servers for Services {
    async fn sync_seat(
        &self,
        request: Request<internal::SyncSeatRequest>,
    ) -> Result<Response<internal::SyncSeatResponse>, Status> {
        let leader = self.leader_state()?;
        let peer = request.extensions().get::<ConnectionInfo>().and_then(|it| it.peer.as_ref());
        let may_be_member = !matches!(peer, Some(PeerIdentity::Process(kinds)) if !kinds.contains(ProcessKind::Placement));
        let internal::SyncSeatRequest { address, member_id, accepts_seat, was_never_seated } =
            request.into_inner();
        let member_id = (member_id != 0).then_some(PlacementId(member_id));
        if may_be_member {
            let report = ServerReport { member_id, was_never_seated };
            leader.record_server(&address, accepts_seat.then_some(report));
        }
        let is_growing = may_be_member && accepts_seat && leader.is_growing_with(&address);
        let answer = self.seat_of(&address, member_id);
        if member_id.is_some() && !answer.keeps_member {
            // A deposed leader may not know the member.
            self.confirmed_leader_state().await?;
            return Ok(Response::new(self.seat_of(&address, member_id)));
        }
        Ok(Response::new(internal::SyncSeatResponse { is_growing, ..answer }))
    }

    async fn recognise(
        &self,
        request: Request<internal::ServerAddresses>,
    ) -> Result<Response<internal::ServerAddresses>, Status> {
        let mut addresses = request.into_inner().addresses;
        addresses.truncate(ADDRESSES_MAX);
        self.consensus.read(|state| {
            addresses.retain(|address| state.nodes().any(|node| node.address == *address));
        });
        Ok(Response::new(internal::ServerAddresses { addresses }))
    }
}

impl Services {
    fn seat_of(&self, address: &str, member_id: Option<PlacementId>) -> internal::SyncSeatResponse {
        // In the order in which a new member appears in them, so that it is in at least one.
        let offers = self.consensus.read(|state| state.seats().offers);
        let members = self.members();
        self.consensus.read(|state| {
            let is_here = |node_id| state.node(node_id).is_some_and(|it| it.address == address);
            let offered = offers.iter().find(|it| is_here(it.node_id)).map(|it| it.member_id);
            // The metadata keeps a member until its removal is committed.
            let is_member = |id: PlacementId| {
                members.iter().any(|it| it.id == id.get()) || state.members().any(|it| it.id == id)
            };
            internal::SyncSeatResponse {
                keeps_member: member_id.is_some_and(|id| offered == Some(id) || is_member(id)),
                offered_id: offered.map_or(0, PlacementId::get),
                generation: state.generation().number,
                members,
                is_growing: false,
            }
        })
    }

    /// False if the record is not `expected` any more.
    async fn store_seats(&self, expected: Seats, seats: Seats) -> Result<bool, Status> {
        let response = self.execute(Command::set_seats(expected, seats)).await?;
        Ok(!matches!(response, crate::state::Response::Rejected(_)))
    }

    pub(super) async fn begin_removal(
        &self,
        request: &wire::RemoveServerRequest,
    ) -> Result<Option<wire::ServerPlan>, Status> {
        let leader = self.confirmed_leader_state().await?;
        self.consensus.read(check_not_recovering)?;
        wait_until(CALL_TIMEOUT, || knows_who_runs(&leader, &request.address)).await;
        let Some(removal) = self.removal_at(&leader, request).await? else {
            return Ok(Some(wire::ServerPlan { is_done: true, ..Default::default() }));
        };
        let is_new = !leader.roster().seats.removals.iter().any(|it| it.address == removal.address);
        if is_new && removal.is_lost {
            check_ranges_survive(&leader, &removal)?;
        } else if is_new {
            wait_for_reports(&leader, || check_successors(&leader, &removal).is_ok()).await;
            check_successors(&leader, &removal)?;
        }
        let before = leader.roster();
        let after = with_removal(&before, &removal);
        let steps = removal_steps(&leader, &after, &removal);
        if !request.dry_run && after.seats != before.seats {
            if !self.store_seats(before.seats, after.seats).await? {
                return Ok(None);
            }
            tracing::info!(?removal, "the removal of a server has begun");
        }
        if !request.dry_run && removal.is_lost {
            // A replacement at the same address is refused for as long as the member is listed.
            let is_listed =
                || self.members().iter().any(|it| Some(it.id.into()) == removal.member_id);
            wait_until(UNLISTING_WAIT, || !is_listed()).await;
        }
        let node_ids = removal.node_ids.iter().map(|node_id| node_id.get()).collect();
        Ok(Some(wire::ServerPlan { steps, is_done: false, node_ids }))
    }

    /// The parts that a request means. `None` if they were removed earlier.
    async fn removal_at(
        &self,
        leader: &LeaderState,
        request: &wire::RemoveServerRequest,
    ) -> Result<Option<ServerRemoval>, Status> {
        let (roster, address, is_lost) = (leader.roster(), &request.address, request.lost);
        let unfinished = roster.seats.removals.iter().find(|it| it.address == *address);
        if let Some(removal) = unfinished.filter(|it| it.is_lost || !is_lost) {
            return Ok(Some(removal.clone()));
        }
        let mut nodes: Vec<_> =
            roster.nodes.iter().filter(|it| it.record.address == *address).collect();
        let mut member_id = roster.members.iter().find(|it| it.address == *address).map(|it| it.id);
        let responding = self.consensus.responding_members(member_id.into_iter().collect()).await;
        let runs = !responding.is_empty() || nodes.iter().any(|node| node.is_running);
        if is_lost {
            // What runs at the address is a replacement.
            nodes.retain(|node| !node.is_running);
            member_id = member_id.filter(|_| !runs);
        }
        if nodes.is_empty() && member_id.is_none() {
            return self.consensus.read(|state| {
                let mut here = state.nodes().filter(|node| node.address == *address);
                if unfinished.is_none() && here.any(|node| node.state == NodeState::Removed) {
                    Ok(None)
                } else if runs {
                    let why = format!("the server at {address} runs; remove it without --lost");
                    Err(Status::failed_precondition(why))
                } else {
                    Err(unknown_address(&roster, address))
                }
            });
        }
        if !is_lost && !runs {
            return Err(Status::failed_precondition(format!(
                "the server at {address} does not respond; start it, or add --lost if it will not return"
            )));
        }
        let node_ids = nodes.iter().map(|node| node.record.node_id).collect();
        Ok(Some(ServerRemoval { address: address.clone(), node_ids, member_id, is_lost }))
    }

    pub(super) async fn begin_growth(
        &self,
        request: &wire::GrowPlacementRequest,
    ) -> Result<Option<wire::ServerPlan>, Status> {
        let wanted = request.members as usize;
        if wanted.is_multiple_of(2) || wanted > MEMBERS_MAX {
            return Err(Status::invalid_argument(format!(
                "placement has an odd number of members, at most {MEMBERS_MAX}; 3 or 5 are usual"
            )));
        }
        let leader = self.confirmed_leader_state().await?;
        self.consensus.read(check_not_recovering)?;
        let grown = |before: &Roster| Roster {
            seats: Seats { wanted, ..before.seats.clone() },
            ..before.clone()
        };
        wait_for_reports(&leader, || grown(&leader.roster()).servers_missing() == 0).await;
        let before = leader.roster();
        let (after, present) = (grown(&before), seat_count(&before));
        if wanted < present {
            return Err(Status::failed_precondition(format!(
                "placement has {present} seats already; `admin placement remove ID` gives one up"
            )));
        }
        if after.servers_missing() > 0 {
            return Err(Status::failed_precondition(format!(
                "{wanted} members need {} more running `server` without a member; {JOIN_ADVICE}",
                after.servers_missing()
            )));
        }
        let (steps, is_done) = (seat_steps(&after), after.vacant() == 0);
        if !request.dry_run && wanted > present {
            if !self.store_seats(before.seats, after.seats).await? {
                return Ok(None);
            }
            tracing::info!(wanted, "placement grows");
        }
        Ok(Some(wire::ServerPlan { steps, is_done, node_ids: Vec::new() }))
    }
}

/// The members, the vacant seats and the unfinished removals.
pub(super) fn list(services: &Services, leader: &LeaderState) -> wire::ListPlacementResponse {
    let members = services.members();
    let Some(roster) = leader.roster_in_motion() else {
        return wire::ListPlacementResponse { members, ..Default::default() };
    };
    let refusal = leader.seats.refusal.lock().clone();
    let explained = |what: String| match &refusal {
        Some(refusal) => format!("{what} ({refusal})"),
        None => what,
    };
    let removals = roster.seats.removals.iter().map(|removal| wire::ServerRemovalStatus {
        address: removal.address.clone(),
        waiting_for: explained(roster.removal_waits_for(removal)),
    });
    let seats_wait_for = (roster.vacant() > 0).then(|| explained(roster.seats_wait_for()));
    wire::ListPlacementResponse {
        members,
        vacant_seats: u32::try_from(roster.vacant()).unwrap_or(u32::MAX),
        seats_need_server: roster.servers_missing() > 0 && roster.has_all_reports,
        seats_waiting_for: seats_wait_for.unwrap_or_default(),
        removals: removals.collect(),
    }
}

/// The lines for `admin cluster status`.
pub(super) fn pending(listed: &wire::ListPlacementResponse) -> Vec<String> {
    let removals = listed.removals.iter().map(|removal| {
        format!(
            "the removal of the server at {} waits for {}",
            removal.address, removal.waiting_for
        )
    });
    let seats = (listed.vacant_seats > 0)
        .then(|| format!("a vacant seat in placement waits for {}", listed.seats_waiting_for));
    removals.chain(seats).collect()
}

/// The leader also changes the record of seats by itself. An attempt that has planned with an outdated one returns `None`.
pub(super) async fn repeat_if_overtaken<
    Attempt: Future<Output = Result<Option<wire::ServerPlan>, Status>>,
>(
    attempt: impl Fn() -> Attempt,
) -> Result<wire::ServerPlan, Status> {
    for _ in 0..ATTEMPTS_MAX {
        if let Some(plan) = attempt().await? {
            return Ok(plan);
        }
    }
    Err(rejection_status(&Rejection::SeatsChanged))
}

fn check_not_recovering(state: &State) -> Result<(), Status> {
    if state.is_recovering() {
        return Err(Status::failed_precondition(
            "a recovery is not finished; see `rangedb-cli admin recover status`",
        ));
    }
    Ok(())
}

/// Returns when the condition holds, or after the limit.
async fn wait_until(limit: Duration, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + limit;
    while !holds() && Instant::now() < deadline {
        sleep(POLL_PAUSE).await;
    }
}

/// Returns when the condition holds, or every running server has had the time to report. They first have to find a new
/// leader.
async fn wait_for_reports(leader: &LeaderState, holds: impl Fn() -> bool) {
    wait_until(REPORT_WAIT, &holds).await;
    wait_until(CALL_TIMEOUT, || leader.roster().has_all_reports || holds()).await;
}

/// False while a new leader cannot tell whether a node at this address runs.
fn knows_who_runs(leader: &LeaderState, address: &str) -> bool {
    leader.with_state(|state, view, now| {
        let mut here = state.present_nodes().filter(|it| it.address == address);
        here.all(|it| view.has_seen(it.node_id) || !view.may_use_its_address(it.node_id, now))
    })
}

fn unknown_address(roster: &Roster, address: &str) -> Status {
    let mut known: Vec<_> = roster.nodes.iter().map(|it| it.record.address.as_str()).collect();
    known.sort_unstable();
    known.dedup();
    let more = if known.len() > LISTED_MAX { ", …" } else { "" };
    known.truncate(LISTED_MAX);
    let address: String = address.chars().take(256).collect();
    Status::not_found(format!(
        "no server has the peer address `{}`; the servers are at {}{more}",
        printable(&address),
        known.join(", ")
    ))
}

/// The seats that are taken or vacant.
fn seat_count(roster: &Roster) -> usize {
    roster.staying_voters().len() + roster.vacant()
}

fn with_removal(before: &Roster, removal: &ServerRemoval) -> Roster {
    let mut after = before.clone();
    if before.member_of(removal).is_some_and(|member| member.is_voter) {
        after.seats.wanted = seat_count(before);
    }
    match after.seats.removals.iter_mut().find(|it| it.address == removal.address) {
        Some(unfinished) => unfinished.clone_from(removal),
        None => after.seats.removals.push(removal.clone()),
    }
    for node in after.nodes.iter_mut().filter(|it| removal.node_ids.contains(&it.record.node_id)) {
        node.record.state = NodeState::Draining;
    }
    after
}

/// Refuses the removal of a running server whose replicas or seat no other one can take.
fn check_successors(leader: &LeaderState, removal: &ServerRemoval) -> Result<(), Status> {
    let (before, address) = (leader.roster(), &removal.address);
    let after = with_removal(&before, removal);
    if after.servers_missing() > before.servers_missing() {
        return Err(Status::failed_precondition(format!(
            "the server at {address} has a seat in placement, and no other server is free to take it; {JOIN_ADVICE} first, or give the seat up with `admin placement remove ID`"
        )));
    }
    let mut cluster = leader.with_state(|state, view, now| rangedb_planner::ClusterView {
        nodes: view.node_views(state, now),
        ranges: Vec::new(),
    });
    // A dead node at the same address takes no replicas either.
    let leaving = cluster.nodes.iter_mut().filter(|it| removal.node_ids.contains(&it.node_id));
    leaving.for_each(|node| node.draining = true);
    cluster.ranges = leader.cluster_view().ranges;
    let policy = leader.consensus.read(policy);
    removal.node_ids.iter().try_for_each(|node_id| can_drain(&cluster, &policy, *node_id)).map_err(
        |refusal| {
            Status::failed_precondition(format!(
                "the replicas of the server at {address} cannot move: {refusal}"
            ))
        },
    )
}

/// Refuses to give a server up while a range needs it for its majority.
fn check_ranges_survive(leader: &LeaderState, removal: &ServerRemoval) -> Result<(), Status> {
    let stuck = leader.with_state(|state, view, now| {
        let stuck = state.ranges().find(|range| {
            removal.node_ids.iter().any(|node_id| range.replica_on(*node_id).is_some())
                && !is_majority(range, |voter| view.may_use_its_address(voter.node_id, now))
        });
        stuck.map(|range| range.range_id)
    });
    stuck.map_or(Ok(()), |range_id| {
        Err(Status::failed_precondition(format!(
            "range {range_id} has no running majority without the server at {}; keep its data folder, and start the servers that are down, or if they are lost, see `rangedb-cli admin recover --help`",
            removal.address
        )))
    })
}

fn seat_steps(roster: &Roster) -> Vec<String> {
    let node = |id| roster.nodes.iter().find(|node| node.record.node_id == id);
    let mut takers: Vec<_> = roster.seats.offers.iter().filter_map(|it| node(it.node_id)).collect();
    takers.extend(roster.candidates());
    let step = |seat: usize| match takers.get(seat) {
        Some(node) => format!(
            "start a placement member in the server at {}, and give it a vote when it has caught up",
            node.record.address
        ),
        None => format!("keep a seat in placement vacant for the next server; {JOIN_ADVICE}"),
    };
    (0..roster.vacant()).map(step).collect()
}

fn removal_steps(leader: &LeaderState, after: &Roster, removal: &ServerRemoval) -> Vec<String> {
    let mut steps = Vec::new();
    if let Some(member) = after.member_of(removal) {
        steps = seat_steps(after);
        let at = if removal.is_lost { 0 } else { steps.len() };
        steps.insert(at, format!("remove placement member {}", member.id));
    }
    let present = after.nodes.iter().map(|node| node.record.node_id);
    for node_id in present.filter(|node_id| removal.node_ids.contains(node_id)) {
        let replicas = leader.with_state(|state, view, _| view.count_replicas_on(state, node_id));
        steps.push(format!(
            "move the replicas of node {node_id} to other nodes ({replicas} in all)"
        ));
        let ending = if removal.is_lost { "" } else { ", which ends the server" };
        steps.push(format!("remove node {node_id}{ending}"));
    }
    steps
}
