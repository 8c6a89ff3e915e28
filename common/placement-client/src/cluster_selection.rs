//! Determines which cluster a list of addresses belongs to. Pure.
//!
//! If a process wrote to the wrong cluster, it would acknowledge writes that its own cluster never sees. A single
//! address may have been reassigned to another cluster, so it must not decide: if the addresses disagree, no cluster is
//! selected.

use rangedb_types::ClusterId;

/// The response of a member at first contact.
#[derive(Clone, Debug)]
pub(crate) struct MemberAnswer {
    /// The address that was called.
    pub(crate) address: String,
    /// `None` if the member does not belong to a cluster yet.
    pub(crate) cluster_id: Option<ClusterId>,
    /// The addresses of all members of its cluster.
    pub(crate) members: Vec<String>,
}

/// Why no cluster was selected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SelectionError {
    #[error("no placement member that belongs to a cluster responded")]
    Unformed,
    #[error(
        "only {own} of {given} placement addresses belong to cluster {cluster_id}, which may be the wrong one; waiting for \
         the others; if they no longer exist, remove them from --placement"
    )]
    FewAddresses { own: usize, given: usize, cluster_id: ClusterId },
    /// An administrator must act. `owners` lists the addresses with their clusters.
    #[error(
        "the placement addresses belong to different clusters: {owners}; set --placement to the addresses of one cluster"
    )]
    Disagreement { owners: String },
}

/// Returns the cluster that most of the `given` addresses belong to. An address belongs to a cluster if its member says
/// so, or if a member of the cluster lists it. With `is_early`, the cluster must also have more addresses than there
/// are members without a cluster.
///
/// An error says why no cluster was selected; the caller may try again at any time.
pub(crate) fn select_cluster(
    given: &[String],
    answers: &[MemberAnswer],
    is_early: bool,
) -> Result<ClusterId, SelectionError> {
    let formed: Vec<(&MemberAnswer, ClusterId)> =
        answers.iter().filter_map(|member| Some((member, member.cluster_id?))).collect();
    let Some((_, cluster_id)) = formed.first().copied() else {
        return Err(SelectionError::Unformed);
    };
    if formed.iter().any(|(_, other)| *other != cluster_id) {
        let owners: Vec<String> = formed
            .iter()
            .map(|(member, cluster_id)| format!("{} to cluster {cluster_id}", member.address))
            .collect();
        return Err(SelectionError::Disagreement { owners: owners.join(", ") });
    }
    let is_its_own = |address: &String| {
        let belongs =
            |member: &MemberAnswer| member.address == *address || member.members.contains(address);
        formed.iter().any(|(member, _)| belongs(member))
    };
    let own = given.iter().filter(|address| is_its_own(address)).count();
    let unformed = answers.iter().filter(|member| !is_its_own(&member.address)).count();
    if 2 * own <= given.len() || (is_early && own <= unformed) {
        return Err(SelectionError::FewAddresses { own, given: given.len(), cluster_id });
    }
    Ok(cluster_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: ClusterId = ClusterId(7);
    const THEIRS: ClusterId = ClusterId(8);

    fn given(count: usize) -> Vec<String> {
        (1..=count).map(|at| format!("h{at}:1")).collect()
    }

    fn answer(at: usize, cluster_id: Option<ClusterId>, members: &[usize]) -> MemberAnswer {
        let members = members.iter().map(|at| format!("h{at}:1")).collect();
        MemberAnswer { address: format!("h{at}:1"), cluster_id, members }
    }

    #[test]
    fn disagreeing_addresses_select_no_cluster() {
        let answers = [
            answer(1, Some(OURS), &[1, 2]),
            answer(2, Some(OURS), &[1, 2]),
            answer(3, Some(THEIRS), &[3]),
        ];
        for is_early in [true, false] {
            let why = select_cluster(&given(3), &answers, is_early).unwrap_err().to_string();
            assert!(why.contains(&format!("h3:1 to cluster {THEIRS}")), "{why}");
            assert!(why.contains(&format!("h1:1 to cluster {OURS}")), "{why}");
        }
        assert_eq!(select_cluster(&given(3), &answers[..2], true), Ok(OURS));
    }

    #[test]
    fn a_single_address_of_several_does_not_select_the_cluster() {
        // The members of the right cluster are down or slow, and one address was reassigned to another cluster.
        let lone = [answer(3, Some(THEIRS), &[3])];
        let few = SelectionError::FewAddresses { own: 1, given: 3, cluster_id: THEIRS };
        assert_eq!(select_cluster(&given(3), &lone, true), Err(few));
        // The cluster is being formed, or the members were not added yet.
        let forming = [answer(1, None, &[]), answer(2, Some(THEIRS), &[2])];
        assert!(select_cluster(&given(2), &forming, true).is_err());
        // The result is the same later, however long the others do not respond.
        let few = SelectionError::FewAddresses { own: 1, given: 3, cluster_id: THEIRS };
        assert_eq!(select_cluster(&given(3), &lone, false), Err(few));
        assert!(select_cluster(&given(2), &lone, false).is_err());
    }

    #[test]
    fn unresponsive_addresses_count_if_the_cluster_lists_them() {
        assert_eq!(select_cluster(&given(3), &[answer(1, Some(OURS), &[1, 2, 3])], true), Ok(OURS));
        assert_eq!(select_cluster(&given(1), &[answer(1, Some(OURS), &[])], true), Ok(OURS));
        assert_eq!(
            select_cluster(&given(2), &[answer(1, Some(OURS), &[1, 2])], true),
            Ok(OURS),
            "one of two is dead"
        );
    }

    #[test]
    fn unformed_clusters_are_not_selected() {
        assert_eq!(select_cluster(&given(2), &[], false), Err(SelectionError::Unformed));
        let forming = [answer(1, None, &[]), answer(2, None, &[])];
        assert_eq!(select_cluster(&given(2), &forming, false), Err(SelectionError::Unformed));
    }
}
