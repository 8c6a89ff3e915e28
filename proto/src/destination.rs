//! The destination of a call between processes, which is sent in the call's metadata.
//!
//! An address may be reassigned to a process of another cluster at any time (a reused pod address), even below a
//! connection that reconnects by itself. Therefore every call and every stream names the destination cluster, and calls
//! to a storage node also name the node. The receiver rejects calls for another destination.

use rangedb_types::{ClusterId, NodeId};
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// In a request: the destination cluster. In a rejection: the cluster of the process that rejected the call.
const CLUSTER_METADATA: &str = "rangedb-cluster";
/// In a request to a storage node: the destination node.
const NODE_METADATA: &str = "rangedb-node";

/// The destination of calls. As a client interceptor it adds itself to the metadata of every call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Destination {
    /// `None` if the caller does not know its cluster yet. Only placement accepts such calls.
    pub cluster_id: Option<ClusterId>,
    /// Only set for storage nodes.
    pub node_id: Option<NodeId>,
}

impl Destination {
    /// Any placement member of the cluster, or of any cluster if `cluster_id` is `None`.
    pub const fn placement(cluster_id: Option<ClusterId>) -> Self {
        Self { cluster_id, node_id: None }
    }

    /// A storage node.
    pub const fn node(cluster_id: ClusterId, node_id: NodeId) -> Self {
        Self { cluster_id: Some(cluster_id), node_id: Some(node_id) }
    }

    /// Checks that this process is the destination of a call. If not, the call has no effect and fails with
    /// FAILED_PRECONDITION, from which [`refusing_cluster`] reads the cluster of this process.
    pub fn admit(self, call: &MetadataMap) -> Result<(), Status> {
        let wanted = Self::read(call)?;
        let is_own_cluster = match (self.cluster_id, wanted.cluster_id) {
            (Some(own), Some(wanted)) => own == wanted,
            (Some(_), None) => self.node_id.is_none(),
            // A placement member without a cluster has no leader yet and rejects calls for that reason.
            (None, _) => true,
        };
        if is_own_cluster && (self.node_id.is_none() || self.node_id == wanted.node_id) {
            return Ok(());
        }
        let mut refusal = Status::failed_precondition(format!(
            "wrong destination: this is {self}, the call is for {wanted}"
        ));
        if let Some(own) = self.cluster_id {
            refusal.metadata_mut().insert(CLUSTER_METADATA, cluster_value(own));
        }
        Err(refusal)
    }

    fn read(call: &MetadataMap) -> Result<Self, Status> {
        let malformed = || Status::invalid_argument("invalid destination in the call's metadata");
        let text = |name: &'static str| {
            call.get(name).map(|value| value.to_str().map_err(|_| malformed()))
        };
        let cluster_id = text(CLUSTER_METADATA).transpose()?.map(str::parse::<ClusterId>);
        let node_id = text(NODE_METADATA).transpose()?.map(str::parse::<NodeId>);
        Ok(Self {
            cluster_id: cluster_id.transpose().map_err(|_| malformed())?,
            node_id: node_id.transpose().map_err(|_| malformed())?,
        })
    }
}

impl std::fmt::Display for Destination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.node_id {
            Some(node_id) => write!(f, "node {node_id} of ")?,
            None => write!(f, "placement of ")?,
        }
        match self.cluster_id {
            Some(cluster_id) => write!(f, "cluster {cluster_id}"),
            None => write!(f, "no cluster"),
        }
    }
}

impl Interceptor for Destination {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        if let Some(cluster_id) = self.cluster_id {
            metadata.insert(CLUSTER_METADATA, cluster_value(cluster_id));
        }
        if let Some(node_id) = self.node_id {
            metadata.insert(NODE_METADATA, node_id.get().into());
        }
        Ok(request)
    }
}

/// Returns the cluster of the process that rejected a call because it was not the destination.
pub fn refusing_cluster(refusal: &Status) -> Option<ClusterId> {
    refusal.metadata().get(CLUSTER_METADATA)?.to_str().ok()?.parse().ok()
}

fn cluster_value(cluster_id: ClusterId) -> MetadataValue<Ascii> {
    cluster_id.to_string().parse().expect("hexadecimal digits are ASCII")
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: ClusterId = ClusterId(7);
    const THEIRS: ClusterId = ClusterId(8);

    fn sent(mut to: Destination) -> MetadataMap {
        to.call(Request::new(())).expect("always passes").into_parts().0
    }

    #[test]
    fn a_node_accepts_only_requests_addressed_to_it() {
        let own = Destination::node(OURS, NodeId(3));
        assert!(own.admit(&sent(own)).is_ok());
        for other in [
            Destination::node(THEIRS, NodeId(3)),
            Destination::node(OURS, NodeId(4)),
            Destination::placement(Some(OURS)),
            Destination::default(),
        ] {
            let refusal = own.admit(&sent(other)).expect_err("meant for another");
            assert_eq!(refusing_cluster(&refusal), Some(OURS), "{other}");
            assert!(refusal.message().contains(&other.to_string()), "{refusal}");
        }
    }

    #[test]
    fn placement_refuses_callers_of_other_clusters_only() {
        let own = Destination::placement(Some(OURS));
        assert!(own.admit(&sent(own)).is_ok());
        assert!(own.admit(&sent(Destination::default())).is_ok());
        let refusal = own.admit(&sent(Destination::placement(Some(THEIRS)))).expect_err("theirs");
        assert_eq!(refusing_cluster(&refusal), Some(OURS));
        assert!(Destination::default().admit(&sent(own)).is_ok(), "not formed yet");
    }

    #[test]
    fn undecodable_messages_are_malformed() {
        let mut call = MetadataMap::new();
        call.insert(CLUSTER_METADATA, MetadataValue::from_static("x"));
        let refusal = Destination::default().admit(&call).expect_err("no id");
        assert_eq!(refusal.code(), tonic::Code::InvalidArgument);
        assert_eq!(refusing_cluster(&refusal), None);
    }
}
