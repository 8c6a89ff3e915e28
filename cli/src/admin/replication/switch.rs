//! `admin replication switch`: a standby and its source exchange their roles
//! (docs/internals/replication.md).
//!
//! The clusters store all state, and every call may be repeated, so the command can end anywhere and run again.
//! Invariant: the standby opens only after the source has closed, and the source opens again only after the standby has
//! made the promotion of this attempt impossible.

use super::arguments::SwitchArguments;
use super::report::{ExportJson, LinkJson, SwitchJson, state_name};
use super::{CHANGE_TIMEOUT, POLL_PAUSE, Rpc, credentials, find_link};
use crate::support::exit::{Effect, Exit, Failure};
use crate::support::options::Options;
use crate::support::progress::Progress;
use crate::support::{connect, moment, output};
use rangedb_client::Client;
use rangedb_proto::v1::replication_link::State;
use rangedb_proto::v1::{
    AllowReplicationRequest, CreateLinkRequest, FreezeExportRequest, GetReplicationStatusRequest,
    PromoteLinkRequest, RemoveReplicationRequest, ReplicationExport, ReplicationLink,
    ReplicationStatus, ResumeLinkRequest, ThawExportRequest,
};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::{Code, Response, Status};

/// The default time limit of a step.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Calls a method of the cluster `$side`, and repeats it after temporary errors until the step's time is over.
macro_rules! call {
    ($switch:ident, $side:ident, $method:ident, $message:expr) => {{
        let (rpc, message) = ($switch.$side.clone(), $message);
        let attempt = move |timeout| {
            let (mut rpc, request) =
                (rpc.clone(), connect::request(Clone::clone(&message), timeout));
            async move { answer(rpc.$method(request).await) }
        };
        $switch.step.repeat(attempt).await
    }};
}

struct Switch<'a> {
    name: String,
    standby: Rpc,
    source: Rpc,
    /// The same connection as `source`, for timestamps.
    source_database: Client,
    /// That of the source's export, for the export of the reverse link. 0: the default.
    hold_ms: u64,
    step: Step,
    options: &'a Options,
}

/// The step that is running.
struct Step {
    progress: Progress,
    deadline: Instant,
}

pub async fn run(
    arguments: &SwitchArguments,
    mut standby: Rpc,
    options: &Options,
) -> Result<(), Failure> {
    let request = connect::request(GetReplicationStatusRequest {}, options.timeout());
    let status = connect::read(standby.get_replication_status(request).await)?;
    let link = find_link(&status, &arguments.name)?;
    let source_database =
        credentials::connect_to_source(arguments, &link.endpoints, options).await?;
    let deadline = Instant::now() + options.timeout();
    let mut switch = Switch {
        name: link.name.clone(),
        standby,
        source: Rpc::new(connect::channel(&source_database)),
        source_database,
        hold_ms: 0,
        step: Step { progress: Progress::spinner("asking the source"), deadline },
        options,
    };
    if arguments.abort {
        switch.source_status(&link).await?;
        let export = ExportJson::new(switch.abort().await?);
        drop(switch);
        return output::print(options.output, &export, |_| "the source takes writes".to_owned());
    }
    let given = credentials::endpoints(&arguments.reverse_from)?;
    let reverse = CreateLinkRequest {
        name: link.name.clone(),
        endpoints: if given.is_empty() { options.gateways() } else { given },
        credentials: credentials::of_reverse_link(arguments, options)?,
        ..CreateLinkRequest::default()
    };
    let result = switch.complete(link, &status.cluster_id, reverse).await?;
    drop(switch);
    output::print(options.output, &result, SwitchJson::text)
}

impl Switch<'_> {
    fn begin_step(&mut self, what: &str, default_limit: Duration) {
        self.step.progress.report(what.to_owned());
        self.step.deadline = Instant::now() + self.options.timeout.unwrap_or(default_limit);
    }

    /// Does the steps that are missing.
    async fn complete(
        &mut self,
        link: ReplicationLink,
        cluster_id: &str,
        reverse: CreateLinkRequest,
    ) -> Result<SwitchJson, Failure> {
        let source = self.source_status(&link).await?;
        let is_reverse = |it: &&ReplicationLink| {
            it.name == link.name
                && it.source_cluster_id == cluster_id
                && it.state() != State::Promoted
        };
        let export = source.exports.iter().find(|export| export.name == link.name);
        self.hold_ms = export.map_or(0, |export| export.hold_ms);
        let (promoted, read_only) = match (link.state(), source.links.iter().find(is_reverse)) {
            (State::Promoted, Some(reverse_link)) if !reverse_link.two_way => {
                return Ok(SwitchJson::new(link.clone(), reverse_link.clone(), None));
            }
            (State::Promoted | State::Promoting, _) => (self.resume_promotion(export).await?, None),
            (State::Following, None) if !link.two_way => {
                let was_frozen = export.is_some_and(|it| it.frozen);
                self.take_over(&link, cluster_id, &reverse, was_frozen).await?
            }
            (State::Following | State::Joining, _) => {
                return Err(Failure::not_met(
                    "a two-way link needs no switch: both sides take writes",
                ));
            }
            _ => return Err(not_following(link)),
        };
        let reverse_link = self.start_reverse_link(&promoted, reverse).await.map_err(|failure| {
            let state = "this cluster takes writes, but the former source does not follow it yet; run the command again";
            Failure::new(Exit::OutcomeUnknown, format!("{failure}\n{state}"))
        })?;
        Ok(SwitchJson::new(promoted, reverse_link, read_only))
    }

    /// Returns the promoted link, and how long the source was read-only before.
    async fn take_over(
        &mut self,
        link: &ReplicationLink,
        cluster_id: &str,
        reverse: &CreateLinkRequest,
        was_frozen: bool,
    ) -> Result<(ReplicationLink, Option<Duration>), Failure> {
        match self.prepare(link, cluster_id, reverse).await {
            Ok(()) => {}
            Err(failure) if was_frozen => return Err(left_frozen(&failure)),
            Err(failure) => {
                self.remove_unused_export().await;
                return Err(with_outcome(&failure, "nothing was switched"));
            }
        }
        let began = Instant::now();
        match self.hand_over(link.switch_id).await {
            Ok(promoted) => Ok((promoted, (!was_frozen).then(|| began.elapsed()))),
            Err(failure) => Err(self.abort_after(&failure).await),
        }
    }

    /// Also checks that the command has reached the cluster that the link follows, as an administrator.
    async fn source_status(
        &mut self,
        link: &ReplicationLink,
    ) -> Result<ReplicationStatus, Failure> {
        let status = call!(self, source, get_replication_status, GetReplicationStatusRequest {});
        let status = status.map_err(|failure| {
            let flags = "--source, --source-certs-dir and --source-api-key-file say how this command reaches the source";
            with_outcome(&failure, &format!("nothing was changed; {flags}"))
        })?;
        if status.cluster_id != link.source_cluster_id {
            return Err(Failure::usage(format!(
                "cluster {} is not the source of the link, which follows cluster {}; correct --source",
                status.cluster_id, link.source_cluster_id
            )));
        }
        Ok(status)
    }

    async fn link(&mut self) -> Result<ReplicationLink, Failure> {
        let status = call!(self, standby, get_replication_status, GetReplicationStatusRequest {});
        find_link(&status?, &self.name)
    }

    /// From now on this cluster keeps the versions that the reverse link will need.
    async fn allow_reverse_link(&mut self, link: &ReplicationLink) -> Result<(), Failure> {
        let (name, prefix, hold_ms) = (self.name.clone(), link.prefix.clone(), self.hold_ms);
        let request =
            AllowReplicationRequest { all_keys: prefix.is_empty(), name, prefix, hold_ms };
        call!(self, standby, allow_replication, request).map(drop)
    }

    /// Does all that can fail or take long while the source still takes writes.
    async fn prepare(
        &mut self,
        link: &ReplicationLink,
        cluster_id: &str,
        reverse: &CreateLinkRequest,
    ) -> Result<(), Failure> {
        self.begin_step("checking the reverse link", self.options.timeout());
        self.allow_reverse_link(link).await?;
        let trial = CreateLinkRequest { dry_run: true, ..reverse.clone() };
        let why = match call!(self, source, create_link, trial) {
            Ok(found) if found.source_cluster_id == cluster_id => None,
            Ok(_) => Some(Failure::usage("its addresses are those of another cluster")),
            Err(failure) => Some(failure),
        };
        if let Some(why) = why {
            let message =
                format!("the reverse link would not work: {why} (see the --reverse flags)");
            return Err(Failure::new(why.exit, message));
        }

        self.begin_step("waiting for the standby to catch up", STEP_TIMEOUT);
        let database = self.source_database.clone();
        let now = move |timeout| {
            let database = database.with_timeout(timeout);
            async move { moment::now(&database).await }
        };
        // The link must advance: a source that has gone back in time refuses that, but its clock may be behind the position.
        let version = self.step.repeat(now).await?.0.max(self.link().await?.source_version + 1);
        let mut position = 0;
        loop {
            let link = self.link().await?;
            if link.state() != State::Following {
                return Err(not_following(link));
            }
            if link.source_version >= version {
                return Ok(());
            }
            // The backlog may have any size, and the source is still open.
            if self.options.timeout.is_none() && link.source_version > position {
                (position, self.step.deadline) =
                    (link.source_version, Instant::now() + STEP_TIMEOUT);
            }
            if Instant::now() >= self.step.deadline {
                return Err(behind(link));
            }
            sleep(POLL_PAUSE).await;
        }
    }

    /// Makes the source read-only, and promotes the standby when it has all writes.
    async fn hand_over(&mut self, switch_id: u64) -> Result<ReplicationLink, Failure> {
        self.begin_step("making the source read-only", CHANGE_TIMEOUT);
        let freeze = FreezeExportRequest { name: self.name.clone(), switch_id };
        let min_version = call!(self, source, freeze_export, freeze)?.frozen_version;
        if min_version == 0 {
            return Err(Failure::other("the source has not named its last version"));
        }
        self.begin_step("promoting the standby", CHANGE_TIMEOUT);
        let promotion = PromoteLinkRequest { name: self.name.clone(), min_version, switch_id };
        loop {
            let failure = match call!(self, standby, promote_link, promotion.clone()) {
                Ok(link) => return Ok(link),
                Err(failure) => failure,
            };
            // The call waits only a few seconds for the last writes.
            let Ok(link) = self.link().await else { return Err(failure) };
            if link.state() != State::Following || link.switch_id != switch_id {
                return Err(failure);
            }
            if Instant::now() >= self.step.deadline {
                return Err(if link.source_version < min_version { behind(link) } else { failure });
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Completes a promotion that has begun, and checks that no write of the source is missing here.
    async fn resume_promotion(
        &mut self,
        export: Option<&ReplicationExport>,
    ) -> Result<ReplicationLink, Failure> {
        self.begin_step("promoting the standby", CHANGE_TIMEOUT);
        let promotion = PromoteLinkRequest { name: self.name.clone(), ..Default::default() };
        let link = call!(self, standby, promote_link, promotion)?;
        if export.is_some_and(|it| (1..=link.source_version).contains(&it.frozen_version)) {
            return Ok(link);
        }
        let name = &self.name;
        Err(Failure::not_met(format!(
            "`{name}` was promoted, and its former source may have writes that this cluster lacks; \
             `admin replication verify {name}` names the keys that differ. To discard those writes and make that cluster \
             a standby, run `admin replication allow` here, and `admin replication create {name} --overwrite` there"
        )))
    }

    async fn start_reverse_link(
        &mut self,
        promoted: &ReplicationLink,
        reverse: CreateLinkRequest,
    ) -> Result<ReplicationLink, Failure> {
        self.begin_step("starting the reverse link", STEP_TIMEOUT);
        // An abort that came too late may have removed the export.
        self.allow_reverse_link(promoted).await?;
        let start_version = promoted.promoted_local_version;
        call!(self, source, create_link, CreateLinkRequest { start_version, ..reverse })
    }

    async fn abort(&mut self) -> Result<ReplicationExport, Failure> {
        self.begin_step("aborting the switch", CHANGE_TIMEOUT);
        // This is refused once the promotion has begun. Otherwise no promotion with an earlier id can follow.
        let link = call!(self, standby, resume_link, ResumeLinkRequest { name: self.name.clone() });
        let switch_id = match link {
            Ok(link) => link.switch_id,
            Err(failure) if failure.exit == Exit::NotMet => {
                let message = "the standby is promoted, so the switch cannot be aborted; run it again to complete it";
                return Err(Failure::not_met(message));
            }
            Err(failure) => return Err(failure),
        };
        let thaw = ThawExportRequest { name: self.name.clone(), switch_id };
        let export = call!(self, source, thaw_export, thaw)?;
        self.remove_unused_export().await;
        Ok(export)
    }

    /// Returns the error of a switch that has failed while the source may be read-only.
    async fn abort_after(&mut self, failure: &Failure) -> Failure {
        match self.abort().await {
            Ok(_) => {
                let outcome = "the switch was aborted; the source takes writes again, unless another switch has stopped them";
                with_outcome(failure, outcome)
            }
            Err(second) if second.exit == Exit::NotMet => {
                Failure::new(Exit::OutcomeUnknown, format!("{failure}\n{second}"))
            }
            Err(_) => left_frozen(failure),
        }
    }

    /// Ends the hold for a reverse link that has not come about. If that fails, `status` warns of the export.
    async fn remove_unused_export(&mut self) {
        self.step.deadline = Instant::now() + self.options.timeout();
        let status = call!(self, standby, get_replication_status, GetReplicationStatusRequest {});
        let Ok(status) = status else { return };
        let is_unused =
            |it: &ReplicationExport| it.name == self.name && it.target_cluster_id.is_empty();
        let is_standby =
            find_link(&status, &self.name).is_ok_and(|it| it.state() == State::Following);
        if is_standby && status.exports.iter().any(is_unused) {
            let name = self.name.clone();
            let removal = RemoveReplicationRequest { name, link: false, export: true };
            let _removed = call!(self, standby, remove_replication, removal);
        }
    }
}

impl Step {
    /// `attempt` gets its time limit.
    async fn repeat<T, F>(&mut self, attempt: impl Fn(Duration) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        loop {
            // Also the last attempt has the time to get an answer.
            let left = self.deadline.saturating_duration_since(Instant::now());
            let failure = match attempt(left.clamp(super::POLL_TIMEOUT, CHANGE_TIMEOUT / 2)).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            let is_temporary = matches!(failure.exit, Exit::Unavailable | Exit::OutcomeUnknown);
            if !is_temporary || Instant::now() >= self.deadline {
                return Err(failure);
            }
            self.progress.report(format!("trying again after: {failure}"));
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// A connection that breaks is a temporary error, whatever its code. The usual hints name flags for the standby only.
fn answer<T>(response: Result<Response<T>, Status>) -> Result<T, Failure> {
    response.map(Response::into_inner).map_err(|status| {
        if std::error::Error::source(&status).is_some() {
            return Failure::new(Exit::OutcomeUnknown, connect::cause(&status));
        }
        match status.code() {
            Code::Unauthenticated => Failure::new(Exit::Refused, status.message()),
            _ => Failure::of_status(&status, Effect::Write),
        }
    })
}

fn not_following(link: ReplicationLink) -> Failure {
    Failure::not_met(format!(
        "a switch needs a link that follows its source, but its state is {}; see `admin replication status`\n{}",
        state_name(&link),
        LinkJson::new(link).text()
    ))
}

fn behind(link: ReplicationLink) -> Failure {
    let message = format!("the standby has not caught up; {}", LinkJson::new(link).text());
    Failure::new(Exit::Unavailable, message)
}

/// An error after which the roles are certainly as before.
fn with_outcome(failure: &Failure, outcome: &str) -> Failure {
    let exit = if failure.exit == Exit::OutcomeUnknown { Exit::Unavailable } else { failure.exit };
    Failure::new(exit, format!("{failure}\n{outcome}"))
}

fn left_frozen(failure: &Failure) -> Failure {
    let state =
        "the source may be read-only; run the command again, or give the switch up with --abort";
    Failure::new(Exit::OutcomeUnknown, format!("{failure}\n{state}"))
}
