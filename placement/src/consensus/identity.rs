//! The identity of this member, and the check of messages against it.
//!
//! Invariant: the store id never changes, and the cluster id is set once. A message is accepted only if it was sent to
//! this member, with this data folder, in this cluster.

use super::error::Failure;
use crate::state::StoreId;
use rangedb_host::blocking;
use rangedb_proto::internal::v1 as wire;
use rangedb_service::DataDir;
use rangedb_types::{ClusterId, ClusterLevels, FeatureGate, PlacementId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The identity of this member.
#[derive(Debug)]
pub(super) struct Identity {
    pub(super) id: PlacementId,
    pub(super) store_id: StoreId,
    /// The configured addresses of the members, this one included.
    pub(super) peers: BTreeMap<PlacementId, String>,
    /// Empty if it has none.
    pub(super) region: String,
    data_dir: Arc<DataDir>,
}

/// Why a message is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum MessageError {
    #[error("this is placement member {own}, not {wanted}; correct --peers")]
    OtherMember { own: PlacementId, wanted: PlacementId },
    #[error("placement member {id} has another data folder than the one this message is for")]
    OtherStore { id: PlacementId },
    #[error("placement member {id} sent a message from another data folder than the quorum knows")]
    WrongSenderStore { id: PlacementId },
    #[error("this placement member belongs to cluster {own}, not to {theirs}")]
    OtherCluster { own: ClusterId, theirs: ClusterId },
    #[error("malformed message between placement members: {0}")]
    Malformed(&'static str),
}

impl MessageError {
    pub(super) const fn label(&self) -> &'static str {
        match self {
            Self::OtherMember { .. } | Self::Malformed(_) => "member",
            Self::OtherStore { .. } | Self::WrongSenderStore { .. } => "store",
            Self::OtherCluster { .. } => "cluster",
        }
    }
}

impl Identity {
    pub(super) fn new(
        id: PlacementId,
        peers: BTreeMap<PlacementId, String>,
        region: String,
        data_dir: Arc<DataDir>,
    ) -> Self {
        Self { id, store_id: StoreId(data_dir.store_id()), peers, region, data_dir }
    }

    pub(super) fn cluster_id(&self) -> Option<ClusterId> {
        self.data_dir.cluster_id()
    }

    pub(super) fn cluster_text(&self) -> String {
        self.cluster_id().map(|id| id.to_string()).unwrap_or_default()
    }

    /// The cluster's feature levels that this member has persisted.
    pub(super) fn levels(&self) -> &FeatureGate {
        self.data_dir.levels()
    }

    /// Persists the cluster's feature levels.
    pub(super) async fn persist_levels(&self, levels: ClusterLevels) -> Result<(), Failure> {
        let data_dir = Arc::clone(&self.data_dir);
        let written = blocking(move || data_dir.persist_levels(levels)).catch_panic().await;
        written.map_err(|it| Failure(it.to_string()))?.map_err(|it| Failure(it.to_string()))
    }

    /// Binds the data folder to a cluster, durably.
    pub(super) async fn join_cluster(&self, cluster_id: ClusterId) -> Result<(), Failure> {
        let data_dir = Arc::clone(&self.data_dir);
        let written = blocking(move || data_dir.set_cluster_id(cluster_id)).catch_panic().await;
        written.map_err(|it| Failure(it.to_string()))?.map_err(|it| Failure(it.to_string()))
    }

    /// Checks a message of another member. `known` is the sender's store id according to the quorum's membership.
    /// Returns the cluster to join if this member has none yet.
    pub(super) fn check_message(
        &self,
        request: &wire::ConsensusRequest,
        known: Option<StoreId>,
    ) -> Result<Option<ClusterId>, MessageError> {
        let store = |text: &str| text.parse().map_err(|_| MessageError::Malformed("store id"));
        let wanted = PlacementId(request.to_id);
        if wanted != self.id {
            return Err(MessageError::OtherMember { own: self.id, wanted });
        }
        if store(&request.to_store_id)? != self.store_id {
            return Err(MessageError::OtherStore { id: self.id });
        }
        let from: StoreId = store(&request.from_store_id)?;
        if known.is_some_and(|known| known != from) {
            return Err(MessageError::WrongSenderStore { id: PlacementId(request.from_id) });
        }
        let theirs: ClusterId =
            request.cluster_id.parse().map_err(|_| MessageError::Malformed("cluster id"))?;
        match self.cluster_id() {
            None => Ok(Some(theirs)),
            Some(own) if own == theirs => Ok(None),
            Some(own) => Err(MessageError::OtherCluster { own, theirs }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(cluster: Option<u128>) -> (tempfile::TempDir, Identity) {
        let folder = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(folder.path(), "placement").unwrap();
        if let Some(cluster) = cluster {
            data_dir.set_cluster_id(ClusterId(cluster)).unwrap();
        }
        (folder, Identity::new(PlacementId(2), BTreeMap::new(), String::new(), Arc::new(data_dir)))
    }

    fn message(to: &Identity) -> wire::ConsensusRequest {
        wire::ConsensusRequest {
            cluster_id: ClusterId(7).to_string(),
            from_id: 1,
            from_store_id: StoreId(11).to_string(),
            to_id: 2,
            to_store_id: to.store_id.to_string(),
            payload: Default::default(),
        }
    }

    #[test]
    fn a_message_of_another_cluster_or_incarnation_is_refused() {
        let (_folder, own) = member(Some(7));
        let good = message(&own);
        assert_eq!(own.check_message(&good, Some(StoreId(11))), Ok(None));
        assert_eq!(own.check_message(&good, None), Ok(None));
        let wrong_store = own.check_message(&good, Some(StoreId(12)));
        assert_eq!(wrong_store, Err(MessageError::WrongSenderStore { id: PlacementId(1) }));
        let other = wire::ConsensusRequest { cluster_id: ClusterId(8).to_string(), ..good.clone() };
        assert!(matches!(own.check_message(&other, None), Err(MessageError::OtherCluster { .. })));
        let other = wire::ConsensusRequest { to_id: 3, ..good.clone() };
        assert!(matches!(own.check_message(&other, None), Err(MessageError::OtherMember { .. })));
        let other = wire::ConsensusRequest { to_store_id: StoreId(1).to_string(), ..good.clone() };
        assert_eq!(
            own.check_message(&other, None),
            Err(MessageError::OtherStore { id: PlacementId(2) })
        );
        // A sender must know the store id of the receiver.
        let other = wire::ConsensusRequest { to_store_id: String::new(), ..good };
        assert!(matches!(own.check_message(&other, None), Err(MessageError::Malformed(_))));
    }

    #[test]
    fn a_member_without_a_cluster_joins_that_of_the_sender() {
        let (_folder, own) = member(None);
        assert_eq!(own.check_message(&message(&own), None), Ok(Some(ClusterId(7))));
    }
}
