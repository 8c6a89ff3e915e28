//! The seats of placement's quorum that are vacant or being handed over, and the servers that are being removed. Feature
//! level 3. See docs/internals/placement.md.
//!
//! The quorum's membership is the authority on who has a seat. This record holds only the changes that are under
//! way, so a new leader continues from the two.

use super::command::Rejection;
use super::meta::{Change, put};
use super::records::{NodeRecord, NodeState};
use super::{Command, NODES, State};
use rangedb_types::{FeatureLevel, NodeId, PlacementId};
use serde::{Deserialize, Serialize};

pub(super) const SEATS: &str = "_/cluster/seats";

/// `_/cluster/seats`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seats {
    /// The number of voters that the quorum is being brought to, without those that are being removed. 0 once it has
    /// them, so that a member that `admin placement remove` takes away is not replaced.
    pub wanted: usize,
    /// At least the id of every offer, and of every member that was removed at this feature level.
    pub last_id: PlacementId,
    pub offers: Vec<SeatOffer>,
    /// At most one for each address.
    pub removals: Vec<ServerRemoval>,
}

/// A server that is to start a member. The id is offered to no other one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeatOffer {
    pub member_id: PlacementId,
    pub node_id: NodeId,
}

/// An unfinished `admin servers remove`. It names the parts by id, because a replacement may have the same address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRemoval {
    pub address: String,
    pub node_ids: Vec<NodeId>,
    pub member_id: Option<PlacementId>,
    /// The member is removed without waiting for a successor.
    pub is_lost: bool,
}

impl State {
    pub fn seats(&self) -> Seats {
        self.record(SEATS).unwrap_or_default()
    }

    /// An id above those of all members and offers that this state knows of.
    pub fn unused_member_id(&self) -> PlacementId {
        let last = self.members().map(|member| member.id).fold(self.seats().last_id, Ord::max);
        PlacementId(last.get().saturating_add(1))
    }

    /// Makes seats vacant in a recovered state, until the quorum has `wanted` voters.
    pub fn want_members(&mut self, wanted: usize) {
        let expected = self.seats();
        let seats = Seats { wanted, ..expected.clone() };
        self.apply_at(self.levels.active, &Command::set_seats(expected, seats));
    }

    /// Replaces the record, and begins to drain the nodes of new removals.
    pub(super) fn set_seats(
        &self,
        expected: &Seats,
        seats: &Seats,
    ) -> Result<Vec<Change>, Rejection> {
        if self.seats() != *expected {
            return Err(Rejection::SeatsChanged);
        }
        let mut changes = Vec::new();
        for removal in seats.removals.iter().filter(|it| !expected.removals.contains(it)) {
            for node_id in &removal.node_ids {
                if let Some(node) = self.node(*node_id).filter(|it| it.state == NodeState::Active) {
                    let draining = NodeRecord { state: NodeState::Draining, ..node.clone() };
                    changes.push(put(format!("{NODES}{node_id}"), &draining));
                }
            }
        }
        changes.push(put(SEATS, seats));
        Ok(changes)
    }

    /// Keeps the id of a removed member from being offered.
    pub(super) fn retire_member_id(&self, id: PlacementId) -> Option<Change> {
        let seats = self.seats();
        (self.levels.active >= FeatureLevel::THIRD && seats.last_id < id)
            .then(|| put(SEATS, &Seats { last_id: id, ..seats }))
    }

    /// The record after a recovery of placement: the offers and removals concerned a quorum that no longer exists.
    pub(super) fn seats_of_next_generation(&self) -> Change {
        let last_id = PlacementId(self.unused_member_id().get() - 1);
        put(SEATS, &Seats { last_id, ..Seats::default() })
    }
}

impl Command {
    pub fn set_seats(expected: Seats, seats: Seats) -> Self {
        Self::SetSeats { expected: Box::new(expected), seats: Box::new(seats) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Response, StoreId};

    fn state_at(level: FeatureLevel) -> State {
        let mut state = State::default();
        state.apply(&Command::SetTargetLevel { level });
        state.apply(&Command::ActivateLevel { level });
        for id in [1, 2, 3].map(PlacementId) {
            let (store_id, address) = (StoreId(id.get().into()), format!("h:{id}"));
            state.apply(&Command::SetPlacementMember { id, store_id, address });
        }
        state.apply(&Command::RemovePlacementMember { id: PlacementId(3) });
        state
    }

    #[test]
    fn the_id_of_a_removed_member_is_not_used_again_even_after_a_recovery() {
        let mut state = state_at(FeatureLevel::THIRD);
        assert_eq!(state.unused_member_id(), PlacementId(4));
        state.want_members(5);
        let next = state.next_generation(1).unwrap();
        assert_eq!((next.unused_member_id(), next.seats().wanted), (PlacementId(4), 0));
    }

    #[test]
    fn of_two_changes_from_the_same_record_only_the_first_is_made() {
        let mut state = state_at(FeatureLevel::THIRD);
        let before = state.seats();
        let change =
            |wanted| Command::set_seats(before.clone(), Seats { wanted, ..before.clone() });
        state.apply(&change(3));
        assert_eq!(state.apply(&change(5)).0, Response::Rejected(Rejection::SeatsChanged));
        assert_eq!(state.seats().wanted, 3);
    }
}
