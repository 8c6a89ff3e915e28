//! Confirms cheaply that no other leader was elected: asks members whether their newest vote is still the leader's.
//!
//! A candidate that wins an election has the votes of a majority for its term. If a majority still has the leader's
//! vote as its newest one when it is asked, no other leader had been elected before that. This is the argument of
//! ReadIndex (Ongaro's thesis, §6.4), without a log and without clocks. The leader first asks as few members as make a
//! majority, and all others only if those are slow.
//!
//! Invariant: an answer counts only for the rounds that had begun when its request was sent.

use super::core::Core;
use super::error::LeadershipError;
use super::types::{Membership, Vote};
use crate::state::StoreId;
use futures::StreamExt as _;
use parking_lot::Mutex;
use rangedb_host::Tasks;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::{PlacementId, planted};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// Maximum number of requests that wait for one member. A member with a full queue is skipped.
const REQUESTS_MAX: usize = 8;
/// How long the first members may take before all others are asked.
const HEDGE_AFTER: Duration = Duration::from_millis(10);
/// Shortest time between two attempts to connect to a member.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// A stream to one member.
struct MemberStream {
    id: PlacementId,
    address: String,
    store_id: StoreId,
    requests: mpsc::Sender<wire::VoteCheckRequest>,
    opened_at: Instant,
}

/// The answer with the highest round of each member.
type Answers = Vec<(PlacementId, wire::VoteCheckResponse)>;

/// Runs rounds, which may overlap.
pub(super) struct VoteChecker {
    core: Arc<Core>,
    streams: Mutex<VoteStreams>,
}

/// The streams to the other members.
struct VoteStreams {
    core: Arc<Core>,
    streams: Vec<MemberStream>,
    readers: Tasks,
    answers: watch::Sender<Answers>,
    /// The last round that has begun.
    round: u64,
    /// The members that confirmed the last round in time; they are asked first.
    fast_members: BTreeSet<PlacementId>,
}

impl Drop for VoteStreams {
    fn drop(&mut self) {
        self.readers.cancel.cancel();
    }
}

impl VoteChecker {
    pub(super) fn new(core: Arc<Core>) -> Self {
        let streams = Mutex::new(VoteStreams {
            core: Arc::clone(&core),
            streams: Vec::new(),
            readers: Tasks::default(),
            answers: watch::Sender::default(),
            round: 0,
            fast_members: BTreeSet::new(),
        });
        Self { core, streams }
    }

    /// Returns when enough other members for a majority in every configuration have had `vote` as their newest one, at
    /// some moment after the call. The caller limits the time, and then checks this member's own vote.
    pub(super) async fn check(
        &self,
        vote: &Vote,
        membership: &Membership,
    ) -> Result<(), LeadershipError> {
        let own = self.core.own.id;
        let others: Vec<_> = membership.voter_ids().filter(|id| *id != own).collect();
        let (round, mut answers, mut unasked) =
            self.streams.lock().begin_round(&others, membership);
        let counts = |answer: &wire::VoteCheckResponse| {
            (answer.round >= round || planted!("late-answer-confirms-leader"))
                && confirms(answer, vote)
        };
        let (mut confirmed, mut pause) = (BTreeSet::from([own]), HEDGE_AFTER);
        loop {
            let majority = answers.wait_for(|answers| {
                for (id, answer) in answers {
                    if others.contains(id) && counts(answer) {
                        confirmed.insert(*id);
                    }
                }
                is_majority(membership, &confirmed)
            });
            if timeout(pause, majority).await.is_ok_and(|found| found.is_ok()) {
                self.streams.lock().fast_members = confirmed;
                return Ok(());
            }
            // A leader that was removed from the quorum keeps its vote.
            let is_removed =
                membership.get_node(&own).is_none() && !self.core.leadership().is_leader;
            if is_removed || !self.core.newest_vote.is(vote) {
                return Err(LeadershipError::NotLeader);
            }
            for id in unasked.difference(&confirmed) {
                self.streams.lock().send_request(*id, membership);
            }
            // A request may be lost with its stream, or reach a member before the vote does.
            unasked.extend(&others);
            pause = self.core.tuning.heartbeat;
        }
    }
}

impl VoteStreams {
    /// Asks the first members. Returns the round, the answers, and the members that were not asked.
    fn begin_round(
        &mut self,
        others: &[PlacementId],
        membership: &Membership,
    ) -> (u64, watch::Receiver<Answers>, BTreeSet<PlacementId>) {
        self.round += 1;
        let deferred = self.deferrable(others, membership);
        for id in others.iter().filter(|id| !deferred.contains(id)) {
            self.send_request(*id, membership);
        }
        (self.round, self.answers.subscribe(), deferred)
    }

    /// The members that need not be asked at first, because the others make a majority.
    fn deferrable(&self, others: &[PlacementId], membership: &Membership) -> BTreeSet<PlacementId> {
        let mut asked = BTreeSet::from([self.core.own.id]);
        let fast = others.iter().filter(|id| self.fast_members.contains(id));
        let rest = others.iter().filter(|id| !self.fast_members.contains(id));
        for id in fast.chain(rest) {
            if is_majority(membership, &asked) {
                break;
            }
            asked.insert(*id);
        }
        others.iter().copied().filter(|id| !asked.contains(id)).collect()
    }

    fn stream(&self, id: PlacementId) -> Option<&MemberStream> {
        self.streams.iter().find(|stream| stream.id == id)
    }

    fn send_request(&mut self, id: PlacementId, membership: &Membership) {
        let Some(member) = membership.get_node(&id) else { return };
        let address = self.core.own.peers.get(&id).unwrap_or(&member.address);
        let usable = self.stream(id).is_some_and(|stream| {
            let same = stream.address == *address && stream.store_id == member.store_id;
            same && (!stream.requests.is_closed() || stream.opened_at.elapsed() < RECONNECT_PAUSE)
        });
        if !usable {
            let (address, store_id) = (address.clone(), member.store_id);
            self.connect(id, address, store_id);
        }
        if let Some(stream) = self.stream(id) {
            let request = wire::VoteCheckRequest { envelope: None, round: self.round };
            // A member that is so far behind would not answer in time either.
            let _full = stream.requests.try_send(request);
        }
    }

    fn connect(&mut self, id: PlacementId, address: String, store_id: StoreId) {
        let Ok(mut client) = self.core.network.client(&address) else { return };
        let (requests, queue) = mpsc::channel(REQUESTS_MAX);
        let envelope = self.core.network.envelope(id, store_id, Default::default());
        let first = wire::VoteCheckRequest { envelope: Some(envelope), round: 0 };
        let outgoing = futures::stream::iter([first]).chain(ReceiverStream::new(queue));
        let outgoing = self.core.network.request(outgoing);
        let (answers, folder_check) =
            (self.answers.clone(), Arc::clone(&self.core.network.folder_check));
        self.readers.run(async move {
            let (metadata, stream, _) = match client.vote_check(outgoing).await {
                Ok(response) => response.into_parts(),
                Err(status) => {
                    tracing::debug!(member = %id, %status, "a placement member refused vote checks");
                    return;
                }
            };
            tokio::select! {
                biased;
                _ = folder_check.sender_superseded(&metadata) => {}
                () = forward(id, stream, &answers) => {}
            }
        });
        let opened_at = Instant::now();
        self.streams.retain(|stream| stream.id != id);
        self.streams.push(MemberStream { id, address, store_id, requests, opened_at });
    }
}

async fn forward(
    from: PlacementId,
    mut stream: Streaming<wire::VoteCheckResponse>,
    answers: &watch::Sender<Answers>,
) {
    loop {
        match stream.message().await {
            Ok(Some(response)) => answers.send_modify(|answers| {
                match answers.iter_mut().find(|(id, _)| *id == from) {
                    Some((_, known)) if known.round <= response.round => *known = response,
                    Some(_) => {}
                    None => answers.push((from, response)),
                }
            }),
            Ok(None) => return,
            Err(status) => {
                tracing::debug!(member = %from, %status, "the vote checks of a placement member ended");
                return;
            }
        }
    }
}

/// True if the member's newest vote has the same term and candidate.
fn confirms(response: &wire::VoteCheckResponse, vote: &Vote) -> bool {
    let voted_for = vote.leader_id.voted_for().map(PlacementId::get);
    response.term == vote.leader_id.term && Some(response.voted_for_id) == voted_for
}

/// True if `members` are a majority of every configuration. While members change there are two.
pub(super) fn is_majority(membership: &Membership, members: &BTreeSet<PlacementId>) -> bool {
    let mut configurations = membership.get_joint_config().iter();
    configurations.all(|voters| voters.intersection(members).count() * 2 > voters.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::newest_vote::NewestVote;

    fn ids(ids: &[u64]) -> BTreeSet<PlacementId> {
        ids.iter().copied().map(PlacementId).collect()
    }

    #[test]
    fn a_majority_is_one_of_every_configuration() {
        let three = Membership::new(vec![ids(&[1, 2, 3])], None);
        assert!(!is_majority(&three, &ids(&[1])));
        assert!(is_majority(&three, &ids(&[1, 3])));
        assert!(!is_majority(&three, &ids(&[1, 4, 5])));
        let joint = Membership::new(vec![ids(&[1, 2, 3]), ids(&[3, 4, 5])], None);
        assert!(!is_majority(&joint, &ids(&[1, 2, 3])));
        assert!(is_majority(&joint, &ids(&[1, 3, 4])));
        assert!(is_majority(&Membership::new(vec![ids(&[1])], None), &ids(&[1])));
    }

    #[test]
    fn only_a_vote_for_the_same_term_and_leader_confirms() {
        let vote = Vote::new_committed(7, PlacementId(2));
        let newest = NewestVote::default();
        assert!(!confirms(&newest.response(1), &vote), "no vote was given yet");
        newest.set(Vote::new(7, PlacementId(2)));
        assert!(confirms(&newest.response(1), &vote), "the vote need not be committed");
        newest.set(Vote::new(8, PlacementId(2)));
        assert!(!confirms(&newest.response(1), &vote), "the same leader in a later term");
        newest.set(Vote::new(7, PlacementId(3)));
        assert!(!confirms(&newest.response(1), &vote));
    }
}
