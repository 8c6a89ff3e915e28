//! The next step from the present state to the one that the resource asks for. Pure.
//!
//! This module orders the stages.
//! Invariants: a plan depends on no memory of the operator, so a new process continues any change; a pod that serves is
//! stopped only if no earlier stage waits for anything; a claim is deleted only after placement has removed its node or
//! member, or if it has no volume.

mod image;
mod members;
mod nodes;
mod restarts;
#[cfg(test)]
mod tests;
mod volumes;

use crate::action::{Action, Step};
use crate::state::State;
use rangedb_diagnosis::ServerKind;
use std::ops::ControlFlow::{self, Break, Continue};

/// The resource is fulfilled if there is no step, blocker or refusal.
#[derive(Debug, Default)]
pub struct Plan {
    /// The first is the next step of a change. The others depend on no step and may fail for long, so they are made
    /// beside it.
    pub steps: Vec<Step>,
    /// What the operator waits for.
    pub blockers: Vec<String>,
    /// Why the image of the resource is not used.
    pub refusal: Option<String>,
}

/// A stage breaks when it has found a step, or if no later stage may run.
type Stage = ControlFlow<Option<Step>>;

struct Planner<'a> {
    state: &'a State,
    side_steps: Vec<Step>,
    blockers: Vec<String>,
    refusal: Option<String>,
}

pub fn plan(state: &State) -> Plan {
    let mut planner =
        Planner { state, side_steps: Vec::new(), blockers: Vec::new(), refusal: None };
    let step = planner.run_stages().break_value().flatten();
    let steps = step.into_iter().chain(planner.side_steps).collect();
    Plan { steps, blockers: planner.blockers, refusal: planner.refusal }
}

fn step(action: Action, reason: &'static str, message: String) -> Stage {
    Break(Some(Step { action, reason, message }))
}

impl Planner<'_> {
    fn run_stages(&mut self) -> Stage {
        let state = self.state;
        if state.spec.paused {
            self.blockers.push("spec.paused is set".to_owned());
            return Break(None);
        }
        self.record_members()?;
        let accepted = self.check_image();
        if let Break(Some(step)) = accepted {
            return Break(Some(step));
        }
        // Repairs do not wait for an image, and may be what it waits for.
        self.replace_volumes()?;
        self.replace_members()?;
        self.delete_unused_claims()?;
        if accepted.is_continue() {
            self.grow_claims();
            self.apply_workloads()?;
            self.restart_stopped_pods()?;
            self.add_nodes()?;
        }
        self.remove_lost_nodes()?;
        accepted?;
        self.set_replication_factor()?;
        self.unless_blocked(Self::remove_surplus_nodes)?;
        self.unless_blocked(Self::resize_placement)?;
        self.unless_blocked(Self::restart_outdated_pod)?;
        self.unless_blocked(Self::replace_gateways)?;
        self.unless_blocked(Self::finalise)?;
        Continue(())
    }

    fn unless_blocked(&mut self, stage: fn(&mut Self) -> Stage) -> Stage {
        if self.blockers.is_empty() { stage(self) } else { Continue(()) }
    }

    /// Changes no running member or node: their StatefulSets replace only pods that are deleted.
    fn apply_workloads(&mut self) -> Stage {
        let State { spec, placement, storage, gateway, members, .. } = self.state;
        let Some(members) = members else { return Continue(()) };
        // After a new installation, the claims of the previous one may have replicas.
        let used = storage.claims.iter().filter(|(_, it)| it.leaving.is_none() && !it.is_deleted);
        let nodes = used.map(|(ordinal, _)| ordinal + 1).fold(spec.storage.replicas, u32::max);
        let first_replicas = [members.ids.len() as u32, nodes];
        for (group, replicas) in [placement, storage].into_iter().zip(first_replicas) {
            match &group.workload {
                None => self.apply(group.kind, replicas)?,
                Some(it) if !it.is_applied => self.apply(group.kind, it.replicas)?,
                Some(_) => {}
            }
        }
        // Gateways that serve get their new template last.
        if gateway.workload.as_ref().is_none_or(|it| it.ready == 0) {
            self.apply_gateways()?;
        }
        if gateway.replicas() != spec.gateway.replicas {
            self.scale(ServerKind::Gateway, spec.gateway.replicas)?;
        }
        Continue(())
    }

    fn apply_gateways(&self) -> Stage {
        let State { spec, gateway, .. } = self.state;
        match &gateway.workload {
            Some(it) if it.is_applied => Continue(()),
            _ => self.apply(ServerKind::Gateway, spec.gateway.replicas),
        }
    }

    fn apply(&self, kind: ServerKind, replicas: u32) -> Stage {
        let (name, image) = (&self.state.group(kind).name, &self.state.spec.image);
        let message = format!("write the template of {name}, with image {image}");
        step(Action::Apply { kind, replicas }, "Applying", message)
    }

    fn scale(&self, kind: ServerKind, replicas: u32) -> Stage {
        let group = self.state.group(kind);
        if group.workload.is_none() {
            return Continue(());
        }
        let message = format!("scale {} from {} to {replicas}", group.name, group.replicas());
        step(Action::Scale { kind, replicas }, "Scaling", message)
    }

    fn set_replication_factor(&self) -> Stage {
        let wanted = self.state.spec.replication_factor;
        let mut settings = self.state.cluster().into_iter().flat_map(|it| &it.settings);
        if settings.any(|it| it.name == "replication_factor" && it.value != wanted.to_string()) {
            let message = format!("set replication_factor to {wanted}");
            return step(Action::SetReplicationFactor(wanted), "Configuring", message);
        }
        Continue(())
    }
}
