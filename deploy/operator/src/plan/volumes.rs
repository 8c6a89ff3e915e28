//! Claims: those whose volume is lost, those that are no longer used, and those that are too small.

use super::{Planner, Stage, step};
use crate::action::{Action, Step};
use crate::resource::quantity_bytes;
use crate::state::{Claim, Group, Leaving, State};
use rangedb_diagnosis::ServerKind;
use rangedb_diagnosis::rolling::majority_blocker;
use std::ops::ControlFlow::Continue;

impl Planner<'_> {
    /// Lets a StatefulSet make a new claim for a pod whose claim is deleted or has no volume.
    pub(super) fn replace_volumes(&mut self) -> Stage {
        for group in [&self.state.placement, &self.state.storage] {
            for (&ordinal, pod) in group.pods.iter().filter(|(_, pod)| !pod.is_deleted) {
                let (action, what) = match group.claims.get(&ordinal) {
                    // A StatefulSet does not watch claims.
                    None if !pod.is_running => {
                        let message = format!("restart pod {}, which has no claim", pod.id.name);
                        return step(Action::DeletePod(pod.id.clone()), "ReplacingVolume", message);
                    }
                    Some(claim) if claim.is_deleted => {
                        (Action::DeletePod(pod.id.clone()), "the deleted claim")
                    }
                    Some(claim) if claim.is_lost => {
                        (Action::DeleteClaim(claim.id.clone()), "the lost volume")
                    }
                    _ => continue,
                };
                let change = format!("replace {what} of pod {}", pod.id.name);
                let blockers = self.data_blockers(group, ordinal);
                if blockers.is_empty() {
                    return step(action, "ReplacingVolume", change);
                }
                self.blockers.extend(blockers.iter().map(|why| format!("cannot {change}: {why}")));
            }
        }
        Continue(())
    }

    /// Why the data of a pod must not go now.
    fn data_blockers(&self, group: &Group, ordinal: u32) -> Vec<String> {
        let cluster = match &self.state.survey.cluster {
            Ok(cluster) => cluster,
            Err(why) => return vec![format!("the cluster does not respond: {why}")],
        };
        // A machine is often lost with a member and a node; neither may wait for the other.
        if group.pods.get(&ordinal).is_some_and(|pod| pod.is_running) {
            let mut others = group.pods.iter().filter(|(other, _)| **other != ordinal);
            if let Some((_, pod)) = others.find(|(_, pod)| !pod.is_serving()) {
                return vec![format!("pod {} is not ready", pod.id.name)];
            }
        }
        let processes = self.state.processes(group, ordinal);
        let mut blockers: Vec<_> =
            processes.filter_map(|it| majority_blocker(cluster, it)).collect();
        // Placement counts a process as live for some seconds after its end, and after each election.
        let silent = self.state.survey.of_kind(group.kind).filter(|it| it.report.is_err());
        let mut others = silent.filter(|it| group.ordinal(&it.address) != Some(ordinal));
        let is_counted = |id| match cluster.node(id) {
            _ if group.kind == ServerKind::Placement => {
                cluster.status.placement.iter().any(|it| it.id == id && it.role != "down")
            }
            node => node.is_some_and(rangedb_diagnosis::is_live),
        };
        blockers.extend(others.find(|it| is_counted(it.id)).and_then(|it| it.unavailability()));
        blockers
    }

    pub(super) fn delete_unused_claims(&self) -> Stage {
        for group in [&self.state.placement, &self.state.storage] {
            for (&ordinal, claim) in group.claims.iter().filter(|(_, claim)| !claim.is_deleted) {
                // The StatefulSet would make a new claim, which only a member with a new id needs.
                let id = self.state.members.as_ref().and_then(|it| it.ids.get(ordinal as usize));
                let has_new_id = id.is_some_and(|id| claim.leaving.iter().all(|it| it.id != *id));
                let is_in_use = group.kind == ServerKind::Placement
                    && ordinal < group.replicas()
                    && !has_new_id;
                if let Some(id) = self.removed_owner(group, ordinal, claim).filter(|_| !is_in_use) {
                    let (name, kind) = (&claim.id.name, group.kind.name());
                    let message = format!("delete claim {name}, since {kind}/{id} was removed");
                    return step(Action::DeleteClaim(claim.id.clone()), "DeletingClaim", message);
                }
            }
        }
        Continue(())
    }

    /// The node or member whose data is on the claim, if this cluster has removed it. That no process is listed at the
    /// address would not be enough: the claim may belong to another cluster, or its node may have another address.
    fn removed_owner(&self, group: &Group, ordinal: u32, claim: &Claim) -> Option<u64> {
        let Leaving { cluster_id, id } = claim.leaving.as_ref()?;
        let is_listed = self.state.survey.of_kind(group.kind).any(|it| it.id == *id)
            || self.state.processes(group, ordinal).next().is_some();
        (self.state.cluster()?.status.cluster_id == *cluster_id && !is_listed).then_some(*id)
    }

    /// Comes before a node or a member is removed, because afterwards nothing tells whose data the claim has.
    pub(super) fn mark_claim(&self, group: &Group, ordinal: u32, id: u64) -> Stage {
        let (Some(cluster), Some(claim)) = (self.state.cluster(), group.claims.get(&ordinal))
        else {
            return Continue(());
        };
        let leaving = Leaving { cluster_id: cluster.status.cluster_id.clone(), id };
        if claim.leaving.as_ref() == Some(&leaving) {
            return Continue(());
        }
        let message = format!(
            "mark claim {} for deletion once {}/{id} is removed",
            claim.id.name,
            group.kind.name()
        );
        step(Action::MarkClaim(claim.id.clone(), leaving), "MarkingClaim", message)
    }

    pub(super) fn grow_claims(&mut self) {
        let State { spec, placement, storage, .. } = self.state;
        for (group, wanted) in [(placement, &spec.placement), (storage, &spec.storage)] {
            let size = &wanted.volume_size;
            let mut claims = group.claims.range(..wanted.replicas).map(|(_, claim)| claim);
            let is_small = |bytes| Some(bytes) < quantity_bytes(size);
            let small = claims.find(|it| it.size_bytes.is_some_and(is_small) && !it.is_deleted);
            self.side_steps.extend(small.map(|claim| Step {
                action: Action::GrowClaim(claim.id.clone(), size.clone()),
                reason: "GrowingClaim",
                message: format!("grow claim {} to {size}", claim.id.name),
            }));
        }
    }
}
