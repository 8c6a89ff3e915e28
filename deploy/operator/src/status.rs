//! The status of the resource and its events, from a state and its plan. Pure.
//!
//! No condition is named `Ready`: Helm would wait for it before it runs the hook that creates the administrator.

use crate::action::Action;
use crate::plan::Plan;
use crate::resource::{Condition, Problem, Status};
use crate::state::{Group, State};
use rangedb_diagnosis::diagnose;
use rangedb_types::text::{printable, shortened};

const MESSAGE_BYTES_MAX: usize = 1000;
const PROBLEMS_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub is_warning: bool,
    pub reason: String,
    pub message: String,
}

/// Messages quote the logs of pods, and are shown on terminals.
pub fn one_line(message: &str) -> String {
    shortened(&printable(&message.replace('\n', "; ")), MESSAGE_BYTES_MAX).into_owned()
}

/// `failure`: the words for a step of the plan that has failed the last time. `now` is in the format of RFC 3339.
pub fn status(state: &State, plan: &Plan, failure: Option<&str>, now: &str) -> Status {
    let (previous, cluster) = (&state.status, state.cluster());
    let problems = problems(state);
    let conditions = [
        ("Accepted", accepted(plan)),
        ("Reconciled", reconciled(state, plan, failure)),
        ("Healthy", healthy(&problems)),
    ];
    let conditions = conditions.map(|(name, (holds, reason, message))| {
        let status = if holds { "True" } else { "False" }.to_owned();
        let same = previous.conditions.iter().find(|it| it.r#type == name && it.status == status);
        Condition {
            r#type: name.to_owned(),
            status,
            reason,
            message: one_line(&message),
            observed_generation: state.generation,
            last_transition_time: same.map_or(now, |it| &it.last_transition_time).to_owned(),
        }
    });
    let ready = |group: &Group, wanted: u32| {
        format!("{}/{wanted}", group.workload.as_ref().map_or(0, |workload| workload.ready))
    };
    Status {
        observed_generation: state.generation,
        cluster_id: cluster.map_or(&previous.cluster_id, |it| &it.status.cluster_id).clone(),
        image: state.placement.workload.as_ref().map(|it| it.image.clone()).unwrap_or_default(),
        feature_level: cluster.map_or(previous.feature_level, |it| it.upgrade.active_level),
        storage_replicas: state.storage.replicas(),
        placement: ready(&state.placement, state.spec.placement.replicas),
        storage: ready(&state.storage, state.spec.storage.replicas),
        gateway: ready(&state.gateway, state.spec.gateway.replicas),
        conditions: conditions.into(),
        problems,
        skipped_release: match plan.steps.first().map(|step| &step.action) {
            Some(Action::RecordSkippedRelease(skipped)) => Some(skipped.clone()),
            _ => previous.skipped_release.clone().filter(|it| it.image == state.spec.image),
        },
    }
}

fn problems(state: &State) -> Vec<Problem> {
    let found = diagnose(&state.survey).into_iter().take(PROBLEMS_MAX);
    let problems = found.map(|it| Problem {
        severity: format!("{:?}", it.severity).to_lowercase(),
        rule: it.rule.to_owned(),
        problem: one_line(&it.problem),
        remedy: one_line(&it.remedy),
    });
    problems.collect()
}

/// Whether a condition holds, with its reason and message.
type ConditionValue = (bool, String, String);

fn accepted(plan: &Plan) -> ConditionValue {
    match &plan.refusal {
        Some(why) => (false, "ImageRefused".to_owned(), why.clone()),
        None => (true, "Accepted".to_owned(), "nothing in the resource is refused".to_owned()),
    }
}

fn reconciled(state: &State, plan: &Plan, failure: Option<&str>) -> ConditionValue {
    let upgrade = state.cluster().map(|cluster| &cluster.upgrade);
    let (holds, reason, message) = match (plan.steps.first(), failure, &plan.refusal) {
        (_, Some(failure), _) => (false, "Failing", failure.to_owned()),
        (Some(step), None, _) => (false, step.reason, step.message.clone()),
        (None, _, Some(why)) => (false, "ImageRefused", why.clone()),
        _ if !plan.blockers.is_empty() => (false, "Waiting", plan.blockers.join("; ")),
        _ if upgrade.is_some_and(|it| it.newest_level > it.active_level) => {
            let image = &state.spec.image;
            let message = format!("going back is possible until finaliseImage is set to {image}");
            (true, "NotFinalised", message)
        }
        _ => (true, "Done", "the cluster is as the resource says".to_owned()),
    };
    (holds, reason.to_owned(), message)
}

fn healthy(problems: &[Problem]) -> ConditionValue {
    match problems.iter().find(|it| it.severity != "note").map(event_of) {
        Some(worst) => (false, worst.reason, worst.message),
        None => (true, "Healthy".to_owned(), "the cluster is healthy".to_owned()),
    }
}

/// The rule `disk_full` gives the reason `DiskFull`.
fn event_of(problem: &Problem) -> Event {
    let words = problem.rule.split('_').filter_map(|word| word.split_at_checked(1));
    Event {
        is_warning: problem.severity != "note",
        reason: words.map(|(first, rest)| first.to_uppercase() + rest).collect(),
        message: format!("{}; remedy: {}", problem.problem, problem.remedy),
    }
}

/// One event for each rule of the doctor that begins to warn, for a refusal, and for each condition that holds again.
pub fn events(before: &Status, after: &Status) -> Vec<Event> {
    // While a new cluster starts, everything is missing.
    if after.cluster_id.is_empty() {
        return Vec::new();
    }
    let is_new = |problem: &&Problem| {
        before
            .problems
            .iter()
            .all(|it| (&it.rule, &it.severity) != (&problem.rule, &problem.severity))
    };
    let problems = after.problems.iter().filter(is_new).map(event_of);
    let changed = after.conditions.iter().filter(|condition| {
        let old = before.conditions.iter().find(|it| it.r#type == condition.r#type);
        old.is_some_and(|old| old.status != condition.status)
    });
    let changed = changed.filter(|it| (it.status == "True") != (it.r#type == "Accepted"));
    let conditions = changed.map(|it| Event {
        is_warning: it.status != "True",
        reason: it.reason.clone(),
        message: it.message.clone(),
    });
    problems.filter(|event| event.is_warning).chain(conditions).collect()
}
