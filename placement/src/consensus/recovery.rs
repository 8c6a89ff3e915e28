//! The quorum's part in a recovery of placement: reads the database of a stopped member, writes that of a new one, and
//! stops members that a recovery has replaced. See docs/internals/recovery.md.

use super::error::{Failure, StartError};
use super::handle::Consensus;
use super::state_machine::{replay_log, stage};
use super::store::{Batch, DATABASE_DIR, Store, StoreOptions, VOTE};
use super::types::{LogId, Member, Membership, SnapshotMeta, StoredMembership, Vote};
use crate::state::{State, StoreId};
use openraft::CommittedLeaderId;
use rangedb_service::DataDir;
use rangedb_types::{NodeId, PlacementId};
use std::collections::{BTreeMap, BTreeSet};

impl Consensus {
    /// Returns this member's generation. If a caller knows a newer one, the member stops: with other old members it
    /// could form a second quorum.
    pub(crate) fn check_generation(&self, known: u64) -> u64 {
        // A member that is being added has no state yet.
        let (has_state, own) =
            self.read(|state| (state.cluster_id().is_some(), state.generation().number));
        if has_state && known > own {
            self.core.fail(Failure(
                "placement was recovered without this member; keep its data folder; start a `server` again while the recovered one runs, and replace a separate member by one with a new folder and id".to_owned(),
            ));
        }
        own
    }
}

fn open(data_dir: &DataDir) -> Result<Store, StartError> {
    let id = PlacementId(data_dir.node_id().map_or(0, NodeId::get));
    let (path, store_id) = (data_dir.private_dir(DATABASE_DIR)?, StoreId(data_dir.store_id()));
    Ok(Store::open(
        &path,
        &StoreOptions::of(data_dir),
        id,
        store_id,
        data_dir.cluster_id().is_some(),
    )?)
}

/// The newest state of a stopped member, and term and index of its last log entry. Blocks on the disk.
pub(crate) fn read_member(data_dir: &DataDir) -> Result<(State, Option<(u64, u64)>), StartError> {
    let (state, last) = replay_log(&open(data_dir)?, data_dir.levels().supported())?;
    Ok((state, last.map(|last| (last.leader_id.term, last.index))))
}

/// Makes an empty folder that of the only member of a quorum with this state. The member installs the state like a
/// received snapshot when it starts. Blocks on the disk.
pub(crate) fn write_member(
    data_dir: &DataDir,
    id: PlacementId,
    address: &str,
    state: &State,
) -> Result<(), StartError> {
    data_dir.set_node_id(NodeId(id.get()))?;
    let store = open(data_dir)?;
    let member = Member { address: address.to_owned(), store_id: StoreId(data_dir.store_id()) };
    let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, member)]));
    let last_log_id = Some(LogId::new(CommittedLeaderId::new(1, id), 1));
    let last_membership = StoredMembership::new(last_log_id, membership);
    let meta = SnapshotMeta { last_log_id, last_membership, snapshot_id: "recovered".to_owned() };
    let mut batch = Batch::default();
    batch.put(VOTE, &Vote::new(1, id));
    store.write(batch)?;
    stage(&store, data_dir.levels().supported(), &meta, &state.to_snapshot())
}
