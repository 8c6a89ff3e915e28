//! Tries a new image on one gateway outside the Service, before any workload gets it.
//!
//! A tag says nothing reliable about a release. A gateway stores nothing, is refused by placement if it does not support
//! the cluster's feature level, and reports the levels that it supports.

use super::{Planner, Stage, step};
use crate::action::Action;
use crate::resource::SkippedRelease;
use crate::state::{Pod, State};
use std::ops::ControlFlow::{Break, Continue};

impl Planner<'_> {
    /// Continues if the workloads may get the image of the resource.
    pub(super) fn check_image(&mut self) -> Stage {
        let State { spec, status, trial, .. } = self.state;
        let level = self.state.cluster().map_or(status.feature_level, |it| it.upgrade.active_level);
        let skipped = status.skipped_release.as_ref();
        let skipped = skipped.filter(|it| it.image == spec.image && it.feature_level > level + 1);
        if let Some(skipped) = skipped.filter(|_| self.has_new_image()) {
            self.refusal = Some(skipped_release(skipped, level));
        }
        let needs_trial = self.needs_trial() && self.refusal.is_none();
        match trial {
            Some(pod) if pod.is_deleted => {}
            Some(pod) if !needs_trial || pod.is_outdated => {
                let message = format!("delete pod {}, whose trial has ended", pod.id.name);
                return step(Action::DeletePod(pod.id.clone()), "CheckingImage", message);
            }
            Some(pod) => return self.check_trial(pod, level),
            None if needs_trial => {
                let message = format!("try image {} on a gateway that gets no calls", spec.image);
                return step(Action::StartTrial, "CheckingImage", message);
            }
            None => {}
        }
        if needs_trial {
            self.blockers.push("the previous trial is ending".to_owned());
        }
        if needs_trial || self.refusal.is_some() { Break(None) } else { Continue(()) }
    }

    /// Placement's workload is written first, so its image is the last one that was accepted.
    fn has_new_image(&self) -> bool {
        let State { spec, placement, storage, gateway, .. } = self.state;
        let first = [placement, storage, gateway].into_iter().find_map(|it| it.workload.as_ref());
        first.is_some_and(|workload| workload.image != spec.image)
    }

    /// A trial needs a cluster that works.
    fn needs_trial(&self) -> bool {
        let State { spec, status, .. } = self.state;
        let may_be_broken = status.cluster_id.is_empty() || spec.allow_downtime;
        self.has_new_image() && (self.state.cluster().is_some() || !may_be_broken)
    }

    fn check_trial(&mut self, pod: &Pod, level: u32) -> Stage {
        let mut processes = self.state.cluster().into_iter().flat_map(|it| &it.upgrade.processes);
        let listed = processes.find(|it| it.address.split(':').next() == Some(&pod.id.name));
        let image = self.state.spec.image.clone();
        match (listed.filter(|it| pod.is_ready && it.level_max != 0), &pod.failure) {
            (Some(release), _) if release.level_max <= level + 1 => return Continue(()),
            (Some(release), _) => {
                let skipped = SkippedRelease { image, feature_level: release.level_max };
                let message = skipped_release(&skipped, level);
                self.refusal = Some(message.clone());
                return step(Action::RecordSkippedRelease(skipped), "CheckingImage", message);
            }
            (None, Some(why)) => {
                self.refusal = Some(format!("image {image} does not run in this cluster: {why}"));
            }
            (None, None) => self.blockers.push(format!(
                "pod {}, which tries image {image}, is not ready{}",
                pod.id.name,
                pod.cause()
            )),
        }
        Break(None)
    }
}

fn skipped_release(skipped: &SkippedRelease, level: u32) -> String {
    format!(
        "image {} skips a release: it has feature level {}, and the cluster is at {level}; upgrade to a release with \
         level {} and finalise it first",
        skipped.image,
        skipped.feature_level,
        level + 1
    )
}
