//! The control loop of placement's leader: stores reported ranges, creates the first range, plans, and sends commands.
//!
//! Every round starts from the present state and view. A skipped round or a change of leader therefore only costs time.

use super::drains::Drains;
use super::plan_scope::{FullPlan, Outcome, PlanInputs, PlanScope, Scope};
use super::state::LeaderState;
use crate::consensus::{LeadershipError, ProposeError};
use crate::leader::operator::planner_seed;
use crate::leader::range_jobs::FinishedJob;
use crate::leader::view::RangeChanges;
use crate::metrics;
use crate::state::{Command, NodeState, RANGES_PER_REPORT_MAX, RangeJob, Response, State};
use parking_lot::Mutex;
use rangedb_host::blocking;
use rangedb_planner::{ClusterView, Explanation, Liveness, Operator, Planner, Policy, RangeView};
use rangedb_proto::internal::v1 as wire;
use rangedb_types::{ClusterLevels, Epoch, MonotonicTime, NodeId, RangeDescriptor, RangeId};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time between two rounds while nothing changes.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Shortest time between two rounds.
const ROUND_PAUSE: Duration = Duration::from_millis(20);
/// With very many ranges a plan takes long. The pause after a round is this many times as long as its plan took: the
/// first factor always applies, the second one while nothing changes.
const PAUSE_FACTOR_BUSY: u32 = 3;
const PAUSE_FACTOR_IDLE: u32 = 30;
/// How often leadership is confirmed even without requests, so that a leader without a quorum stops serving.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two plans while the planner watches the load, and no range changes.
const LOAD_INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node may take to report the first range before the command to create it is sent again.
const BOOTSTRAP_RESEND_AFTER: Duration = Duration::from_secs(2);
/// The epoch of the first range when it is created. Every change of the range raises it.
const FIRST_EPOCH: Epoch = Epoch { version: 1, conf_version: 1 };

/// This member is no longer the leader: the control loop ends.
struct LeadershipLost;

/// What remains to be done after planning, besides sending commands.
struct PlanResult {
    /// The number of ids that the plan's steps still need.
    missing_ids: usize,
    finished_jobs: Vec<FinishedJob>,
    outcome: Outcome,
}

struct ControlLoop<'a> {
    leader: &'a Arc<LeaderState>,
    bootstrap_sent_at: Option<MonotonicTime>,
    confirmed_at: Instant,
    /// How long the plan of the last round took.
    plan_duration: Duration,
    scope: PlanScope,
    planner: Planner,
    drains: Drains,
    last_rejection: Mutex<Option<String>>,
}

/// Runs until leadership is lost.
pub(super) async fn run(leader: &Arc<LeaderState>) {
    let mut control_loop = ControlLoop {
        leader,
        bootstrap_sent_at: None,
        confirmed_at: Instant::now(),
        plan_duration: Duration::ZERO,
        scope: PlanScope::default(),
        planner: Planner::default(),
        drains: Drains::default(),
        last_rejection: Mutex::default(),
    };
    let mut revisions = leader.consensus.revisions();
    loop {
        if control_loop.run_round().await.is_err() {
            return;
        }
        let plan_duration = control_loop.plan_duration;
        sleep((plan_duration * PAUSE_FACTOR_BUSY).clamp(ROUND_PAUSE, ROUND_INTERVAL)).await;
        let idle_pause =
            (plan_duration * PAUSE_FACTOR_IDLE).clamp(ROUND_INTERVAL, CONFIRM_INTERVAL);
        tokio::select! {
            () = sleep(idle_pause) => {}
            () = leader.wake.notified() => {}
            changed = revisions.changed() => if changed.is_err() { return },
        }
    }
}

impl ControlLoop<'_> {
    async fn run_round(&mut self) -> Result<(), LeadershipLost> {
        self.confirm_leadership().await?;
        self.leader.consensus.read(super::backups::update_metrics);
        self.leader.consensus.read(super::power_failure::update_metrics);
        self.leader.consensus.read(super::replication::update_metrics);
        let revision = self.leader.consensus.read(State::revision);
        metrics::REVISION.set(i64::try_from(revision).unwrap_or(i64::MAX));
        self.leader.publish_changes();
        self.store_reported_ranges().await?;
        self.create_first_range().await?;
        self.schedule().await?;
        self.activate_level().await?;
        self.mark_drained().await
    }

    async fn confirm_leadership(&mut self) -> Result<(), LeadershipLost> {
        if self.confirmed_at.elapsed() < CONFIRM_INTERVAL {
            return Ok(());
        }
        match self.leader.consensus.confirm_leadership(Instant::now() + TIMEOUT).await {
            Ok(_) => {
                self.confirmed_at = Instant::now();
                Ok(())
            }
            Err(error) => {
                if error == LeadershipError::Timeout {
                    tracing::warn!("a quorum of placement cannot be reached");
                }
                Err(LeadershipLost)
            }
        }
    }

    async fn propose(&self, command: Command) -> Result<Option<Response>, LeadershipLost> {
        let deadline = Instant::now() + TIMEOUT;
        match self.leader.consensus.propose(command, deadline).await {
            Ok(Response::Rejected(rejection)) => {
                // Another command may have changed the state since this one was planned; the next round sees that.
                let rejection = rejection.to_string();
                if self.last_rejection.lock().replace(rejection.clone()).as_ref()
                    == Some(&rejection)
                {
                    tracing::warn!(rejection, "placement's own command was rejected again");
                } else {
                    tracing::info!(rejection, "placement's own command was rejected");
                }
                Ok(None)
            }
            Ok(response) => Ok(Some(response)),
            // The next round starts from the state as it is then.
            Err(ProposeError::OutcomeUnknown) => Ok(None),
            Err(ProposeError::NotLeader | ProposeError::Stopped) => Err(LeadershipLost),
        }
    }

    async fn store_reported_ranges(&mut self) -> Result<(), LeadershipLost> {
        while let mut reported = self.leader.take_unstored_ranges(RANGES_PER_REPORT_MAX)
            && !reported.is_empty()
        {
            // A plan finds a reported range only once it is stored.
            self.scope.add(RangeChanges::of(reported.iter().map(|range| range.range_id)));
            self.leader.retain_newer(&mut reported);
            if reported.is_empty() {
                continue;
            }
            let count = reported.len() as u64;
            let report = Command::ReportRanges(reported.clone());
            if self.propose(report).await?.is_none() {
                self.leader.add_unstored_ranges(reported);
                return Ok(());
            }
            metrics::RANGE_REPORTS.inc_by(count);
        }
        Ok(())
    }

    /// Sends the command to create the first range until its node reports it. The state machine chooses the node, and
    /// does so only once.
    async fn create_first_range(&mut self) -> Result<(), LeadershipLost> {
        // A recovered map may be from before the first range was created or changed.
        if self.leader.consensus.read(|state| state.generation().number > 0) {
            return Ok(());
        }
        let Some(first) = self.first_range().await? else { return Ok(()) };
        let now = self.leader.now();
        let is_reported = self.leader.view.lock().range(first.range_id).is_some();
        let was_sent = self
            .bootstrap_sent_at
            .is_some_and(|sent_at| now.since(sent_at) < BOOTSTRAP_RESEND_AFTER);
        let Some(replica) = first.replicas.first().filter(|_| !is_reported && !was_sent) else {
            return Ok(());
        };
        let bootstrap = wire::BootstrapRange { range: Some((&first).into()) };
        let command = wire::NodeCommand {
            command: Some(wire::node_command::Command::BootstrapRange(bootstrap)),
        };
        if self.leader.sessions.lock().send(replica.node_id, command) {
            self.bootstrap_sent_at = Some(now);
            metrics::COMMANDS.with_label_values(&["bootstrap"]).inc();
            let (node_id, range_id) = (replica.node_id, first.range_id);
            tracing::info!(%node_id, %range_id, "sent the command to create the first range");
        }
        Ok(())
    }

    /// The first range, while it has never changed since it was created.
    async fn first_range(&self) -> Result<Option<RangeDescriptor>, LeadershipLost> {
        let stored =
            self.leader.consensus.read(|it| (it.range_count(), it.ranges().next().cloned()));
        let range = match stored {
            (0, _) => {
                let connected = self.leader.sessions.lock().lowest_node_id();
                let Some(node_id) = connected else { return Ok(None) };
                match self.propose(Command::BootstrapFirstRange { node_id }).await? {
                    Some(Response::FirstRange { range, .. }) => Some(range),
                    _ => None,
                }
            }
            (1, range) => range,
            _ => None,
        };
        Ok(range.filter(|range| range.epoch == FIRST_EPOCH))
    }

    async fn schedule(&mut self) -> Result<(), LeadershipLost> {
        let leader = self.leader;
        leader.update_reachability();
        self.scope.add(leader.view.lock().take_range_changes());
        self.scope.add(RangeChanges::of(leader.range_jobs.lock().drop_old_results(leader.now())));
        let released = leader.temporary_bounds.lock().take_expired(leader.now());
        self.scope.add(leader.consensus.read(|state| {
            RangeChanges::of(released.iter().filter_map(|key| Some(state.range_at(key)?.range_id)))
        }));
        let inputs = PlanInputs::of(leader);
        let scope = self.scope.next(&inputs, leader.now());
        if scope == Scope::Nothing {
            self.plan_duration = Duration::ZERO;
            return Ok(());
        }
        let started = Instant::now();
        let mut planning = Planning {
            leader: Arc::clone(leader),
            scope: std::mem::take(&mut self.scope),
            planner: std::mem::take(&mut self.planner),
        };
        let planned = blocking(move || {
            let changed = (scope == Scope::Changed).then(|| planning.plan_changed(&inputs.policy));
            (changed.flatten().unwrap_or_else(|| planning.plan_all(inputs)), planning)
        });
        let (PlanResult { missing_ids, finished_jobs, .. }, planning) = planned.await;
        (self.scope, self.planner) = (planning.scope, planning.planner);
        self.plan_duration = started.elapsed();
        if missing_ids > 0 && !leader.consensus.read(State::is_recovering) {
            let count = u32::try_from(missing_ids).unwrap_or(u32::MAX);
            let count = count.min(crate::state::IDS_PER_CALL_MAX);
            if let Some(Response::Ids { first }) =
                self.propose(Command::AllocateIds { count }).await?
            {
                leader.operators.lock().add_ids(first..first + u64::from(count));
            }
        }
        self.send_commands();
        leader.operators.lock().drop_spare_ids();
        self.remove_finished_jobs(finished_jobs).await
    }

    async fn remove_finished_jobs(&self, finished: Vec<FinishedJob>) -> Result<(), LeadershipLost> {
        if finished.is_empty() {
            return Ok(());
        }
        let jobs = finished.iter().map(|finished| finished.job.clone()).collect();
        // Recorded first, so that a caller who no longer finds a job finds its result. A stored job hides the result.
        self.leader.range_jobs.lock().record_finished(finished.clone(), self.leader.now());
        // If the removal fails, the next round evaluates the jobs again.
        if self.propose(Command::RemoveRangeJobs(jobs)).await?.is_some() {
            for FinishedJob { job, succeeded, why } in &finished {
                tracing::info!(range_id = %job.range_id, succeeded, why, "a range job has ended");
            }
        }
        Ok(())
    }

    /// Makes the target feature level active once every process has persisted it.
    async fn activate_level(&self) -> Result<(), LeadershipLost> {
        let ClusterLevels { target, active } = self.leader.consensus.read(State::levels);
        if target == active || !self.leader.upgrade().await.can_activate() {
            return Ok(());
        }
        if self.propose(Command::ActivateLevel { level: target }).await?.is_some() {
            tracing::info!(level = %target, "the upgrade is finalised: the feature level is active");
        }
        Ok(())
    }

    /// Marks draining nodes as drained once the range map has none of their replicas, and [`Drains`] agrees.
    async fn mark_drained(&mut self) -> Result<(), LeadershipLost> {
        let drained: Vec<NodeId> = self.leader.with_state(|state, view, now| {
            let draining = state.nodes().filter(|node| node.state == NodeState::Draining);
            let unmapped = draining
                .map(|node| node.node_id)
                .filter(|node_id| view.count_replicas_on(state, *node_id) == 0);
            let report = |id| (id, view.has_full_report(id).then(|| view.stats(id)));
            self.drains.finished(unmapped.map(report), now)
        });
        for node_id in drained {
            let command = Command::SetNodeState { node_id, state: NodeState::Drained };
            let is_drained = |state: &State| {
                state.node(node_id).is_some_and(|node| node.state == NodeState::Drained)
            };
            // An administrator may have cancelled the drain meanwhile.
            if self.propose(command).await?.is_some() && self.leader.consensus.read(is_drained) {
                tracing::info!(%node_id, "the node is drained");
            }
        }
        Ok(())
    }

    fn send_commands(&self) {
        let leader = self.leader;
        if leader.consensus.read(State::is_recovering) {
            return;
        }
        let due = leader.operators.lock().due_commands(leader.now());
        for outgoing in due {
            let (node_id, range_id, kind) = (outgoing.node_id, outgoing.range_id, outgoing.kind);
            // A drain has an operator for every leadership. A full queue would end the stream.
            let has_room = leader.sessions.lock().has_room(node_id);
            if has_room && leader.sessions.lock().send(node_id, outgoing.command) {
                metrics::COMMANDS.with_label_values(&[kind]).inc();
                tracing::info!(%range_id, %node_id, kind, "sent a command");
            } else {
                leader.operators.lock().mark_not_sent(range_id);
            }
        }
    }
}

/// The making of one plan. It is blocking work: with very many ranges it outlasts the interval of Raft heartbeats.
struct Planning {
    leader: Arc<LeaderState>,
    scope: PlanScope,
    planner: Planner,
}

impl Planning {
    /// Plans for the changed ranges; `None` if they need a plan for all.
    fn plan_changed(&mut self, policy: &Policy) -> Option<PlanResult> {
        let mut view = self.leader.partial_view(self.scope.changed());
        self.protect_results_of_jobs(&[], &mut view);
        let timer = metrics::PLAN_SECONDS.start_timer();
        let (operators, explanation) = self.planner.plan_changed(&view, policy, self.seed())?;
        timer.observe_duration();
        let result = self.adopt(&view, operators, explanation);
        self.scope.record_changed(result.outcome);
        Some(result)
    }

    /// Plans for all ranges. This may take long.
    fn plan_all(&mut self, inputs: PlanInputs) -> PlanResult {
        let (leader, policy) = (&self.leader, &inputs.policy);
        let dead_after = leader.consensus.read(State::node_dead_after);
        leader.view.lock().update_learners(dead_after, leader.now());
        leader.view.lock().cold_after = inputs.cold_after;
        let jobs: Vec<RangeJob> =
            leader.consensus.read(|state| state.range_jobs().cloned().collect());
        leader.retain_ranges();
        // Before the copy, so that it includes the timers that end meanwhile.
        let next_timer = leader.view.lock().next_timer(leader.now());
        let mut view = leader.cluster_view();
        self.protect_results_of_jobs(&jobs, &mut view);
        let timer = metrics::PLAN_SECONDS.start_timer();
        let (seed, now) = (self.seed(), leader.now());
        let (mut operators, explanation) = self.planner.plan(&view, policy, seed, now);
        self.log_decisions();
        let next_sample =
            self.planner.is_watching_load().then(|| MonotonicTime(now.0 + LOAD_INTERVAL));
        let next_timer = next_timer.into_iter().chain(next_sample).min();
        let finished_jobs =
            leader.range_jobs.lock().update_plan(&jobs, &view, policy, &mut operators, now);
        if !jobs.is_empty() {
            self.planner.cut_large_ranges(&view, policy, &mut operators, now);
        }
        timer.observe_duration();
        let result = self.adopt(&view, operators, explanation);
        let outcome = if jobs.is_empty() { result.outcome } else { Outcome::Working };
        let (ranges, ended_at) = (view.ranges.len(), leader.now());
        self.scope.record_full(FullPlan { inputs, outcome, ranges, ended_at, next_timer });
        PlanResult { finished_jobs, ..result }
    }

    fn log_decisions(&self) {
        for decision in self.planner.decisions() {
            let figures = decision.text.as_str();
            if decision.is_repeated {
                tracing::debug!(figures, "placement by load");
            } else {
                tracing::info!(figures, "placement by load");
            }
        }
    }

    fn seed(&self) -> u64 {
        self.leader.consensus.read(State::cluster_id).map_or(0, planner_seed)
    }

    fn protect_results_of_jobs(&self, jobs: &[RangeJob], view: &mut ClusterView) {
        self.leader.temporary_bounds.lock().pin(view);
        let range_jobs = self.leader.range_jobs.lock();
        range_jobs.prevent_merges(jobs, view);
        range_jobs.pin_transferred_leaders(view);
    }

    /// Replaces the running operators and the explanation. Ranges outside the view have neither.
    fn adopt(
        &self,
        view: &ClusterView,
        operators: Vec<Operator>,
        explanation: Explanation,
    ) -> PlanResult {
        let leader = &self.leader;
        self.update_metrics(view, operators.len(), &explanation);
        let outcome = if !operators.is_empty() || view.ranges.iter().any(|it| it.merging.is_some())
        {
            Outcome::Working
        } else if explanation != Explanation::default()
            || view.ranges.iter().any(RangeView::is_in_motion)
        {
            Outcome::Waiting
        } else {
            Outcome::Settled
        };
        *leader.explanation.lock() = explanation;
        let mut replicas = HashMap::<RangeId, usize>::new();
        for operator in &operators {
            replicas.insert(operator.range_id, 0);
        }
        for range in view.ranges.iter().map(|range| &range.descriptor) {
            replicas.entry(range.range_id).and_modify(|count| *count = range.replicas.len());
        }
        let mut controller = leader.operators.lock();
        controller.update(operators, |range_id| replicas[&range_id], leader.now());
        PlanResult { missing_ids: controller.missing_ids(), finished_jobs: Vec::new(), outcome }
    }

    fn update_metrics(&self, view: &ClusterView, operators: usize, explanation: &Explanation) {
        let number = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        for (liveness, state) in
            [(Liveness::Up, "up"), (Liveness::Suspect, "suspect"), (Liveness::Down, "down")]
        {
            let count = view.nodes.iter().filter(|node| node.liveness == liveness).count();
            metrics::NODES.with_label_values(&[state]).set(number(count));
        }
        let without_leader = view.ranges.iter().filter(|range| range.leader.is_none()).count();
        metrics::RANGES_WITHOUT_LEADER.set(number(without_leader));
        metrics::OPERATORS.set(number(operators));
        metrics::VOTERS.set(number(self.leader.consensus.voters().len()));
        metrics::RANGES_UNDER_REPLICATED.set(number(explanation.under_replicated));
        metrics::RANGES_MISPLACED.set(number(explanation.misplaced.ranges));
        metrics::RANGES_MISPLACED_BLOCKED.set(number(explanation.misplaced.blocked));
        metrics::PENDING.set(number(explanation.pending().len()));
        self.leader.with_state(|state, view, _| {
            metrics::NODES_UNREACHABLE.set(number(view.unreachable_count()));
            metrics::RANGES.set(number(state.range_count()));
        });
    }
}
