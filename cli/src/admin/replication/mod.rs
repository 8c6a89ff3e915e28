//! `admin replication` (docs/operate/replication.md). A link continues when the CLI stops waiting for it.

mod arguments;
mod credentials;
mod report;
mod switch;
mod verify;

pub use arguments::Command;

use crate::support::confirm::{Confirmation, FIGURES_TIMEOUT};
use crate::support::connect::{read, written};
use crate::support::exit::{Exit, Failure};
use crate::support::options::Options;
use crate::support::output::milliseconds;
use crate::support::progress::{Progress, during};
use crate::support::{confirm, connect, output};
use arguments::CreateArguments;
use rangedb_proto::v1::replication_client::ReplicationClient;
use rangedb_proto::v1::replication_link::State;
use rangedb_proto::v1::{
    AllowReplicationRequest, CreateLinkRequest, GetReplicationStatusRequest, PauseLinkRequest,
    PromoteLinkRequest, RemoveReplicationRequest, ReplicationLink, ReplicationStatus,
    ResumeLinkRequest, ResyncLinkRequest,
};
use rangedb_types::text::excerpt;
use report::{ExportJson, LinkJson, RemovedJson, StatusJson};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The default time limit of a call that changes something. It may wait for all nodes, and for the other cluster.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_PAUSE: Duration = Duration::from_millis(100);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// A wait reports its progress this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A wait ends if no gateway has answered, or the link has failed, for this time.
const STALL_MAX: Duration = Duration::from_secs(60);

type Rpc = ReplicationClient<connect::TimedChannel>;

/// An open connection and the options for its calls.
struct Replication<'a> {
    rpc: Rpc,
    options: &'a Options,
}

fn find_link(status: &ReplicationStatus, name: &str) -> Result<ReplicationLink, Failure> {
    status.links.iter().find(|link| link.name == name).cloned().ok_or_else(|| {
        Failure::not_met(format!(
            "this cluster has no link `{}`; give this command in the standby, where `admin replication status` lists it",
            excerpt(name.as_bytes())
        ))
    })
}

pub async fn run(command: Command, options: &Options) -> Result<(), Failure> {
    let database = connect::lazy(options)?.with_timeout(options.timeout.unwrap_or(CHANGE_TIMEOUT));
    let mut this = Replication { rpc: Rpc::new(connect::channel(&database)), options };
    let link = match command {
        Command::Status => return this.print_status().await,
        Command::Verify { name, limit } => {
            return verify::run(name, limit.into(), this.rpc, options).await;
        }
        Command::Switch(arguments) => {
            return Box::pin(switch::run(&arguments, this.rpc, options)).await;
        }
        Command::Allow { name, prefix, all: all_keys, hold } => {
            let hold_ms = hold.map_or(0, milliseconds);
            let prefix = confirm::chosen_prefix(prefix)?.into();
            let request = AllowReplicationRequest { name, prefix, hold_ms, all_keys };
            let export = written(this.rpc.allow_replication(request).await)?;
            return output::print(options.output, &ExportJson::new(export), ExportJson::text);
        }
        Command::Remove { name, link, export, confirmation } => {
            let effect = "Replication ends, and beginning again needs a new copy";
            this.confirm(confirmation, "Remove", &name, effect).await?;
            let request = RemoveReplicationRequest { name, link, export };
            let removed = written(this.rpc.remove_replication(request).await)?;
            return output::print(options.output, &RemovedJson::new(removed), RemovedJson::text);
        }
        Command::Create(arguments) => this.create(arguments).await?,
        Command::Pause { name } => written(this.rpc.pause_link(PauseLinkRequest { name }).await)?,
        Command::Resume { name } => {
            written(this.rpc.resume_link(ResumeLinkRequest { name }).await)?
        }
        Command::Resync { name, wait, confirmation } => {
            let effect = "The keys of the source replace those of this cluster, which cannot be read meanwhile; `verify` names those that would change";
            this.confirm(confirmation, "Resynchronise", &name, effect).await?;
            let link = written(this.rpc.resync_link(ResyncLinkRequest { name }).await)?;
            if wait { this.wait_until_open(&link.name).await? } else { link }
        }
        Command::Promote { name, confirmation } => {
            let effect = "Writes that have not arrived are lost, and the source is not stopped; `switch` loses none";
            this.confirm(confirmation, "Promote", &name, effect).await?;
            let request = PromoteLinkRequest { name, ..Default::default() };
            written(during("promoting", this.rpc.promote_link(request)).await)?
        }
    };
    output::print(options.output, &LinkJson::new(link), LinkJson::text)
}

impl Replication<'_> {
    async fn status(&mut self, timeout: Duration) -> Result<ReplicationStatus, Failure> {
        let request = connect::request(GetReplicationStatusRequest {}, timeout);
        read(self.rpc.get_replication_status(request).await)
    }

    async fn print_status(&mut self) -> Result<(), Failure> {
        let status = StatusJson::new(self.status(self.options.timeout()).await?);
        output::print(self.options.output, &status, StatusJson::text)?;
        if status.warnings.is_empty() {
            return Ok(());
        }
        Err(Failure::not_met(status.warnings.join("\n")))
    }

    /// On a terminal, shows the link with this name, and asks.
    async fn confirm(
        &mut self,
        confirmation: Confirmation,
        verb: &str,
        name: &str,
        effect: &str,
    ) -> Result<(), Failure> {
        if !confirmation.is_needed() {
            return Ok(());
        }
        if let Ok(link) = self.status(FIGURES_TIMEOUT).await.and_then(|it| find_link(&it, name)) {
            eprintln!("{}", rangedb_types::text::printable(&LinkJson::new(link).text()));
        }
        let name = excerpt(name.as_bytes());
        confirm::ask(self.options, &format!("{effect}. {verb} `{name}`?")).await
    }

    async fn create(&mut self, arguments: CreateArguments) -> Result<ReplicationLink, Failure> {
        let key_file = arguments.from_api_key_file.as_deref();
        let credentials = (arguments.from_certs_dir.as_deref())
            .map(|folder| credentials::of_link(folder, key_file, "--from-api-key-file"));
        let message = CreateLinkRequest {
            name: arguments.name,
            endpoints: credentials::endpoints(&arguments.from)?,
            credentials: credentials.transpose()?,
            overwrite: arguments.overwrite,
            two_way: arguments.two_way,
            ..CreateLinkRequest::default()
        };
        if message.overwrite && arguments.confirmation.is_needed() {
            // Only the source knows the prefix.
            let trial = CreateLinkRequest { dry_run: true, ..message.clone() };
            let place = confirm::under(&read(self.rpc.create_link(trial).await)?.prefix);
            let question = format!("Replace all keys {place} by those of the source?");
            confirm::ask(self.options, &question).await?;
        }
        let creating = self.rpc.create_link(message);
        let link = written(during("asking the source", creating).await)?;
        if arguments.wait { self.wait_until_open(&link.name).await } else { Ok(link) }
    }

    /// Waits until a link has ended its copy and has joined, also while gateways fail.
    async fn wait_until_open(&mut self, name: &str) -> Result<ReplicationLink, Failure> {
        let began = Instant::now();
        let (mut advanced, mut reported) = (began, began);
        let mut progress = Progress::spinner("waiting for the link");
        loop {
            let found = self.status(POLL_TIMEOUT).await.and_then(|it| find_link(&it, name));
            let state = match found {
                Ok(link) if link.state() == State::Following => return Ok(link),
                Ok(link) if matches!(link.state(), State::Copying | State::Joining) => {
                    if link.error.is_empty() {
                        advanced = Instant::now();
                    }
                    LinkJson::new(link).text()
                }
                Ok(link) => return Err(Failure::not_met(LinkJson::new(link).text())),
                Err(failure) if matches!(failure.exit, Exit::NotMet | Exit::Refused) => {
                    return Err(failure);
                }
                Err(failure) => failure.message,
            };
            if advanced.elapsed() > STALL_MAX
                || self.options.timeout.is_some_and(|limit| began.elapsed() > limit)
            {
                let message =
                    format!("{state}\nthe link goes on; `admin replication status` shows it");
                return Err(Failure::new(Exit::OutcomeUnknown, message));
            }
            if reported.elapsed() > REPORT_INTERVAL {
                progress.report(state);
                reported = Instant::now();
            }
            sleep(POLL_PAUSE).await;
        }
    }
}
