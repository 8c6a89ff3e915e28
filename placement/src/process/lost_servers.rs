//! What the loss of some `server`s means, according to the state that is left. Pure. See docs/internals/recovery.md.

use crate::state::{NodeState, RangeRecovery, State};
use rangedb_planner::recovery::is_majority;
use rangedb_types::{NodeId, Span};
use std::collections::BTreeSet;

/// Why servers are not given up, with what to do instead.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum LossError {
    #[error("{0} is the address of this server; --lost names the others")]
    OwnAddress(String),
    #[error("the cluster has no server at {address}; --lost takes peer addresses: {known}")]
    UnknownAddress { address: String, known: String },
    #[error(
        "no majority is lost, so nothing needs to be given up; start the other servers, and run `admin servers remove ADDRESS --lost` for each lost one"
    )]
    NoMajorityLost,
    #[error(
        "placement keeps its majority; start the other servers, run `admin recover plan --lost {0}` for the ranges, and then `admin servers remove ADDRESS --lost` for each lost server"
    )]
    OnlyRangesLost(String),
}

/// The state may be old, so the recovery of ranges decides by what the nodes report, not by these figures.
#[derive(Debug)]
pub struct LostServers {
    pub recovery: RangeRecovery,
    /// False if all of these servers were given up before.
    pub is_new: bool,
    /// The addresses of the other servers that are not lost, and of those among them that are placement members.
    pub survivors: BTreeSet<String>,
    pub surviving_members: Vec<String>,
    pub ranges_without_majority: usize,
    /// The keys of which only lost servers have replicas.
    pub spans_without_survivor: Vec<Span>,
}

impl LostServers {
    /// `own` is the address of the server that goes on.
    /// Fails if an address is wrong, or if another way of recovery would lose less.
    pub fn assess(
        state: &State,
        own: &str,
        addresses: &[String],
        rewinds: bool,
    ) -> Result<Self, LossError> {
        check_addresses(state, own, addresses)?;
        let (mut lost, mut survivors) = (BTreeSet::new(), BTreeSet::new());
        for node in state.present_nodes() {
            if addresses.contains(&node.address) {
                lost.insert(node.node_id);
            } else if node.address != own {
                survivors.insert(node.address.clone());
            }
        }
        let is_gone = |id: NodeId| {
            lost.contains(&id) || state.node(id).is_some_and(|it| it.state == NodeState::Removed)
        };
        let (mut ranges_without_majority, mut spans_without_survivor) = (0_usize, Vec::new());
        for range in state.ranges() {
            ranges_without_majority += usize::from(!is_majority(range, |it| !is_gone(it.node_id)));
            if range.replicas.iter().all(|replica| is_gone(replica.node_id)) {
                spans_without_survivor.push(range.span.clone());
            }
        }
        let members = || state.members().map(|member| &member.address);
        let members_left = members().filter(|it| !addresses.contains(it)).count();
        let is_new = !lost.is_empty() || members_left < members().count();
        if is_new && 2 * members_left > members().count() {
            if ranges_without_majority == 0 && state.unfinished_recovery().is_none() {
                return Err(LossError::NoMajorityLost);
            }
            // The only member has all of placement's state, so a new generation loses nothing.
            if members().any(|it| it != own) {
                let ids: Vec<_> = lost.iter().map(NodeId::to_string).collect();
                return Err(LossError::OnlyRangesLost(ids.join(",")));
            }
        }
        let is_other = |address: &&String| *address != own && !addresses.contains(address);
        Ok(Self {
            survivors,
            surviving_members: members().filter(is_other).cloned().collect(),
            recovery: RangeRecovery {
                lost,
                is_applied: spans_without_survivor.is_empty(),
                rewinds,
            },
            is_new,
            ranges_without_majority,
            spans_without_survivor,
        })
    }
}

fn check_addresses(state: &State, own: &str, addresses: &[String]) -> Result<(), LossError> {
    let mut others: Vec<_> = state.nodes().map(|node| node.address.as_str()).collect();
    others.extend(state.members().map(|member| member.address.as_str()));
    others.retain(|it| *it != own && !it.is_empty());
    others.sort_unstable();
    others.dedup();
    match addresses.iter().find(|address| !others.contains(&address.as_str())).cloned() {
        None => Ok(()),
        Some(address) if address == own => Err(LossError::OwnAddress(address)),
        Some(address) => Err(LossError::UnknownAddress { address, known: others.join(", ") }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Locality, StoreId};
    use rangedb_types::{
        Epoch, PlacementId, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole,
        SupportedLevels,
    };

    /// The servers a to e are the nodes 1 to 5, and the first of them are members.
    fn cluster(members: u64, voters: [u64; 3]) -> State {
        let mut state = State::default();
        for (id, address) in (1..).zip(["a", "b", "c", "d", "e"].map(str::to_owned)) {
            let store_id = StoreId(u128::from(id));
            state.apply(&Command::RegisterNode {
                node_id: None,
                store_id,
                address: address.clone(),
                locality: Locality::default(),
                software_version: String::new(),
                levels: SupportedLevels::THIS_RELEASE,
            });
            if id <= members {
                state.apply(&Command::SetPlacementMember {
                    id: PlacementId(id),
                    store_id,
                    address,
                });
            }
        }
        let role = ReplicaRole::Voter;
        let replicas = voters
            .map(|id| Replica { replica_id: ReplicaId(id), node_id: NodeId(id), role })
            .into();
        let epoch = Epoch { version: 1, conf_version: 1 };
        let range = RangeDescriptor { range_id: RangeId(1), span: Span::all(), epoch, replicas };
        state.apply(&Command::ReportRanges(vec![range]));
        state
    }

    fn assess(state: &State, lost: &str) -> Result<LostServers, LossError> {
        let addresses: Vec<_> = lost.split(',').map(str::to_owned).collect();
        LostServers::assess(state, "a", &addresses, false)
    }

    #[test]
    fn servers_are_given_up_only_if_no_other_way_is_left() {
        let state = cluster(3, [1, 3, 4]);
        assert_eq!(assess(&state, "b,d").unwrap_err(), LossError::NoMajorityLost);
        assert_eq!(assess(&state, "c,d,e").unwrap_err(), LossError::OnlyRangesLost("3,4,5".into()));
        assert!(matches!(assess(&state, "a,b"), Err(LossError::OwnAddress(_))));
        assert!(matches!(assess(&state, "b,x"), Err(LossError::UnknownAddress { .. })));
        let loss = assess(&state, "b,c,d").unwrap();
        assert_eq!((loss.survivors, loss.ranges_without_majority), (["e".to_owned()].into(), 1));
        assert!(loss.recovery.is_applied);
        assert!(assess(&cluster(1, [1, 2, 3]), "b,c").unwrap().is_new);
    }

    #[test]
    fn nodes_with_the_last_replica_of_some_keys_are_not_removed_unasked() {
        let loss = assess(&cluster(3, [2, 3, 4]), "b,c,d").unwrap();
        assert_eq!(
            (loss.spans_without_survivor, loss.recovery.is_applied),
            (vec![Span::all()], false)
        );
    }
}
