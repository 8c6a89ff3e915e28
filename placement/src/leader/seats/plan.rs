//! Decides the next step of the removal of servers, of placement's growth, and of filling vacant seats. Pure.
//!
//! Invariants: a seat is offered to one server at a time, under a new id; only a learner that has caught up gets a vote;
//! a member that is not lost keeps its vote until its successor has one; a node is removed after the member of its
//! server, because its removal ends the process.

use crate::state::{NodeRecord, NodeState, SeatOffer, Seats, ServerRemoval};
use rangedb_types::{NodeId, PlacementId};
use std::collections::BTreeSet;

pub(crate) const JOIN_ADVICE: &str = "start one with `rangedb-cli server --join`";
/// Placement grows to this many voters by itself: the fewest that survive the loss of one.
pub(super) const VOTERS_MIN: usize = 3;

/// What a server that can run a member has reported recently.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServerReport {
    /// The member that it runs.
    pub(crate) member_id: Option<PlacementId>,
    /// Its data folder has never had a member. A server of 0.4.0 reports false.
    pub(crate) was_never_seated: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct MemberFacts {
    pub(crate) id: PlacementId,
    pub(crate) address: String,
    pub(crate) is_voter: bool,
    pub(crate) has_caught_up: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct NodeFacts {
    pub(crate) record: NodeRecord,
    pub(crate) is_running: bool,
    /// Counted only for the nodes of removals.
    pub(crate) replicas: usize,
    /// `None` for a separate storage node.
    pub(crate) report: Option<ServerReport>,
}

/// The input of all decisions.
#[derive(Clone, Debug)]
pub(crate) struct Roster {
    pub(crate) seats: Seats,
    pub(crate) unused_id: PlacementId,
    pub(crate) members: Vec<MemberFacts>,
    /// Without those that were removed.
    pub(crate) nodes: Vec<NodeFacts>,
    /// False while a new leader may not have heard from every running server.
    pub(crate) has_all_reports: bool,
    pub(crate) replication_factor: usize,
    pub(crate) leader_region: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SeatStep {
    Store(Seats),
    AddLearner { id: PlacementId, address: String },
    Promote(BTreeSet<PlacementId>),
    RemoveMember(PlacementId),
    RemoveNode(NodeId),
}

impl Roster {
    /// The steps that are due. The first one that succeeds outdates the others.
    pub(super) fn steps(&self) -> Vec<SeatStep> {
        let seats = self.next_seats();
        if seats != self.seats {
            return vec![SeatStep::Store(seats)];
        }
        let mut steps = Vec::new();
        for removal in &self.seats.removals {
            match self.member_of(removal) {
                Some(member) if removal.is_lost || !member.is_voter || self.vacant() == 0 => {
                    steps.push(SeatStep::RemoveMember(member.id));
                }
                Some(_) => {}
                None => {
                    let is_empty = |node: &&NodeFacts| {
                        node.replicas == 0
                            && (node.record.state == NodeState::Drained || !node.is_running)
                    };
                    let empty = self.nodes_of(removal).filter(is_empty);
                    steps.extend(empty.map(|node| SeatStep::RemoveNode(node.record.node_id)));
                }
            }
        }
        let mut ready = Vec::new();
        for (index, offer) in self.seats.offers.iter().enumerate() {
            let id = offer.member_id;
            let started = self
                .node(offer.node_id)
                .filter(|node| node.report.is_some_and(|report| report.member_id == Some(id)));
            match (self.member(id), started) {
                (Some(_), _) if !self.stands(index, offer) => {
                    steps.push(SeatStep::RemoveMember(id))
                }
                (Some(learner), Some(_)) if learner.has_caught_up => ready.push(id),
                (None, Some(node)) => {
                    steps.push(SeatStep::AddLearner { id, address: node.record.address.clone() });
                }
                _ => {}
            }
        }
        steps.extend(self.promotion(&ready));
        steps
    }

    /// The record without what has ended, and with further seats or an offer for a vacant one.
    fn next_seats(&self) -> Seats {
        let mut seats = self.seats.clone();
        seats.removals.retain(|removal| {
            let mut nodes = self.nodes_of(removal).peekable();
            let has_parts = nodes.peek().is_some() || self.member_of(removal).is_some();
            // `admin nodes undrain` cancels a removal.
            has_parts && nodes.all(|node| node.record.state != NodeState::Active)
        });
        let offers = self.seats.offers.iter().enumerate().filter(|(index, offer)| {
            let member = self.member(offer.member_id);
            member.map_or_else(|| self.stands(*index, offer), |member| !member.is_voter)
        });
        seats.offers = offers.map(|(_, offer)| offer.clone()).collect();
        if seats != self.seats {
            return seats;
        }
        if self.vacant() == 0 && seats.removals.iter().all(|it| self.member_of(it).is_none()) {
            seats.wanted = if self.should_grow() { VOTERS_MIN } else { 0 };
        }
        if let Some(node) = self.candidates().first().filter(|_| seats.offers.len() < self.vacant())
        {
            seats.last_id = self.unused_id;
            seats
                .offers
                .push(SeatOffer { member_id: self.unused_id, node_id: node.record.node_id });
        }
        seats
    }

    /// True if placement has too few voters, enough servers are free, and no administrator has chosen otherwise.
    fn should_grow(&self) -> bool {
        let voters = self.staying_voters().len();
        // Seats never move, so the choice of zones waits for all servers.
        let is_known = |node: &NodeFacts| self.has_seat(node) || node.report.is_some();
        // A learner without an offer belongs to `admin placement add`.
        voters < VOTERS_MIN
            && (self.has_all_reports || self.nodes.iter().all(is_known))
            && voters == self.members.len()
            && voters + self.candidates().len() >= VOTERS_MIN
            && !self.may_have_been_shrunk()
    }

    /// True if a member has left, and its server may still be in the cluster: `admin placement remove` has no successor.
    /// Ids count up from 1, so a member that has left since feature level 3 leaves a gap.
    fn may_have_been_shrunk(&self) -> bool {
        let has_gap = self.unused_id.get() > self.members.len() as u64 + 1;
        let may_have_left = |node: &NodeFacts| {
            node.record.state == NodeState::Active
                && !self.has_seat(node)
                && !node.report.is_some_and(|report| report.was_never_seated)
        };
        has_gap && self.nodes.iter().any(may_have_left)
    }

    /// True if seats are vacant or about to be, and there are servers for all of them.
    pub(super) fn is_growing(&self) -> bool {
        self.next_seats().wanted > 0 && self.servers_missing() == 0
    }

    /// An even number of voters survives no more failures than one less, so it is never a step on the way.
    fn promotion(&self, ready: &[PlacementId]) -> Option<SeatStep> {
        let staying = self.staying_voters().len();
        let is_useful = |count: &usize| *count == self.vacant() || (staying + count) % 2 == 1;
        let count = (1..=ready.len()).rev().find(is_useful)?;
        Some(SeatStep::Promote(ready[..count].iter().copied().collect()))
    }

    /// False if the offer is to be withdrawn: its seat is no longer vacant, or its server cannot take it.
    fn stands(&self, index: usize, offer: &SeatOffer) -> bool {
        let node = self.node(offer.node_id).filter(|it| it.record.state == NodeState::Active);
        let is_there = |node: &NodeFacts| node.is_running && node.report.is_some();
        index < self.vacant() && node.is_some_and(|node| is_there(node) || !self.has_all_reports)
    }

    /// The servers that could take a seat and have no offer, the best first: away from the members that stay, in the
    /// preferred region, and hot.
    pub(crate) fn candidates(&self) -> Vec<&NodeFacts> {
        let has_offer = |node: &NodeFacts| {
            self.seats.offers.iter().any(|offer| offer.node_id == node.record.node_id)
        };
        let is_free = |node: &&NodeFacts| {
            let is_able = node.is_running && node.report.is_some();
            let is_active = node.record.state == NodeState::Active;
            is_able && is_active && !self.has_seat(node) && !has_offer(node)
        };
        let staying = self.staying_voters();
        let has_seat = |node: &&NodeFacts| {
            let mut voters = self.members.iter().filter(|it| staying.contains(&it.id));
            has_offer(node) || voters.any(|it| it.address == node.record.address)
        };
        let seated: Vec<_> =
            self.nodes.iter().filter(has_seat).map(|it| &it.record.locality).collect();
        let mut candidates: Vec<_> = self.nodes.iter().filter(is_free).collect();
        candidates.sort_by_key(|node| {
            let own = &node.record.locality;
            let in_region = seated.iter().filter(|it| it.region == own.region);
            let in_zone = in_region.clone().filter(|it| it.zone == own.zone);
            let is_outside = self.leader_region.as_ref() != Some(&own.region);
            (
                in_zone.count(),
                in_region.count(),
                is_outside,
                !node.record.tier.is_hot(),
                node.record.node_id,
            )
        });
        candidates
    }

    /// The voters that are not being removed.
    pub(crate) fn staying_voters(&self) -> BTreeSet<PlacementId> {
        let leaves = |id| self.seats.removals.iter().any(|it| it.member_id == Some(id));
        self.members.iter().filter(|it| it.is_voter && !leaves(it.id)).map(|it| it.id).collect()
    }

    /// The seats that wait for a voter, also those whose member still holds them for a successor.
    pub(crate) fn vacant(&self) -> usize {
        self.seats.wanted.saturating_sub(self.staying_voters().len())
    }

    /// How many servers must join before all vacant seats can be filled.
    pub(crate) fn servers_missing(&self) -> usize {
        self.vacant().saturating_sub(self.seats.offers.len() + self.candidates().len())
    }

    /// What the vacant seats wait for, as the end of a sentence.
    pub(crate) fn seats_wait_for(&self) -> String {
        if self.servers_missing() > 0 && self.has_all_reports {
            format!("another server; {JOIN_ADVICE}")
        } else if self.servers_missing() > 0 {
            "servers to report to placement's new leader".to_owned()
        } else {
            "a new placement member to catch up".to_owned()
        }
    }

    /// What a removal waits for, as the end of a sentence.
    pub(crate) fn removal_waits_for(&self, removal: &ServerRemoval) -> String {
        let replicas: usize = self.nodes_of(removal).map(|node| node.replicas).sum();
        let takes = |node: &&NodeFacts| node.is_running && node.record.state == NodeState::Active;
        if self.member_of(removal).is_some() && !removal.is_lost && self.vacant() > 0 {
            self.seats_wait_for()
        } else if replicas == 0 {
            "its last steps".to_owned()
        } else if self.nodes.iter().filter(takes).count() < self.replication_factor {
            format!("another server to take its replicas; {JOIN_ADVICE}")
        } else {
            format!("its replicas to move ({replicas} left)")
        }
    }

    pub(crate) fn member(&self, id: PlacementId) -> Option<&MemberFacts> {
        self.members.iter().find(|member| member.id == id)
    }

    pub(crate) fn member_of(&self, removal: &ServerRemoval) -> Option<&MemberFacts> {
        self.member(removal.member_id?)
    }

    fn has_seat(&self, node: &NodeFacts) -> bool {
        self.members.iter().any(|member| member.address == node.record.address)
    }

    fn node(&self, node_id: NodeId) -> Option<&NodeFacts> {
        self.nodes.iter().find(|node| node.record.node_id == node_id)
    }

    fn nodes_of(&self, removal: &ServerRemoval) -> impl Iterator<Item = &NodeFacts> {
        removal.node_ids.iter().filter_map(|node_id| self.node(*node_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Locality, StoreId};
    use rangedb_types::{SupportedLevels, Tier};

    /// Servers 1 to `servers`, of which the first `members` have a seat under their own number.
    fn roster(servers: u64, members: u64) -> Roster {
        let node = |id: u64| NodeFacts {
            record: NodeRecord {
                node_id: NodeId(id),
                store_id: StoreId(id.into()),
                address: format!("h:{id}"),
                locality: Locality::default(),
                software_version: String::new(),
                levels: SupportedLevels::THIS_RELEASE,
                state: NodeState::Active,
                tier: Tier::Hot,
            },
            is_running: true,
            replicas: 0,
            report: Some(ServerReport { member_id: None, was_never_seated: id > members }),
        };
        let member = |id| MemberFacts {
            id: PlacementId(id),
            address: format!("h:{id}"),
            is_voter: true,
            has_caught_up: true,
        };
        Roster {
            seats: Seats::default(),
            unused_id: PlacementId(10),
            members: (1..=members).map(member).collect(),
            nodes: (1..=servers).map(node).collect(),
            has_all_reports: true,
            leader_region: None,
            replication_factor: 3,
        }
    }

    fn remove_first(roster: &mut Roster, is_lost: bool) {
        let (node_ids, member_id) = (vec![NodeId(1)], Some(PlacementId(1)));
        let removal = ServerRemoval { address: "h:1".to_owned(), node_ids, member_id, is_lost };
        (roster.seats.wanted, roster.seats.removals) = (3, vec![removal]);
        (roster.nodes[0].record.state, roster.nodes[0].is_running) = (NodeState::Drained, !is_lost);
    }

    /// Executes steps until none is due, and names those that change a member or a node. Servers accept offers at once.
    fn settle(roster: &mut Roster, catches_up: bool) -> Vec<String> {
        let mut done = Vec::new();
        while let Some(step) = roster.steps().into_iter().next() {
            assert!(done.len() < 20, "{done:?}");
            match step {
                SeatStep::Store(seats) => {
                    for offer in &seats.offers {
                        let node =
                            roster.nodes.iter_mut().find(|it| it.record.node_id == offer.node_id);
                        let member_id = Some(offer.member_id);
                        node.unwrap().report =
                            Some(ServerReport { member_id, was_never_seated: false });
                    }
                    roster.unused_id = roster.unused_id.max(PlacementId(seats.last_id.get() + 1));
                    roster.seats = seats;
                }
                SeatStep::AddLearner { id, address } => {
                    done.push(format!("add {id} at {address}"));
                    let (is_voter, has_caught_up) = (false, catches_up);
                    roster.members.push(MemberFacts { id, address, is_voter, has_caught_up });
                }
                SeatStep::Promote(ids) => {
                    done.push(format!("promote {}", ids.len()));
                    roster.members.iter_mut().for_each(|it| it.is_voter |= ids.contains(&it.id));
                }
                SeatStep::RemoveMember(id) => {
                    done.push(format!("remove member {id}"));
                    roster.members.retain(|member| member.id != id);
                }
                SeatStep::RemoveNode(id) => {
                    done.push(format!("remove node {id}"));
                    roster.nodes.retain(|node| node.record.node_id != id);
                }
            }
        }
        done
    }

    #[test]
    fn a_seat_is_handed_over_once_and_before_the_node_is_removed() {
        let mut roster = roster(6, 3);
        remove_first(&mut roster, false);
        let steps = ["add 10 at h:4", "promote 1", "remove member 1", "remove node 1"];
        assert_eq!(settle(&mut roster, true), steps);
        assert_eq!(roster.seats, Seats { last_id: PlacementId(10), ..Seats::default() });
        roster.members.pop();
        assert!(settle(&mut roster, true).is_empty(), "`admin placement remove` has no successor");
    }

    #[test]
    fn a_learner_that_fails_gets_no_vote_and_the_next_server_a_new_id() {
        let mut roster = roster(5, 3);
        remove_first(&mut roster, false);
        assert_eq!(settle(&mut roster, false), ["add 10 at h:4"]);
        (roster.nodes[3].report, roster.has_all_reports) = (None, false);
        assert!(settle(&mut roster, false).is_empty(), "a new leader waits for the reports");
        roster.has_all_reports = true;
        assert_eq!(settle(&mut roster, false), ["remove member 10", "add 11 at h:5"]);
    }

    #[test]
    fn a_lost_member_is_removed_at_once_and_its_seat_stays_vacant() {
        let mut roster = roster(3, 3);
        remove_first(&mut roster, true);
        roster.nodes[0].replicas = 1;
        assert_eq!(settle(&mut roster, true), ["remove member 1"]);
        assert_eq!((roster.vacant(), roster.servers_missing()), (1, 1));
    }

    #[test]
    fn an_undrained_server_keeps_its_seat() {
        let mut roster = roster(4, 3);
        remove_first(&mut roster, false);
        settle(&mut roster, false);
        roster.nodes[0].record.state = NodeState::Active;
        assert_eq!(settle(&mut roster, true), ["remove member 10"]);
        assert_eq!(roster.seats, Seats { last_id: PlacementId(10), ..Seats::default() });
    }

    #[test]
    fn one_member_grows_to_three_without_ever_being_two() {
        let mut roster = roster(3, 1);
        let third = roster.nodes.pop().unwrap();
        roster.seats.wanted = 3;
        assert_eq!(settle(&mut roster, true), ["add 10 at h:2"]);
        roster.nodes.push(third);
        assert_eq!(settle(&mut roster, true), ["add 11 at h:3", "promote 2"]);
    }

    #[test]
    fn placement_grows_by_itself_with_the_third_server_and_no_further() {
        let grown = |servers, members| {
            let mut roster = roster(servers, members);
            roster.unused_id = PlacementId(members + 1);
            // As from servers of 0.4.0.
            let reports = roster.nodes.iter_mut().flat_map(|node| &mut node.report);
            reports.for_each(|report| report.was_never_seated = false);
            let is_growing = roster.is_growing();
            let steps = settle(&mut roster, true);
            assert_eq!((is_growing, roster.seats.wanted), (!steps.is_empty(), 0));
            steps
        };
        assert!([grown(1, 1), grown(2, 1), grown(2, 2), grown(5, 3)].iter().all(Vec::is_empty));
        assert_eq!(grown(3, 1), ["add 2 at h:2", "add 3 at h:3", "promote 2"]);
        assert_eq!(grown(6, 1), grown(3, 1));
        assert_eq!(grown(3, 2), ["add 3 at h:3", "promote 1"]);
    }

    #[test]
    fn a_new_leader_chooses_the_members_only_among_all_servers() {
        let mut roster =
            Roster { unused_id: PlacementId(2), has_all_reports: false, ..roster(4, 1) };
        roster.nodes[3].report = None;
        assert!(roster.steps().is_empty());
        roster.has_all_reports = true;
        assert!(roster.is_growing());
    }

    #[test]
    fn only_running_servers_that_stay_count_for_growth() {
        let changes: [fn(&mut NodeFacts); _] = [
            |node| node.report = None,
            |node| node.is_running = false,
            |node| node.record.state = NodeState::Draining,
        ];
        for change in changes {
            let mut roster = Roster { unused_id: PlacementId(2), ..roster(3, 1) };
            change(&mut roster.nodes[2]);
            assert!(roster.steps().is_empty(), "{roster:?}");
        }
    }

    #[test]
    fn a_removed_member_gets_no_successor_while_its_server_is_in_the_cluster() {
        let mut roster = Roster { unused_id: PlacementId(4), ..roster(4, 3) };
        roster.members.pop();
        assert!(roster.steps().is_empty());
        roster.nodes[2].report = None;
        assert!(roster.steps().is_empty(), "the server may only be restarting");
        roster.nodes.remove(2);
        assert_eq!(settle(&mut roster, true), ["add 4 at h:4", "promote 1"]);
    }

    #[test]
    fn a_member_that_an_administrator_is_adding_delays_growth() {
        let mut roster = Roster { unused_id: PlacementId(3), ..roster(4, 2) };
        roster.members[1].is_voter = false;
        assert!(roster.steps().is_empty());
    }

    #[test]
    fn a_seat_goes_to_the_zone_that_has_none() {
        let mut roster = roster(5, 3);
        for (node, zone) in roster.nodes.iter_mut().zip(["a", "b", "c", "b", "a"]) {
            zone.clone_into(&mut node.record.locality.zone);
        }
        remove_first(&mut roster, false);
        assert_eq!(settle(&mut roster, false), ["add 10 at h:5"]);
    }
}
