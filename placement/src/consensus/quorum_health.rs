//! Checks whether the quorum works.

use super::handle::Consensus;
use super::leadership::Leadership;

impl Consensus {
    /// True if this member has neither stored nor applied anything for seconds, although it should have.
    pub fn is_stalled(&self) -> bool {
        self.core.network.watchdog.is_stalled_for_long()
    }

    /// True if the quorum has other voters, and no member has reached this one for seconds. It can lead
    /// nevertheless, because votes and acknowledgements are responses to its own calls.
    pub fn is_unreached(&self) -> bool {
        !self.core.network.is_reached() && self.voters().iter().any(|id| *id != self.id())
    }

    /// True if placement has a leader whose messages a majority answers. A follower asks the leader, because it also
    /// receives messages from a leader that has lost its majority.
    pub async fn has_working_quorum(&self) -> bool {
        let core = &self.core;
        let Leadership { leader_id: Some(leader_id), is_leader, .. } = core.leadership() else {
            return false;
        };
        if !core.has_live_leader() {
            return false;
        }
        if is_leader {
            return true;
        }
        let answer = core.probe_member(leader_id, core.tuning.election_timeout_max).await;
        answer.is_some_and(|(_, it)| it.leader_alive && it.leader_id == leader_id.get())
    }
}
