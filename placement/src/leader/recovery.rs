//! Drives recoveries in rounds: sends commands to all surviving nodes, receives their surveys, and computes the next
//! commands. See docs/internals/recovery.md.
//!
//! Invariant: commands follow from the stored record and from surveys of all surviving nodes alone, so that a new
//! leader of placement continues where the last one stopped.

use super::power_failure;
use super::recovery_progress::RoundResult;
use super::state::LeaderState;
use crate::state::{
    Command, NodeState, RecoveredSpan, Recovery, RecoveryChange, RecoveryPhase, Response, State,
    StoredKey,
};
use rangedb_planner::recovery::{Assessment, RecoveryStep, Survivor, UnavailableSpan, assess};
use rangedb_proto::convert::Malformed;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::{
    Epoch, NodeId, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, Timestamp,
};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Pause between two rounds, unless there are commands to send.
const ROUND_PAUSE: Duration = Duration::from_millis(500);
/// Pause between two surveys while replicas are rejoining, and their ranges have leaders.
const REJOINING_PAUSE: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a connected node may take for a round.
const ROUND_TIMEOUT: Duration = Duration::from_secs(30);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a range with a surviving majority may take to elect a leader before it is recovered like the others.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a recovered placement waits for further nodes after the first one has answered.
const NODES_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of replicas that are replaced in one round.
const REPLACEMENTS_MAX: usize = 256;
/// How far the version of a new range is above all known ones: lost nodes may have had newer descriptors.
const VERSIONS_SKIPPED: u64 = 1_000_000;

type Surveys = BTreeMap<NodeId, wire::NodeSurvey>;
/// What a round waits for, as the end of a sentence.
type Blocker = String;

struct RecoveryDriver<'a> {
    leader: &'a LeaderState,
    round: u64,
    /// For the next round.
    commands: HashMap<NodeId, wire::RecoveryRound>,
    electing_since: Option<Instant>,
    first_survey_at: Option<Instant>,
    /// The last round has found that ranges must be recovered after a power failure. Nodes answer one after the other,
    /// so a single round may miss a leader.
    is_power_failure_found: bool,
}

/// Runs rounds whenever a recovery is unfinished, or replicas are rejoining. Returns only if the member stops.
pub(super) async fn run(leader: &LeaderState) {
    let mut driver = RecoveryDriver {
        leader,
        round: 0,
        commands: HashMap::new(),
        electing_since: None,
        first_survey_at: None,
        is_power_failure_found: false,
    };
    let mut revisions = leader.consensus.revisions();
    loop {
        if leader.consensus.read(State::is_recovering) {
            driver.run_round().await;
            sleep(if driver.commands.is_empty() { ROUND_PAUSE } else { POLL_INTERVAL }).await;
        } else if power_failure::has_rejoining_replicas(leader) {
            let blocker = driver.recover_rejoining().await.err();
            let pause = if blocker.is_some() { ROUND_PAUSE } else { REJOINING_PAUSE };
            *leader.recovery.rejoining_wait_for.lock() = blocker;
            sleep(pause).await;
        } else {
            (driver.electing_since, driver.is_power_failure_found) = (None, false);
            *leader.recovery.rejoining_wait_for.lock() = None;
            if let Ok(Err(_)) = timeout(ROUND_PAUSE, revisions.changed()).await {
                return;
            }
        }
    }
}

impl RecoveryDriver<'_> {
    async fn run_round(&mut self) {
        let (recovery, generation, (lost, nodes)) = self.leader.consensus.read(|state| {
            (state.unfinished_recovery(), state.generation(), lost_and_other_nodes(state))
        });
        let surveys = self.exchange(&nodes).await;
        if generation.awaits_survey {
            return self.raise_counters(&surveys, surveys.len() == nodes.len()).await;
        }
        let Some(recovery) = recovery else { return };
        let safe_points = surveys.values().map(|survey| Timestamp(survey.safe_point));
        let mut result = RoundResult {
            oldest_version: safe_points.max().unwrap_or_default(),
            ..RoundResult::default()
        };
        let advanced = async {
            let survivors =
                survivors(&surveys, &lost).inspect_err(|_| self.electing_since = None)?;
            let found = assess(&survivors, &self.range_map(), &lost);
            let awaited = self.awaited_nodes(&recovery, &nodes, &survivors, &found);
            let answered = self.check_answers(&surveys, &awaited, &lost);
            answered.inspect_err(|_| self.electing_since = None)?;
            self.wait_for_replicas(&found)?;
            if recovery.phase == RecoveryPhase::Planned {
                return Ok(found.unavailable.iter().map(to_record).collect());
            }
            // Always the same node, which refuses a second range for the same keys.
            let first_node = *nodes.first().expect("there are surveys");
            self.take_step(&recovery, &found, &survivors, first_node, result.oldest_version)
                .await?;
            Err(format!("the recovery of {} ranges", found.unavailable.len()))
        };
        match advanced.await {
            Ok(planned) => result.planned = planned,
            Err(blocker) => result.waiting_for = blocker,
        }
        *self.leader.recovery.last.lock() = Some((recovery, result));
    }

    fn range_map(&self) -> Vec<RangeDescriptor> {
        self.leader.consensus.read(|it| it.ranges().cloned().collect())
    }

    /// The nodes that must answer before a step is taken, unless they are lost.
    fn awaited_nodes(
        &self,
        recovery: &Recovery,
        nodes: &BTreeSet<NodeId>,
        survivors: &[Survivor],
        found: &Assessment<'_>,
    ) -> BTreeSet<NodeId> {
        if recovery.lost.is_empty() {
            let absent =
                self.leader.consensus.read(State::power_failure).unwrap_or_default().absent;
            return nodes.difference(&absent).chain(&found.affected_nodes).copied().collect();
        }
        // A recovered placement may not know all nodes.
        let mut awaited = nodes.clone();
        for survivor in survivors {
            for replica in &survivor.range.replicas {
                awaited.insert(replica.node_id);
            }
        }
        awaited
    }

    /// Succeeds if every awaited node that is not lost has answered.
    fn check_answers(
        &self,
        surveys: &Surveys,
        awaited: &BTreeSet<NodeId>,
        lost: &BTreeSet<NodeId>,
    ) -> Result<(), Blocker> {
        if let Some(silent) = awaited.difference(lost).find(|id| !surveys.contains_key(id)) {
            let place = |state: &State| Some(format!(" at {}", state.node(*silent)?.address));
            let place = self.leader.consensus.read(place).unwrap_or_default();
            return Err(format!(
                "node {silent}, which does not answer{place}: start it, or name it in `admin recover plan --lost`"
            ));
        }
        if surveys.is_empty() {
            return Err("a storage node: none is left, start a new one".to_owned());
        }
        Ok(())
    }

    /// Begins a recovery if keys are unavailable because their replicas are rejoining (docs/internals/durability.md).
    /// `Ok` if no key is.
    async fn recover_rejoining(&mut self) -> Result<(), Blocker> {
        let was_found = std::mem::take(&mut self.is_power_failure_found);
        let (lost, nodes) = self.leader.consensus.read(lost_and_other_nodes);
        let surveys = self.exchange(&nodes).await;
        let electing_since = self.electing_since.take();
        let survivors = survivors(&surveys, &lost)?;
        let found = assess(&survivors, &self.range_map(), &lost);
        let absent = nodes.into_iter().filter(|id| !surveys.contains_key(id)).collect();
        let Some(failure) = power_failure::record(self.leader, &found, absent) else {
            return Ok(());
        };
        self.check_answers(&surveys, &found.affected_nodes, &lost)?;
        self.electing_since = electing_since;
        self.wait_for_replicas(&found)?;
        if !found.has_sound_sources() {
            return Err("`admin recover`, because replicas are damaged or missing".to_owned());
        }
        self.is_power_failure_found = !was_found;
        if was_found {
            let (nodes, ranges) = (failure.nodes.clone(), failure.ranges);
            self.propose(Command::Recover(RecoveryChange::AfterPowerFailure(failure))).await?;
            tracing::warn!(
                ?nodes,
                ranges,
                "recovering ranges after a power failure of most of their replicas; their last writes may be lost"
            );
        }
        Err("their recovery, which placement is beginning".to_owned())
    }

    /// Sends the pending commands, and returns the surveys of the nodes that answer.
    async fn exchange(&mut self, nodes: &BTreeSet<NodeId>) -> Surveys {
        self.round += 1;
        let (leader, round) = (self.leader, self.round);
        let mut commands = std::mem::take(&mut self.commands);
        let mut pending = nodes.clone();
        pending.retain(|node_id| {
            let round =
                wire::RecoveryRound { round, ..commands.remove(node_id).unwrap_or_default() };
            let command = Some(wire::node_command::Command::Recovery(round));
            leader.sessions.lock().send(*node_id, wire::NodeCommand { command })
        });
        let (mut surveys, deadline) = (Surveys::new(), Instant::now() + ROUND_TIMEOUT);
        while !pending.is_empty() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            let received = std::mem::take(&mut *leader.recovery.surveys.lock());
            for (node_id, survey) in received {
                if survey.round == round {
                    surveys.insert(node_id, survey);
                }
            }
            pending.retain(|id| !surveys.contains_key(id) && leader.view.lock().is_connected(*id));
        }
        surveys
    }

    async fn propose(&self, command: Command) -> Result<Response, Blocker> {
        match self.leader.consensus.propose(command, Instant::now() + PROPOSE_TIMEOUT).await {
            Ok(Response::Rejected(rejection)) => Err(format!("placement: {rejection}")),
            proposed => proposed.map_err(|error| format!("placement: {error}")),
        }
    }

    /// Ends a recovery of placement. Nodes may be lost as well, so not all are awaited: every node sees a timestamp each
    /// second, and the margins cover the rest.
    async fn raise_counters(&mut self, surveys: &Surveys, is_complete: bool) {
        // A node without replicas may have joined after the loss.
        if surveys.values().all(|survey| survey.replicas.is_empty()) {
            return;
        }
        if !is_complete
            && self.first_survey_at.get_or_insert_with(Instant::now).elapsed() < NODES_TIMEOUT
        {
            return;
        }
        // Afterwards a leader trusts the stored length of the lease, which a lost leader may have raised.
        if self
            .leader
            .consensus
            .confirm_for_timestamps(Instant::now() + PROPOSE_TIMEOUT)
            .await
            .is_err()
        {
            return;
        }
        let (mut id_max, mut newest) = (0, Timestamp::ZERO);
        for survey in surveys.values() {
            newest = newest.max(Timestamp(survey.newest_version));
            for range in survey.replicas.iter().filter_map(|it| it.range.as_ref()) {
                for replica in &range.replicas {
                    id_max = replica.replica_id.max(range.range_id).max(id_max);
                }
            }
        }
        let now_ms = rangedb_types::WallClock::now_ms(&rangedb_host::SystemClock::new());
        if self.propose(Command::raise_counters(id_max, newest, now_ms)).await.is_ok() {
            tracing::info!(nodes = surveys.len(), id_max, %newest, "placement is recovered");
            if let Some(renewal) = self.leader.consensus.read(State::renewal_of_recovery_hold)
                && let Err(error) = self.propose(renewal).await
            {
                tracing::warn!(
                    error,
                    "cannot renew the hold of the recovery; run `admin recover plan` again"
                );
            }
        }
    }

    fn wait_for_replicas(&mut self, found: &Assessment<'_>) -> Result<(), Blocker> {
        let since = self.electing_since.take().unwrap_or_else(Instant::now);
        if let RecoveryStep::WaitFor(Survivor { range, node_id, .. }) = found.step {
            return Err(format!(
                "the replica of range {} on node {node_id} to catch up",
                range.range_id
            ));
        }
        let Some(range_id) = found.electing else { return Ok(()) };
        self.electing_since = Some(since);
        if since.elapsed() < ELECTION_TIMEOUT {
            return Err(format!("range {range_id} to elect a leader"));
        }
        Ok(())
    }

    async fn take_step(
        &mut self,
        recovery: &Recovery,
        found: &Assessment<'_>,
        survivors: &[Survivor],
        first_node: NodeId,
        oldest_version: Timestamp,
    ) -> Result<(), Blocker> {
        match &found.step {
            RecoveryStep::WaitFor(_) => {}
            RecoveryStep::Seal(replicas) => {
                for replica in replicas {
                    let (range_id, replica_id) =
                        (replica.range.range_id.get(), replica.replica_id.get());
                    self.commands
                        .entry(replica.node_id)
                        .or_default()
                        .seal
                        .push(wire::SealReplica { range_id, replica_id });
                }
            }
            RecoveryStep::Replace => {
                if !recovery.create_empty && found.unavailable.iter().any(|it| it.source.is_none())
                {
                    return Err(
                        "`admin recover apply --create-empty`: no replica of some keys survives"
                            .to_owned(),
                    );
                }
                self.replace(found, first_node).await?;
            }
            RecoveryStep::Discard(replicas) => {
                replicas
                    .iter()
                    .take(REPLACEMENTS_MAX)
                    .for_each(|it| self.add_replacement(it, Vec::new()));
            }
            RecoveryStep::Finish => {
                let is_behind = |state: &State| {
                    survivors.iter().any(|it| it.leads && state.is_newer_range(&it.range))
                };
                if self.leader.consensus.read(is_behind) {
                    return Err("the range map".to_owned());
                }
                let lost = recovery.lost.clone();
                self.propose(Command::Recover(RecoveryChange::Finish { lost, oldest_version }))
                    .await?;
                tracing::info!(lost = ?recovery.lost, "the ranges are recovered");
            }
        }
        Ok(())
    }

    async fn replace(&mut self, found: &Assessment<'_>, first_node: NodeId) -> Result<(), Blocker> {
        // All spans of a source go into one command, which deletes the rest of its keys. The remainders of a node
        // have no replica id, and share a command.
        let mut by_source: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for span in &found.unavailable {
            by_source
                .entry(span.source.map(|it| (it.replica_id, it.node_id)))
                .or_default()
                .push(span);
        }
        let groups: Vec<_> = by_source.into_values().take(REPLACEMENTS_MAX).collect();
        let records: Vec<_> = groups.iter().flatten().copied().map(to_record).collect();
        let count = u32::try_from(2 * records.len()).unwrap_or(u32::MAX);
        self.propose(Command::Recover(RecoveryChange::AddSpans(records))).await?;
        let Response::Ids { first: mut next_id } =
            self.propose(Command::AllocateIds { count }).await?
        else {
            return Err("new ids".to_owned());
        };
        let epoch = Epoch { version: found.version_max + VERSIONS_SKIPPED, conf_version: 1 };
        for spans in groups {
            let source = spans[0].source;
            let node_id = source.map_or(first_node, |it| it.node_id);
            let mut ranges = Vec::new();
            for UnavailableSpan { span, .. } in spans {
                let (range_id, replica_id) = (RangeId(next_id), ReplicaId(next_id + 1));
                next_id += 2;
                let replicas = vec![Replica { replica_id, node_id, role: ReplicaRole::Voter }];
                ranges.push(
                    (&RangeDescriptor { range_id, span: span.clone(), epoch, replicas }).into(),
                );
            }
            match source {
                Some(source) if source.is_remainder => {
                    self.commands.entry(node_id).or_default().from_remainders = ranges;
                }
                Some(source) => self.add_replacement(source, ranges),
                None => self.commands.entry(node_id).or_default().create = ranges,
            }
        }
        Ok(())
    }

    fn add_replacement(&mut self, replica: &Survivor, successors: Vec<wire::RangeDescriptor>) {
        let (range_id, replica_id) = (replica.range.range_id.get(), replica.replica_id.get());
        let round = self.commands.entry(replica.node_id).or_default();
        round.replace.push(wire::ReplaceReplica { range_id, replica_id, successors });
    }
}

fn lost_and_other_nodes(state: &State) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
    let mut lost = state.unfinished_recovery().unwrap_or_default().lost;
    let mut others = BTreeSet::new();
    for node in state.nodes() {
        if node.state == NodeState::Removed {
            lost.insert(node.node_id);
        } else if !lost.contains(&node.node_id) {
            others.insert(node.node_id);
        }
    }
    (lost, others)
}

/// The replicas of all surveys, if no node has contact with a lost one.
fn survivors(surveys: &Surveys, lost: &BTreeSet<NodeId>) -> Result<Vec<Survivor>, Blocker> {
    let mut survivors = Vec::new();
    for (node_id, survey) in surveys {
        if !survey.failure.is_empty() {
            return Err(format!("node {node_id}, which failed: {}", survey.failure));
        }
        if let Some(live) = survey.live_node_ids.iter().find(|id| lost.contains(&NodeId(**id))) {
            return Err(format!("node {live} to stop: it still sends messages to node {node_id}"));
        }
        for replica in &survey.replicas {
            survivors.push(
                survivor(*node_id, replica).map_err(|error| format!("node {node_id}: {error}"))?,
            );
        }
    }
    Ok(survivors)
}

fn survivor(node_id: NodeId, replica: &wire::ReplicaSurvey) -> Result<Survivor, Malformed> {
    Ok(Survivor {
        node_id,
        replica_id: ReplicaId(replica.replica_id),
        range: replica.range.as_ref().ok_or(Malformed("survey without a range"))?.try_into()?,
        last_term: replica.last_term,
        last_index: replica.last_index,
        leads: replica.leads,
        sealed: replica.sealed,
        rejoining: replica.rejoining,
        damaged: replica.damaged,
        is_remainder: replica.is_remainder,
        all_applied: replica.all_applied,
        complete_version: Timestamp(replica.complete_version),
    })
}

fn to_record(UnavailableSpan { span, source }: &UnavailableSpan<'_>) -> RecoveredSpan {
    RecoveredSpan {
        start: StoredKey(span.start.clone()),
        end: StoredKey(span.end.clone()),
        source: source.map(|it| (it.range.range_id, it.node_id)),
        complete_version: source.map_or(Timestamp::ZERO, |it| it.complete_version),
    }
}
