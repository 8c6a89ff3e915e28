//! Gives pods the template of their workload, one at a time and by the rules of `admin upgrade check`, and finalises.

use super::{Planner, Stage, step};
use crate::action::Action;
use crate::state::{Group, Pod, State};
use rangedb_diagnosis::rolling::{RollingAction, RollingGoal, next_step};
use rangedb_diagnosis::{ServerKind, SurveyedProcess};
use std::ops::ControlFlow::Continue;

impl<'a> Planner<'a> {
    /// Without those whose claim would go with them.
    fn outdated_pods(&self) -> impl Iterator<Item = (&'a Group, u32, &'a Pod)> + use<'a> {
        let groups = [&self.state.placement, &self.state.storage].into_iter();
        let observed =
            groups.filter(|group| group.workload.as_ref().is_some_and(|it| it.is_observed));
        let pods = observed.flat_map(|it| it.pods.iter().map(move |(at, pod)| (it, *at, pod)));
        pods.filter(|(group, ordinal, pod)| {
            let keeps_claim = group.claims.get(ordinal).is_some_and(|claim| !claim.is_deleted);
            pod.is_outdated && !pod.is_deleted && keeps_claim
        })
    }

    /// They serve nothing, and their template may be the reason.
    pub(super) fn restart_stopped_pods(&self) -> Stage {
        let allows_downtime = self.state.spec.allow_downtime;
        let is_stopped = |pod: &Pod| !pod.is_running || (allows_downtime && !pod.is_ready);
        let Some((_, _, pod)) = self.outdated_pods().find(|(_, _, pod)| is_stopped(pod)) else {
            return Continue(());
        };
        let message = format!("restart pod {}, which does not serve", pod.id.name);
        step(Action::DeletePod(pod.id.clone()), "Restarting", message)
    }

    pub(super) fn restart_outdated_pod(&mut self) -> Stage {
        let next = self.outdated_pods().min_by_key(|&(group, ordinal, pod)| {
            let process = self.state.processes(group, ordinal).next();
            let is_sound = pod.is_ready && !process.is_some_and(|it| self.has_halted_replicas(it));
            (is_sound, group.kind, process.is_some_and(|it| self.leads_placement(it)), ordinal)
        });
        self.await_pods(next.map(|(_, _, pod)| pod));
        if let Err(why) = &self.state.survey.cluster {
            self.blockers.push(format!("the cluster does not respond: {why}"));
        }
        let Some((group, ordinal, pod)) = next else { return Continue(()) };
        let name = &pod.id.name;
        match self.state.processes(group, ordinal).next() {
            _ if self.state.spec.allow_downtime || !self.blockers.is_empty() => {}
            Some(process) => self.blockers.extend(self.stop_blockers(process)),
            None if pod.is_ready => {
                self.blockers.push(format!("pod {name} is ready, but no process has its address"));
            }
            None => {}
        }
        if !self.blockers.is_empty() {
            return Continue(());
        }
        let message = format!("restart pod {name} ({} to go)", self.outdated_pods().count());
        step(Action::DeletePod(pod.id.clone()), "Restarting", message)
    }

    fn has_halted_replicas(&self, process: &SurveyedProcess) -> bool {
        let release = self.state.cluster().and_then(|cluster| cluster.release_of(process));
        release.is_some_and(|release| !release.halted.is_empty())
    }

    fn leads_placement(&self, process: &SurveyedProcess) -> bool {
        let mut members = self.state.cluster().into_iter().flat_map(|it| &it.status.placement);
        process.kind == ServerKind::Placement
            && members.any(|member| member.id == process.id && member.role == "leader")
    }

    fn stop_blockers(&self, process: &SurveyedProcess) -> Vec<String> {
        let name = format!("{}/{}", process.kind.name(), process.id);
        let goal = RollingGoal::Stop(name.parse().expect("it begins with the kind"));
        next_step(&self.state.survey, &goal).map_or_else(|why| vec![why], |step| step.blockers)
    }

    /// A process still responds while its pod is being deleted, so the survey is not enough.
    fn await_pods(&mut self, except: Option<&Pod>) {
        for group in [&self.state.placement, &self.state.storage] {
            if !group.workload.as_ref().is_some_and(|workload| workload.is_observed) {
                self.blockers.push(format!("StatefulSet {} is changing", group.name));
            }
            let surplus = group.pods.range(group.replicas()..).map(|(ordinal, _)| *ordinal);
            for ordinal in (0..group.replicas()).chain(surplus) {
                let state = match group.pods.get(&ordinal) {
                    None => "does not exist yet".to_owned(),
                    Some(pod) if pod.is_deleted || ordinal >= group.replicas() => {
                        "is stopping".to_owned()
                    }
                    Some(pod) if pod.is_ready || except.is_some_and(|it| it.id == pod.id) => {
                        continue;
                    }
                    Some(pod) => format!("is not ready{}", pod.cause()),
                };
                self.blockers.push(format!("pod {} {state}", group.pod_name(ordinal)));
            }
        }
    }

    /// Their Deployment starts a new gateway before it stops an old one.
    pub(super) fn replace_gateways(&mut self) -> Stage {
        let State { gateway, trial, .. } = self.state;
        self.apply_gateways()?;
        if !gateway.workload.as_ref().is_some_and(|it| it.is_observed && it.ready == it.replicas) {
            self.blockers.push(format!("not all pods of {} are updated and ready", gateway.name));
        }
        self.blockers.extend(trial.as_ref().map(|pod| format!("pod {} is stopping", pod.id.name)));
        Continue(())
    }

    /// Also waits until the cluster has recovered from the last step.
    pub(super) fn finalise(&mut self) -> Stage {
        let State { spec, survey, .. } = self.state;
        let (Some(cluster), Ok(last)) =
            (self.state.cluster(), next_step(survey, &RollingGoal::NewestRelease))
        else {
            return Continue(());
        };
        self.blockers.extend(last.blockers);
        match last.action {
            RollingAction::Restart { name, .. } => {
                self.blockers.push(format!("{name} has an older release than another process"));
            }
            RollingAction::Finalise
                if self.blockers.is_empty() && spec.finalise_image == spec.image =>
            {
                let message = format!("finalise feature level {}", cluster.upgrade.newest_level);
                return step(Action::Finalise, "Finalising", message);
            }
            _ => {}
        }
        Continue(())
    }
}
