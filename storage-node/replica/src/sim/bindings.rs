//! Which leadership transfers end the binding of a follower.

use super::Cluster;
use crate::Input;
use crate::support::StreamId;
use raft::eraftpb::{Message, MessageType};
use rangedb_types::NodeId;

/// A range with a follower that is bound to the leader of `term`.
struct Bound {
    cluster: Cluster,
    leader: u64,
    follower: u64,
    other: u64,
    term: u64,
}

impl Bound {
    fn new() -> Self {
        let mut cluster = Cluster::voters(3);
        let leader = cluster.elect();
        let (follower, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let (term, now) = (cluster.replica(leader).term(), cluster.now);
        let table = |id| cluster.nodes[&id].support.as_deref().expect("the node runs");
        table(leader).begin_round(now);
        let (node_id, header) = (NodeId(leader), table(leader).header(NodeId(follower)));
        let epoch = table(follower).receive((node_id, StreamId(1)), &header, now).epoch;
        let mut bound = Self { cluster, leader, follower, other, term };
        let message = bound.message(MessageType::MsgHeartbeat, leader, term);
        let epoch = epoch.expect("a round begins an epoch");
        bound.cluster.step(follower, Input::Supported { message, node_id, epoch });
        assert!(bound.is_bound());
        bound
    }

    fn message(&self, kind: MessageType, from: u64, term: u64) -> Message {
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.from, message.to, message.term) = (from, self.follower, term);
        message
    }

    /// The request of a candidate with the whole log.
    fn vote_request(&mut self, term: u64, context: &'static [u8]) -> Message {
        let mut request = self.message(MessageType::MsgRequestVote, self.other, term);
        request.index = self.cluster.replica(self.follower).last_index();
        (request.log_term, request.context) = (self.term, context.into());
        request
    }

    fn timeout_now(&self) -> Message {
        self.message(MessageType::MsgTimeoutNow, self.leader, self.term)
    }

    /// Returns true if the follower sends anything.
    fn deliver(&mut self, message: Message) -> bool {
        self.cluster.process(self.follower);
        self.cluster.network.clear();
        self.cluster.deliver(message);
        self.cluster.process(self.follower);
        !self.cluster.network.is_empty()
    }

    fn is_bound(&mut self) -> bool {
        let now = self.cluster.now;
        self.cluster.replica(self.follower).is_bound(now)
    }
}

#[test]
fn a_delayed_transfer_of_an_earlier_term_ends_no_binding() {
    for is_vote in [true, false] {
        let mut bound = Bound::new();
        let term = bound.term;
        // The late refusal of a pre-vote raises the follower's term. That term has no leader, so the lease holds.
        let mut refusal =
            bound.message(MessageType::MsgRequestPreVoteResponse, bound.other, term + 1);
        refusal.reject = true;
        bound.deliver(refusal);
        assert_eq!(bound.cluster.replica(bound.follower).term(), term + 1);
        assert!(bound.is_bound());

        let delayed = if is_vote {
            bound.vote_request(term, raft::CAMPAIGN_TRANSFER)
        } else {
            bound.timeout_now()
        };
        bound.deliver(delayed);
        let request = bound.vote_request(term + 2, b"");
        assert!(!bound.deliver(request), "the follower votes in spite of its promise");
        assert!(bound.is_bound());
    }
}

#[test]
fn a_transfer_of_the_present_term_ends_the_binding() {
    for is_vote in [true, false] {
        let mut bound = Bound::new();
        let transfer = if is_vote {
            bound.vote_request(bound.term + 1, raft::CAMPAIGN_TRANSFER)
        } else {
            bound.timeout_now()
        };
        assert!(bound.deliver(transfer), "the follower votes or campaigns");
        assert!(!bound.is_bound());
    }
}
