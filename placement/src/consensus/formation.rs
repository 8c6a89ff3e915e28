//! Forms the quorum exactly once, and checks the peers of members that return. `docs/internals/placement.md` describes
//! the protocol.

use super::core::Core;
use super::error::Failure;
use super::identity::Identity;
use super::types::Member;
use crate::state::StoreId;
use openraft::error::{InitializeError, RaftError};
use rangedb_host::{SystemRandom, join_few};
use rangedb_proto::internal::v1 as wire;
use rangedb_types::distance::FIRST_ANSWER_TIMEOUT_MIN;
use rangedb_types::{ClusterId, PlacementId, Random as _, SupportedLevels, planted};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Pause between two rounds of probes.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a peer may take to answer.
const PROBE_TIMEOUT: Duration = FIRST_ANSWER_TIMEOUT_MIN;
/// The reason to wait is logged again after this many rounds.
const PROBES_PER_LOG: u32 = 100;
/// The peers cannot tell whether the cluster that they have recorded has served without them.
const INTERRUPTED_ADVICE: &str = "; if this member lost its folder during the founding, and the cluster was never ready, stop all its processes and start them with new data folders";

/// What a peer answered to a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PeerAnswer {
    id: PlacementId,
    store_id: StoreId,
    cluster_id: Option<ClusterId>,
    /// The store id under which the peer knows this member.
    known_store_id: Option<StoreId>,
    peer_ids: BTreeSet<PlacementId>,
    /// The levels of the clusters that the peer can join.
    levels: SupportedLevels,
}

impl PeerAnswer {
    fn read(answer: &wire::ProbeResponse) -> Option<Self> {
        let optional = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        Some(Self {
            id: PlacementId(answer.id),
            store_id: answer.store_id.parse().ok()?,
            cluster_id: optional(&answer.cluster_id).map(|id| id.parse()).transpose().ok()?,
            known_store_id: optional(&answer.known_store_id)
                .map(|id| id.parse())
                .transpose()
                .ok()?,
            peer_ids: answer.peer_ids.iter().copied().map(PlacementId).collect(),
            levels: answer.levels.unwrap_or_default().into(),
        })
    }
}

/// The answers of peers, each with the id that `--peers` has for its address, in the order of these ids.
type PeerAnswers = [(PlacementId, PeerAnswer)];

/// This member's part of the input.
struct OwnState<'a> {
    id: PlacementId,
    store_id: StoreId,
    cluster_id: Option<ClusterId>,
    peers: &'a BTreeMap<PlacementId, String>,
    /// True if the member has the quorum's membership in its log.
    formed: bool,
    /// The levels of the clusters that it can join.
    levels: SupportedLevels,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Decision {
    /// The member belongs to the quorum.
    Done,
    /// Probe again later. The text says what is missing.
    Wait(String),
    /// All members answered and none belongs to a cluster: form the quorum with them.
    Form(BTreeMap<PlacementId, Member>),
    Refuse(Failure),
    /// Like `Wait`, because a host name has led to the wrong process. The text says what to do if it stays so.
    Misdirected(String),
}

impl OwnState<'_> {
    /// The decision about an answer of the wrong process. Behind a DNS cache a name may be wrong only for a while.
    fn misdirected(&self, text: String) -> Decision {
        let is_name = |address: &String| address.parse::<SocketAddr>().is_err();
        if self.peers.values().any(is_name) {
            Decision::Misdirected(text)
        } else {
            Decision::Refuse(Failure(text))
        }
    }

    fn wrong_member_text(&self, expected: PlacementId, found: PlacementId) -> String {
        let address = self.peers.get(&expected).map_or("", String::as_str);
        // A server with --cluster-init takes the id 1 if it is the first of its own --peers.
        if !self.formed && self.id == PlacementId(1) && found == self.id {
            return format!(
                "{address} answers as placement member 1 too; give all servers the same --peers, in the same order (for separate services: correct --id or --peers)"
            );
        }
        format!(
            "--peers says that placement member {expected} is at {address}, but member {found} answers there; correct --peers"
        )
    }

    /// The cluster of a peer that belongs to another one than this member, which is in its quorum: the peer's address
    /// was reused.
    fn other_cluster(&self, answer: &PeerAnswer) -> Option<ClusterId> {
        answer.cluster_id.filter(|theirs| self.formed && self.cluster_id != Some(*theirs))
    }
}

/// Decides by the answers of the peers. Peers that did not answer are missing in `answers`.
fn decide(own: &OwnState<'_>, answers: &PeerAnswers) -> Decision {
    let mut members = answers.to_vec();
    members.retain(|(_, answer)| own.other_cluster(answer).is_none());
    let from_other_clusters = answers.len() - members.len();
    // If all peers belong to other clusters, this member has the wrong folder or list. Some of them do not stop it.
    if from_other_clusters == 0 || from_other_clusters + 1 == own.peers.len() {
        return decide_among_members(own, answers);
    }
    decide_among_members(own, &members)
}

fn decide_among_members(own: &OwnState<'_>, answers: &PeerAnswers) -> Decision {
    let refuse = |text: String| Decision::Refuse(Failure(text));
    let mut clusters = Vec::new();
    for (expected, answer) in answers {
        if answer.id != *expected {
            return own.misdirected(own.wrong_member_text(*expected, answer.id));
        }
        if let Some(cluster) = answer.cluster_id
            && !clusters.contains(&cluster)
        {
            clusters.push(cluster);
        }
    }
    match own.cluster_id {
        Some(own_cluster) if !clusters.is_empty() && !clusters.contains(&own_cluster) => {
            return own.misdirected(format!(
                "this data folder belongs to cluster {own_cluster}, but the members in --peers belong to another one; correct --peers or --data-dir"
            ));
        }
        None if clusters.len() > 1 => {
            return own.misdirected(
                "the members in --peers belong to different clusters; correct --peers".to_owned(),
            );
        }
        _ => {}
    }
    let ours = |peer: &PeerAnswer| own.cluster_id.is_none() || peer.cluster_id == own.cluster_id;
    let known = answers.iter().find_map(|(_, peer)| peer.known_store_id.filter(|_| ours(peer)));
    if let Some(known) = known.filter(|known| *known != own.store_id) {
        return refuse(format!(
            "placement member {id} is known to its cluster with another data folder (store {known}), so this one was wiped or replaced; bring the old folder back, or run `rangedb-cli admin placement remove {id}` and add the member under a new id (for a server: `admin servers remove ADDRESS --lost`, then start it with --join); lost_member_id={id}",
            id = own.id
        ));
    }
    if let Some((_, old)) = answers.iter().find(|(_, peer)| peer.levels.max < own.levels.min) {
        return refuse(format!(
            "this member needs feature level {}, and placement member {} supports {}; upgrade that one first",
            own.levels.min, old.id, old.levels
        ));
    }
    if own.formed {
        return Decision::Done;
    }
    let lowest = own.peers.keys().next().copied().unwrap_or(own.id);
    if clusters.iter().any(|cluster| Some(*cluster) != own.cluster_id) {
        let advice = if lowest == own.id { INTERRUPTED_ADVICE } else { "" };
        return Decision::Wait(format!(
            "the cluster to add this member (`rangedb-cli admin placement add {} HOST:PORT` if it is a new one){advice}",
            own.id
        ));
    }
    if lowest != own.id {
        return Decision::Wait(format!("placement member {lowest} to form the quorum"));
    }
    form(own, answers)
}

/// Decides for the member with the lowest id.
fn form(own: &OwnState<'_>, answers: &PeerAnswers) -> Decision {
    let ids: BTreeSet<PlacementId> = own.peers.keys().copied().collect();
    if let Some((_, other)) = answers.iter().find(|(_, peer)| peer.peer_ids != ids) {
        return Decision::Refuse(Failure(format!(
            "placement member {} was started with other members in --peers than this one; give all of them the same list",
            other.id
        )));
    }
    let mut members = BTreeMap::new();
    let mut missing = Vec::new();
    for (id, address) in own.peers {
        let store_id = if *id == own.id {
            Some(own.store_id)
        } else {
            answers.iter().find(|(from, _)| from == id).map(|(_, peer)| peer.store_id)
        };
        match store_id {
            Some(store_id) => {
                members.insert(*id, Member { address: address.clone(), store_id });
            }
            None => missing.push(format!("{id} at {address}")),
        }
    }
    if missing.is_empty() {
        Decision::Form(members)
    } else {
        Decision::Wait(format!("placement member {}", missing.join(", ")))
    }
}

/// Runs until this member belongs to the quorum, or must not join it.
pub(super) async fn run(core: Arc<Core>, joins: bool) {
    // Once openraft answers, its metrics contain the stored membership.
    let Ok(_) = core.vote_and_membership().await else { return };
    let mut probes: u32 = 0;
    let mut logged = String::new();
    loop {
        let answers = probe_peers(&core).await;
        let own: &Identity = &core.own;
        let state = OwnState {
            id: own.id,
            store_id: own.store_id,
            cluster_id: own.cluster_id(),
            peers: &own.peers,
            formed: core.is_formed(),
            levels: own.levels().supported().announced(),
        };
        let decision = match decide(&state, &answers) {
            Decision::Form(_) if joins => {
                Decision::Wait("the cluster to add this member".to_owned())
            }
            decision => decision,
        };
        match decision {
            Decision::Done => return warn_of_other_clusters(&state, &answers),
            Decision::Refuse(failure) => return core.fail(failure),
            Decision::Form(members) => match initialize(&core, members).await {
                Ok(true) => return,
                Ok(false) => {}
                Err(failure) => return core.fail(failure),
            },
            Decision::Misdirected(reason) => {
                if reason != logged || probes.is_multiple_of(PROBES_PER_LOG) {
                    tracing::warn!(
                        reason,
                        "the name of a placement member leads to another process; resolving it again"
                    );
                    logged = reason;
                }
            }
            Decision::Wait(what) => {
                if what != logged || probes.is_multiple_of(PROBES_PER_LOG) {
                    tracing::info!("waiting for {what}");
                    logged = what;
                }
            }
        }
        probes = probes.wrapping_add(1);
        tokio::time::sleep(PAUSE).await;
    }
}

fn warn_of_other_clusters(own: &OwnState<'_>, answers: &PeerAnswers) {
    for (id, answer) in answers {
        if let (Some(other), Some(own_cluster)) = (own.other_cluster(answer), own.cluster_id) {
            let address = own.peers.get(id).map_or("", String::as_str);
            tracing::warn!(
                member = %id, address, %own_cluster, other_cluster = %other,
                "the address of a placement member belongs to another cluster; correct --peers if it stays so"
            );
        }
    }
}

async fn probe_peers(core: &Core) -> Vec<(PlacementId, PeerAnswer)> {
    let others = core.own.peers.iter().filter(|(id, _)| **id != core.own.id);
    let probes = others.map(|(id, address)| async move {
        let answer = core.network.probe_member(*id, address, false, PROBE_TIMEOUT).await?;
        Some((*id, PeerAnswer::read(&answer)?))
    });
    join_few(probes).await.into_iter().flatten().collect()
}

/// Forms the quorum. The cluster id is durable before any other process receives it, so that the same cluster is formed
/// after a crash. False if a member has not recorded the id yet.
async fn initialize(core: &Core, members: BTreeMap<PlacementId, Member>) -> Result<bool, Failure> {
    let cluster_id = match core.own.cluster_id() {
        Some(cluster_id) => cluster_id,
        None => {
            let cluster_id = ClusterId(SystemRandom.next_id());
            core.own.join_cluster(cluster_id).await?;
            cluster_id
        }
    };
    // A majority could serve without a member that has never heard of the cluster. If that majority then lost its
    // folders, all members would look new, and form a second cluster.
    let others = members.iter().filter(|(id, _)| **id != core.own.id);
    let bindings = others.map(|(id, member)| core.network.bind(*id, member, PROBE_TIMEOUT));
    if !planted!("quorum-forms-before-all-know-it") && join_few(bindings).await.contains(&false) {
        return Ok(false);
    }
    tracing::info!(%cluster_id, members = members.len(), "forming the quorum");
    match core.raft.initialize(members).await {
        // Not allowed: the log has entries, so the quorum was initialised before.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(true),
        Err(error) => Err(Failure(format!("the quorum cannot be formed: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::FeatureLevel;

    fn peers() -> BTreeMap<PlacementId, String> {
        (1..=3).map(|id| (PlacementId(id), format!("127.0.0.{id}:1"))).collect()
    }

    fn fresh(id: u64) -> PeerAnswer {
        PeerAnswer {
            id: PlacementId(id),
            store_id: StoreId(u128::from(id)),
            cluster_id: None,
            known_store_id: None,
            peer_ids: peers().keys().copied().collect(),
            levels: SupportedLevels::THIS_RELEASE,
        }
    }

    fn in_cluster(id: u64, cluster: u128, known: Option<u128>) -> PeerAnswer {
        PeerAnswer {
            cluster_id: Some(ClusterId(cluster)),
            known_store_id: known.map(StoreId),
            ..fresh(id)
        }
    }

    fn decision(id: u64, cluster: Option<u128>, formed: bool, answers: &[PeerAnswer]) -> Decision {
        let peers = peers();
        let own = OwnState {
            id: PlacementId(id),
            store_id: StoreId(u128::from(id)),
            cluster_id: cluster.map(ClusterId),
            peers: &peers,
            formed,
            levels: SupportedLevels::THIS_RELEASE.announced(),
        };
        let expected = (1..=3).map(PlacementId).filter(|peer| peer.get() != id);
        let answers: Vec<_> = answers
            .iter()
            .map(|answer| {
                let position = expected.clone().find(|id| *id == answer.id);
                (position.unwrap_or(PlacementId(2)), answer.clone())
            })
            .collect();
        decide(&own, &answers)
    }

    fn refusal(decision: Decision) -> String {
        match decision {
            Decision::Refuse(failure) => failure.to_string(),
            other => panic!("expected a refusal, got {other:?}"),
        }
    }

    #[test]
    fn the_lowest_member_forms_the_quorum_once_all_are_there() {
        assert!(matches!(decision(1, None, false, &[]), Decision::Wait(_)));
        assert!(matches!(decision(1, None, false, &[fresh(2)]), Decision::Wait(_)));
        let Decision::Form(members) = decision(1, None, false, &[fresh(2), fresh(3)]) else {
            panic!("all members answered");
        };
        assert_eq!(members[&PlacementId(3)].store_id, StoreId(3));
        assert!(matches!(decision(2, None, false, &[fresh(1), fresh(3)]), Decision::Wait(_)));
    }

    #[test]
    fn a_crash_in_the_middle_of_formation_forms_the_same_cluster() {
        // The cluster id was written, but the quorum was not formed. Other members may have joined already.
        let answers = [fresh(2), in_cluster(3, 7, None)];
        assert!(matches!(decision(1, Some(7), false, &answers), Decision::Form(_)));
    }

    #[test]
    fn an_emptied_folder_under_a_known_id_is_refused() {
        let answers = [in_cluster(2, 7, Some(99))];
        let text = refusal(decision(1, None, false, &answers));
        assert!(text.contains("wiped") && text.contains("placement remove 1"), "{text}");
        // The Kubernetes operator reads this field.
        assert!(text.ends_with(" lost_member_id=1"), "{text}");
        // Also if the peer belongs to no quorum, and other peers do not answer.
        assert!(matches!(
            decision(3, None, false, &[in_cluster(1, 7, Some(99))]),
            Decision::Refuse(_)
        ));
    }

    #[test]
    fn an_emptied_folder_never_forms_a_second_cluster() {
        // The peer that answers has no membership; the one that has it does not answer.
        let waits = decision(1, None, false, &[in_cluster(2, 7, None)]);
        assert!(matches!(waits, Decision::Wait(what) if what.contains("during the founding")));
        assert!(matches!(decision(1, None, false, &[fresh(2)]), Decision::Wait(_)));
    }

    #[test]
    fn members_of_another_cluster_are_refused() {
        let answers = [in_cluster(2, 8, None), in_cluster(3, 8, None)];
        assert!(refusal(decision(1, Some(7), true, &answers)).contains("another one"));
        let answers = [in_cluster(2, 8, None), in_cluster(3, 9, None)];
        assert!(refusal(decision(1, None, false, &answers)).contains("different clusters"));
        // One peer in another cluster does not stop a member that has found its own cluster.
        let answers = [in_cluster(2, 8, Some(5)), in_cluster(3, 7, Some(1))];
        assert_eq!(decision(1, Some(7), true, &answers), Decision::Done);
    }

    #[test]
    fn a_formed_member_continues_if_another_cluster_reuses_an_address() {
        // The third member does not answer; the process at the address of the second one may have any id.
        assert_eq!(decision(1, Some(7), true, &[in_cluster(2, 8, Some(5))]), Decision::Done);
        assert_eq!(decision(1, Some(7), true, &[in_cluster(9, 8, None)]), Decision::Done);
        // A member without a quorum cannot tell which of the two is wrong.
        assert!(matches!(decision(1, None, false, &[in_cluster(9, 8, None)]), Decision::Refuse(_)));
    }

    #[test]
    fn a_member_forms_no_quorum_with_a_release_below_the_floor() {
        let levels = SupportedLevels { min: FeatureLevel::FIRST, max: FeatureLevel::FIRST };
        let text =
            refusal(decision(1, None, false, &[fresh(2), PeerAnswer { levels, ..fresh(3) }]));
        assert!(text.contains("member 3 supports feature level 1"), "{text}");
    }

    #[test]
    fn a_member_waits_while_a_name_leads_to_another_process() {
        let peers = (1..=3).map(|id| (PlacementId(id), format!("host{id}:1"))).collect();
        let own = OwnState {
            id: PlacementId(1),
            store_id: StoreId(1),
            cluster_id: Some(ClusterId(7)),
            peers: &peers,
            formed: true,
            levels: SupportedLevels::THIS_RELEASE,
        };
        for answers in [
            [in_cluster(3, 7, Some(1)), in_cluster(1, 7, Some(1))],
            [in_cluster(2, 8, Some(5)), in_cluster(3, 8, Some(5))],
        ] {
            let answers: Vec<_> = (2..).map(PlacementId).zip(answers).collect();
            assert!(matches!(decide(&own, &answers), Decision::Misdirected(_)), "{answers:?}");
        }
    }

    #[test]
    fn wrong_peers_are_refused() {
        let text = refusal(decision(1, None, false, &[fresh(4)]));
        assert!(text.contains("member 4 answers there"), "{text}");
        let text = refusal(decision(1, None, false, &[fresh(1)]));
        assert!(text.contains("in the same order"), "{text}");
        let other = PeerAnswer { peer_ids: [PlacementId(1), PlacementId(2)].into(), ..fresh(2) };
        let text = refusal(decision(1, None, false, &[other, fresh(3)]));
        assert!(text.contains("same list"), "{text}");
    }

    #[test]
    fn a_formed_member_rejoins_with_any_of_its_peers() {
        assert_eq!(decision(2, Some(7), true, &[]), Decision::Done);
        assert_eq!(decision(2, Some(7), true, &[in_cluster(1, 7, Some(2))]), Decision::Done);
    }
}
