//! The splits that administrators ask for. The two calls differ in what outlives them.
//!
//! * `SplitRange` splits one range at a key, by size or by load. It answers once it has stored a job, which survives a
//!   change of placement's leader, and whose progress `GetRange` reports.
//! * `SplitAtKeys` stores no job. It sends commands to the leaders of the ranges that contain its keys. Its caller
//!   repeats it until no key is missing, also at the next leader of placement. Temporary bounds stay only while it goes
//!   on repeating it.
//!
//! Both look their keys up again whenever the range map changes. Every command names an epoch, so of two that race for
//! a range one has no effect.

use super::{
    CheckedJob, NO_RANGE, check_key, check_no_other_job, check_settled, checked, range_and_nodes,
};
use crate::api::{Services, unexpected};
use crate::leader::LeaderState;
use crate::leader::view::View;
use crate::metrics;
use crate::state::{Command, Goal, IDS_PER_CALL_MAX, Response, SplitMethod, State, StoredKey};
use rangedb_planner::RangeView;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::split_range::{At, Part};
use rangedb_proto::v1::{
    RangePlan, SplitAtKeysRequest, SplitAtKeysResponse, SplitBy, SplitRangeRequest,
    split_range_request,
};
use rangedb_types::limits::SPLIT_KEYS_MAX;
use rangedb_types::{Epoch, MonotonicTime, NodeId, RangeDescriptor, RangeId, ReplicaRole};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

/// How long a call waits for its splits. The next call sends the commands again that have shown no effect.
const CALL_WAIT_MAX: Duration = Duration::from_secs(2);
/// How long a split at one key waits for other splits. A gateway ends a call without a deadline after five seconds.
const OTHER_SPLITS_WAIT_MAX: Duration = Duration::from_secs(4);
/// The longest time between two rounds. A new leader of a range does not change the range map.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of ranges that one call splits at the same time.
const SPLITS_MAX: usize = 16;

/// A range that can be split now.
struct Split {
    range_id: RangeId,
    epoch: Epoch,
    leader: NodeId,
    /// One for the range, and one for each of its replicas.
    ids_per_part: usize,
    keys: Vec<Vec<u8>>,
}

/// What remains to be done for the keys of a call.
#[derive(Default)]
struct Round {
    missing_keys: usize,
    splits: Vec<Split>,
    waiting_for: Option<String>,
}

impl Services {
    pub(in crate::api) async fn add_split_job(
        &self,
        leader: &LeaderState,
        request: &SplitRangeRequest,
    ) -> Result<tonic::Response<RangePlan>, Status> {
        let add = || self.add_range_job(leader, request, split_job, request.dry_run);
        after_other_splits(leader, request, add).await
    }

    pub(in crate::api) async fn split_at(
        &self,
        leader: &LeaderState,
        request: SplitAtKeysRequest,
    ) -> Result<SplitAtKeysResponse, Status> {
        let keys = sorted_keys(request.keys.into_iter().map(Vec::from).collect())?;
        if request.temporary && !request.dry_run {
            leader.temporary_bounds.lock().renew(&keys, leader.now());
        }
        let deadline = Instant::now() + CALL_WAIT_MAX;
        let mut revisions = leader.consensus.revisions();
        let next_round = || leader.with_state(|state, view, now| plan(state, view, now, &keys));
        let mut round = next_round();
        let existing_keys = keys.len() - round.missing_keys;
        let mut sent = BTreeMap::new();
        while round.missing_keys > 0 && !request.dry_run && Instant::now() < deadline {
            round.splits.retain(|split| {
                let addressee = (split.epoch, split.leader);
                sent.insert(split.range_id, addressee) != Some(addressee)
            });
            self.send_splits(leader, &round.splits, request.temporary).await?;
            if !await_next_round(&mut revisions, deadline).await {
                break;
            }
            round = next_round();
        }
        let count = |keys: usize| u32::try_from(keys).expect("a call has few keys");
        Ok(SplitAtKeysResponse {
            existing_keys: count(existing_keys),
            missing_keys: count(round.missing_keys),
            waiting_for: round.waiting_for.unwrap_or_default(),
        })
    }

    /// Allocates the ids of all splits in one step, and sends their commands.
    async fn send_splits(
        &self,
        leader: &LeaderState,
        splits: &[Split],
        is_temporary: bool,
    ) -> Result<(), Status> {
        let count: usize = splits.iter().map(|split| split.keys.len() * split.ids_per_part).sum();
        if count == 0 {
            return Ok(());
        }
        let count = u32::try_from(count).expect("a round is planned within the limit of ids");
        let mut ids = match self.propose(Command::AllocateIds { count }).await? {
            Response::Ids { first } => first..first + u64::from(count),
            other => return Err(unexpected(&other)),
        };
        if !is_temporary {
            // So that the planner does not merge the new ranges again at once.
            leader.range_jobs.lock().keep_new_ranges(ids.clone(), leader.now());
        }
        for split in splits {
            let (range_id, node_id, keys) = (split.range_id, split.leader, split.keys.len());
            if leader.send_command(node_id, split.command(&mut ids)) {
                metrics::COMMANDS.with_label_values(&["split"]).inc();
                tracing::info!(%range_id, %node_id, kind = "split", keys, "sent a command");
            }
        }
        Ok(())
    }
}

/// Waits until the metadata changes or a round is due. Returns false if this member has stopped.
async fn await_next_round(revisions: &mut watch::Receiver<u64>, deadline: Instant) -> bool {
    let wake_at = deadline.min(Instant::now() + ROUND_INTERVAL);
    !matches!(timeout_at(wake_at, revisions.changed()).await, Ok(Err(_)))
}

/// Adds the job of a split. If the request names only its key, `add_job` is repeated while other splits change the
/// range that contains the key, or while that changes its leader.
async fn after_other_splits<T, F: Future<Output = Result<T, Status>>>(
    leader: &LeaderState,
    request: &SplitRangeRequest,
    add_job: impl Fn() -> F,
) -> Result<T, Status> {
    let names_range = request.range_id != 0 || !request.key.is_empty();
    let key = match &request.at {
        Some(split_range_request::At::AtKey(key)) if !names_range => key,
        _ => return add_job().await,
    };
    check_key(key)?;
    let deadline = Instant::now() + OTHER_SPLITS_WAIT_MAX;
    let mut revisions = leader.consensus.revisions();
    let version = |state: &State| state.range_at(key).map(|range| range.epoch.version);
    let range_leader =
        || leader.with_state(|state, view, now| view.leader_of(state.range_at(key)?.range_id, now));
    loop {
        let (version_before, leader_before) = (leader.consensus.read(version), range_leader());
        let refusal = match add_job().await {
            // No job was stored after these.
            Err(status)
                if matches!(
                    status.code(),
                    Code::FailedPrecondition | Code::NotFound | Code::InvalidArgument
                ) =>
            {
                status
            }
            result => return result,
        };
        let is_electing = leader_before.is_none() || range_leader() != leader_before;
        let has_raced = is_electing
            || leader.with_state(|state, view, _| {
                version(state) != version_before || is_being_split(state, view, key)
            });
        // Without a range, the request has waited for one already.
        let has_waited = refusal.code() == Code::NotFound
            && version_before.is_none()
            && leader.consensus.read(version).is_none();
        if !has_raced || has_waited || leader.ended.is_cancelled() || Instant::now() >= deadline {
            return Err(refusal);
        }
        if !await_next_round(&mut revisions, deadline).await {
            return Err(refusal);
        }
    }
}

/// True if the range that contains the key has a job to split it, or new bounds that are not all stored yet.
fn is_being_split(state: &State, view: &View, key: &[u8]) -> bool {
    let Some(range) = state.range_at(key) else { return true };
    let reported = view.range(range.range_id).map(|it| it.descriptor.epoch.version);
    reported > Some(range.epoch.version)
        || state.range_job(range.range_id).is_some_and(|job| matches!(job.goal, Goal::Split { .. }))
}

/// Checks a `SplitRange`, and describes its job.
fn split_job(leader: &LeaderState, request: &SplitRangeRequest) -> Result<CheckedJob, Status> {
    use split_range_request::At;
    let at = match &request.at {
        Some(At::AtKey(key)) => {
            check_key(key)?;
            SplitMethod::Key(StoredKey(key.to_vec()))
        }
        Some(At::By(by)) => match SplitBy::try_from(*by) {
            Ok(SplitBy::Size) => SplitMethod::Size,
            Ok(SplitBy::Load) => SplitMethod::Load,
            Err(_) => return Err(Status::invalid_argument("`by` is neither size nor load")),
        },
        None => SplitMethod::Size,
    };
    leader.with_state(|state, view, now| {
        let range_id = range_of_split(state, request, &at)?;
        let (range, _) = &range_and_nodes(state, view, now, range_id)?;
        let how = check_split(range, &at)?;
        let goal = Goal::Split { at, version: range.descriptor.epoch.version };
        check_no_other_job(state, range_id, &goal)?;
        check_settled(range)?;
        let steps = vec![
            format!(
                "split the range {how}; the left part keeps the id, the right one gets a new one"
            ),
            "keep all replicas on their nodes".to_owned(),
        ];
        Ok(checked(range, Some(goal), steps))
    })
}

fn range_of_split(
    state: &State,
    request: &SplitRangeRequest,
    at: &SplitMethod,
) -> Result<RangeId, Status> {
    if request.range_id != 0 {
        return Ok(RangeId(request.range_id));
    }
    let key = match at {
        SplitMethod::Key(key) if request.key.is_empty() => &key.0[..],
        _ => &request.key[..],
    };
    if key.is_empty() {
        return Err(Status::invalid_argument("name the range by its id or by one of its keys"));
    }
    check_key(key)?;
    state.range_at(key).map(|range| range.range_id).ok_or_else(|| Status::not_found(NO_RANGE))
}

fn check_split(range: &RangeView, at: &SplitMethod) -> Result<String, Status> {
    let range_id = range.descriptor.range_id;
    let span = &range.descriptor.span;
    match at {
        SplitMethod::Key(key) if key.0 == span.start || key.0 == span.end => {
            Err(Status::invalid_argument(format!(
                "the key is a bound of range {range_id} already; name a key between its bounds"
            )))
        }
        SplitMethod::Key(key) if !span.contains(&key.0) => Err(Status::invalid_argument(format!(
            "the key is not in range {range_id}; name one between its bounds {} and {}",
            quote_key(&span.start),
            quote_key(&span.end)
        ))),
        SplitMethod::Key(key) => Ok(format!("at {}", quote_key(&key.0))),
        SplitMethod::Size if range.size_bytes == Some(0) => {
            Err(Status::failed_precondition(format!(
                "range {range_id} is empty, so it has no halves of equal size; name a key instead"
            )))
        }
        SplitMethod::Size => Ok("into halves of equal size".to_owned()),
        SplitMethod::Load if !range.load_splittable => Err(Status::failed_precondition(format!(
            "no key is known that halves the load of range {range_id}; split it by size, or at a key"
        ))),
        SplitMethod::Load => Ok("into halves of equal load".to_owned()),
    }
}

/// A key or bound in readable form.
fn quote_key(key: &[u8]) -> String {
    if key.is_empty() { "(none)".to_owned() } else { format!("`{}`", key.escape_ascii()) }
}

/// Checks the keys of a request. Returns them in order, each once.
fn sorted_keys(mut keys: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, Status> {
    if keys.is_empty() || keys.len() > SPLIT_KEYS_MAX {
        return Err(Status::invalid_argument(format!(
            "a call has from 1 to {SPLIT_KEYS_MAX} keys; this one has {}",
            keys.len()
        )));
    }
    keys.iter().try_for_each(|key| check_key(key))?;
    keys.sort_unstable();
    keys.dedup();
    Ok(keys)
}

/// Finds the ranges of the keys, which are in order.
fn plan(state: &State, view: &View, now: MonotonicTime, keys: &[Vec<u8>]) -> Round {
    let mut round = Round::default();
    let mut ids_left = IDS_PER_CALL_MAX as usize;
    let mut rest = keys;
    while let Some((first, others)) = rest.split_first() {
        let Some(range) = state.range_at(first) else {
            round.missing_keys += 1;
            round.waiting_for.get_or_insert_with(|| "a range has not been reported yet".to_owned());
            rest = others;
            continue;
        };
        if *first == range.span.start {
            rest = others;
            continue;
        }
        let inside;
        (inside, rest) = rest.split_at(rest.partition_point(|key| range.span.contains(key)));
        round.missing_keys += inside.len();
        let range_id = range.range_id;
        let leader = match leader_for_split(state, view, now, range) {
            Ok(leader) => leader,
            Err(why) => {
                round.waiting_for = Some(format!("range {range_id} cannot be split now: {why}"));
                continue;
            }
        };
        round.waiting_for.get_or_insert_with(|| format!("range {range_id} is being split"));
        let ids_per_part = 1 + range.replicas.len();
        let keys = &inside[..inside.len().min(ids_left / ids_per_part)];
        if !keys.is_empty() && round.splits.len() < SPLITS_MAX {
            ids_left -= keys.len() * ids_per_part;
            let (epoch, keys) = (range.epoch, keys.to_vec());
            round.splits.push(Split { range_id, epoch, leader, ids_per_part, keys });
        }
    }
    round
}

/// The node that leads a stored range, or why the range must not be split now.
fn leader_for_split(
    state: &State,
    view: &View,
    now: MonotonicTime,
    range: &RangeDescriptor,
) -> Result<NodeId, &'static str> {
    let range_id = range.range_id;
    if state.is_recovering() {
        return Err("nothing is scheduled during a recovery");
    }
    let (Some(reported), Some(leader)) = (view.range(range_id), view.leader_of(range_id, now))
    else {
        return Err("its leader is unknown");
    };
    let mut learners = range.with_role(ReplicaRole::Learner);
    if reported.descriptor.epoch != range.epoch {
        Err("it has just changed")
    } else if state.range_job(range_id).is_some() {
        Err("it has an unfinished job")
    } else if reported.merging.is_some() {
        Err("it is frozen for a merge")
    } else if range.is_joint() {
        Err("its replicas are being changed")
    } else if learners.any(|learner| !reported.caught_up.contains(&learner.replica_id)) {
        Err("a learner must catch up first")
    } else {
        Ok(leader)
    }
}

impl Split {
    fn command(&self, ids: &mut impl Iterator<Item = u64>) -> wire::NodeCommand {
        let mut parts = self.keys.iter().map(|key| Part {
            key: key.clone().into(),
            new_range_id: ids.next().expect("the ids of all parts were allocated"),
            new_replica_ids: ids.by_ref().take(self.ids_per_part - 1).collect(),
        });
        let first = parts.next().expect("a split has a key");
        let split = wire::SplitRange {
            range_id: self.range_id.get(),
            epoch: Some(self.epoch.into()),
            new_range_id: first.new_range_id,
            new_replica_ids: first.new_replica_ids,
            at: Some(At::Key(first.key)),
            more_parts: parts.collect(),
        };
        wire::NodeCommand { command: Some(wire::node_command::Command::SplitRange(split)) }
    }
}
