//! The members of placement. The ids in their ConfigMap change first, and the quorum then follows them.
//!
//! With ids 1, 2, 3 and an empty volume under pod 0: the ids become 4, 2, 3; member 1 is removed; its claim is deleted,
//! because the start as member 1 has written that id to the new folder; pod 0 returns, and member 4 is added.

use super::{Planner, Stage, step};
use crate::action::Action;
use crate::state::{Members, Pod, State};
use rangedb_diagnosis::ServerKind;
use rangedb_diagnosis::rolling::majority_blocker;
use rangedb_proto::v1::PlacementMember;
use std::cmp::Ordering;
use std::ops::ControlFlow::Continue;

/// The id under which the pod cannot start, because its data folder is lost. The field at the end of its last line is the
/// only trace: such a process ends before it can be asked, and a wiped disk leaves its claim unchanged.
fn refused_id(pod: &Pod) -> Option<u64> {
    let failure = pod.failure.as_ref()?;
    if let Some((_, id)) = failure.rsplit_once(" lost_member_id=") {
        return id.trim_end().parse().ok();
    }
    // Members of 0.4.0 have only the sentence.
    let (_, remedy) = failure.split_once(" was wiped or replaced")?;
    let (_, id) = remedy.split_once("admin placement remove ")?;
    id.split('`').next()?.parse().ok()
}

impl<'a> Planner<'a> {
    /// The members at the addresses of pods, with their ordinals.
    fn quorum(&self) -> impl Iterator<Item = (u32, &'a PlacementMember)> + use<'a> {
        let state = self.state;
        let members = state.cluster().into_iter().flat_map(|it| &it.status.placement);
        members.filter_map(|member| Some((state.placement.ordinal(&member.address)?, member)))
    }

    fn next_id(&self, members: &Members) -> u64 {
        let listed = self.state.survey.of_kind(ServerKind::Placement).map(|it| it.id);
        listed.fold(members.id_max, u64::max) + 1
    }

    /// Writes the first ids, or restores them from the quorum if their ConfigMap is missing or older than it.
    pub(super) fn record_members(&mut self) -> Stage {
        let State { spec, placement, members, .. } = self.state;
        let mut ids = match members {
            Some(members) => members.ids.clone(),
            None if placement.workload.is_none() && !spec.first_member_ids.is_empty() => {
                spec.first_member_ids.clone()
            }
            None if placement.workload.is_none() => (1..=spec.placement.replicas.into()).collect(),
            None if self.state.cluster().is_some() => (1..=placement.replicas().into()).collect(),
            None => {
                let why =
                    "the ConfigMap of the members is missing, and the cluster does not respond";
                self.blockers.push(why.to_owned());
                return Continue(());
            }
        };
        for (ordinal, member) in self.quorum() {
            if let Some(id) = ids.get_mut(ordinal as usize) {
                *id = member.id.max(*id);
            }
        }
        if members.as_ref().is_some_and(|members| members.ids == ids) {
            return Continue(());
        }
        self.write_members(ids, "Applying", "record the members of placement")
    }

    fn write_members(&self, ids: Vec<u64>, reason: &'static str, change: &str) -> Stage {
        let id_max = self.state.members.as_ref().map_or(0, |members| members.id_max);
        let id_max = ids.iter().copied().fold(id_max, u64::max);
        let message = format!("{change}; the ids are {ids:?}");
        step(Action::WriteMembers(Members { ids, id_max }), reason, message)
    }

    pub(super) fn replace_members(&mut self) -> Stage {
        let State { spec, placement, members, .. } = self.state;
        let (Some(members), Some(_)) = (members, self.state.cluster()) else { return Continue(()) };
        if placement.replicas() < members.ids.len() as u32 {
            self.scale(ServerKind::Placement, members.ids.len() as u32)?;
        }
        for (ordinal, &id) in (0..).zip(&members.ids) {
            let (name, pod) = (placement.pod_name(ordinal), placement.pods.get(&ordinal));
            let refused = pod.filter(|it| !it.is_running && !it.is_deleted).and_then(refused_id);
            let listed = self.quorum().find(|(at, _)| *at == ordinal).map(|(_, member)| member);
            let claim = placement.claims.get(&ordinal);
            let has_claim = claim
                .is_some_and(|it| !it.is_deleted && it.leaving.iter().all(|mark| mark.id == id));
            match (listed, pod) {
                (Some(old), _) if old.id != id => {
                    self.mark_claim(placement, ordinal, old.id)?;
                    let message =
                        format!("remove placement member {}, whose volume is lost", old.id);
                    return step(Action::RemoveMember(old.id), "ReplacingMember", message);
                }
                (Some(member), _) if member.role == "down" && refused == Some(id) => {
                    let mut ids = members.ids.clone();
                    ids[ordinal as usize] = self.next_id(members);
                    let change = format!("give pod {name} a new id, since it has a new volume");
                    return self.write_members(ids, "ReplacingMember", &change);
                }
                (Some(member), _) if member.role != "learner" => {}
                // Its addition was taken back, perhaps because its pod cannot be scheduled.
                _ if ordinal >= spec.placement.replicas => {}
                (_, Some(pod)) if pod.is_running && !pod.is_deleted && has_claim => {
                    let message = format!("add pod {name} as placement member {id}");
                    return step(Action::AddMember { ordinal, id }, "AddingMember", message);
                }
                _ => {
                    let cause = pod.map(Pod::cause).unwrap_or_default();
                    self.blockers
                        .push(format!("pod {name} does not run as member {id} yet{cause}"));
                }
            }
        }
        Continue(())
    }

    /// Adds or removes one member at a time.
    pub(super) fn resize_placement(&mut self) -> Stage {
        let State { spec, placement, members, .. } = self.state;
        let (Some(members), Some(cluster)) = (members, self.state.cluster()) else {
            return Continue(());
        };
        let count = members.ids.len() as u32;
        if let Some((ordinal, member)) = self.quorum().find(|(at, _)| *at >= count) {
            self.mark_claim(placement, ordinal, member.id)?;
            let processes = self.state.processes(placement, ordinal);
            // The last member but one is needed for a majority of two, but not after it has left.
            let needed = processes.filter_map(|it| majority_blocker(cluster, it));
            self.blockers.extend(needed.filter(|_| cluster.voting_members().count() > 2));
            if !self.blockers.is_empty() {
                return Continue(());
            }
            let message = format!("remove placement member {}", member.id);
            return step(Action::RemoveMember(member.id), "RemovingMember", message);
        }
        if placement.replicas() > count {
            self.scale(ServerKind::Placement, count)?;
        }
        let mut ids = members.ids.clone();
        match count.cmp(&spec.placement.replicas) {
            Ordering::Equal => return Continue(()),
            Ordering::Greater => {
                let id = ids.pop().expect("there are more ids than members are wanted");
                self.mark_claim(placement, count - 1, id)?;
            }
            Ordering::Less => {
                ids.push(self.next_id(members));
                let claim = placement.claims.get(&count);
                self.blockers.extend(claim.map(|it| {
                    format!("claim {} has the data of an earlier member, and must go", it.id.name)
                }));
            }
        }
        let silent =
            self.quorum().filter(|(at, it)| it.role == "down" && *at < spec.placement.replicas);
        self.blockers.extend(silent.map(|(_, it)| format!("placement member {} is down", it.id)));
        if !self.blockers.is_empty() {
            return Continue(());
        }
        self.write_members(ids, "Scaling", &format!("change the number of members from {count}"))
    }
}
