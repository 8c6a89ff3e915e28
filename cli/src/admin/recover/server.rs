//! `admin recover server`. Continues a cluster with one stopped server, without a gateway. Invariant: the cluster's
//! data is not changed before the question is answered.

use super::placement::warn_of_clock;
use super::{source, survivors};
use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::{clock, confirm, output};
use rangedb_cli_formats::MapToVec as _;
use rangedb_cli_server::server::StoppedServer;
use rangedb_placement::process::lost_servers::LostServers;
use rangedb_placement::process::recovery::{SurvivingState, accepts_connections};
use rangedb_service::encryption::EncryptionArgs;
use rangedb_service::grpc::ProcessKind;
use rangedb_service::security;
use rangedb_types::PlacementId;
use rangedb_types::text::printable_lines;
use serde::Serialize;
use std::path::PathBuf;

/// How many member ids are left out, because the lost members may have handed them out.
const MEMBER_IDS_SKIPPED: u64 = 100;
/// The number of spans without a survivor that the text names.
const SPANS_SHOWN_MAX: usize = 20;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// The data folder of one stopped server that survives
    #[arg(long, value_name = "FOLDER")]
    data_dir: PathBuf,
    /// The peer addresses of all servers that are lost for good
    #[arg(long, value_name = "ADDRESS,…", value_delimiter = ',', required = true)]
    lost: Vec<String>,
    /// Keep the writes after the last consistent version, although transactions may be applied in part
    #[arg(long)]
    no_rewind: bool,
    /// If no placement member survives: the file of `admin backup metadata`
    #[arg(long, value_name = "FILE")]
    placement_from: Option<PathBuf>,
    #[command(flatten)]
    encryption: EncryptionArgs,
    /// Do not ask for confirmation; without it and without a terminal, the command only shows what may be lost
    #[arg(long, short)]
    yes: bool,
}

#[derive(Debug, Serialize)]
struct LossJson {
    cluster_id: String,
    /// When placement's state was last changed.
    time: String,
    /// Of the recovered server.
    address: String,
    lost: Vec<String>,
    /// The other servers, which the recovery waits for.
    survivors: Vec<String>,
    ranges: usize,
    ranges_without_majority: usize,
    spans_without_survivor: Vec<SpanJson>,
    rewinds: bool,
    /// False if these servers were given up before.
    changed: bool,
}

/// Escaped as in tables.
#[derive(Debug, Serialize)]
struct SpanJson {
    start: String,
    end: String,
}

pub async fn run(arguments: &Arguments, options: &Options) -> Result<(), Failure> {
    let Arguments { data_dir, lost, no_rewind, yes, .. } = arguments;
    let server = StoppedServer::open(data_dir)?;
    check_silent(lost)?;
    let file = arguments.placement_from.as_deref();
    let (source, address) = source::read(&server, lost, file, &arguments.encryption)?;
    let known = source::known_addresses(&source, &server, lost);
    let loss = LostServers::assess(&source.state, &address, &known, !no_rewind)
        .map_err(Failure::not_met)?;
    // The folder may be that of a client. Survivors with TLS then do not answer, and the refusal names the flag.
    let security =
        security::open(options.certs_dir(), false, ProcessKind::Gateway, &[]).unwrap_or_default();
    let mut callers = survivors::callers_of(&address, &source, &security).await;
    callers.extend(server.other_members().filter(|it| !lost.contains(it)).cloned());
    survivors::check(&source, &loss, &callers, &security).await?;
    let json = LossJson::new(&source, &loss, address, lost);
    if !loss.is_new {
        if !loss.surviving_members.is_empty() {
            return Err(Failure::not_met(
                "the cluster has been recovered without these servers already; start this server with its usual command line",
            ));
        }
        let text = "nothing was changed: these servers were given up before; start this server with its usual command line";
        return output::print(options.output, &json, |_| text.to_owned());
    }
    let mut lines = json.consequences();
    if source.newest_generation > source.state.generation().number {
        lines.push("THIS STATE IS OLDER THAN THE LAST RECOVERY, whose rewind may be unfinished, so transactions may stay applied in part: afterwards, run `admin rewind --all --to MOMENT` with a moment before the first loss".to_owned());
    }
    let is_clock_doubtful = warn_of_clock(&source);
    // Unlike other commands, also in a script: this one is often run through `sudo` or `ssh`, which look like one.
    if !yes {
        eprintln!("{}", printable_lines(&std::mem::take(&mut lines).join("\n")));
        if !confirm::has_terminal() {
            return Err(Failure::not_met(
                "nothing was changed; add --yes to give these servers up",
            ));
        }
        if is_clock_doubtful {
            confirm::ask_on_terminal(options, "Is this machine's clock right?").await?;
        }
        confirm::ask_on_terminal(
            options,
            "Give these servers up for good, with all writes that only they have?",
        )
        .await?;
        check_silent(lost)?;
        survivors::check(&source, &loss, &callers, &security).await?;
    }
    // Two survivors that are recovered at once get different ids, so the one of the older generation can give way.
    let rank = loss.surviving_members.iter().filter(|other| **other < json.address).count();
    let id =
        source.unused_id().get().max(server.member_id_max() + 1) + MEMBER_IDS_SKIPPED + rank as u64;
    let folder = server.new_member_folder()?;
    let created =
        source.create_member(&folder, PlacementId(id), &json.address, Some(&loss.recovery));
    server.replace_member(id, &json.address, created.map_err(Failure::not_met)?)?;
    lines.extend(json.next_steps(&source));
    output::print(options.output, &json, |_| lines.join("\n"))
}

fn check_silent(lost: &[String]) -> Result<(), Failure> {
    match lost.iter().find(|address| accepts_connections(address)) {
        None => Ok(()),
        Some(address) => Err(Failure::not_met(format!(
            "{address} answers, so it is not lost; if it has its data, leave it out of --lost, and otherwise stop it until this server is recovered"
        ))),
    }
}

impl LossJson {
    fn new(source: &SurvivingState, loss: &LostServers, address: String, lost: &[String]) -> Self {
        let spans = loss.spans_without_survivor.iter().map_to_vec(|span| SpanJson {
            start: output::escape(&span.start),
            end: output::escape(&span.end),
        });
        Self {
            cluster_id: source.cluster_id.to_string(),
            time: clock::date(source.state.timestamps_until().physical_ms() / 1_000),
            address,
            lost: lost.to_vec(),
            survivors: loss.survivors.iter().cloned().collect(),
            ranges: source.state.range_count(),
            ranges_without_majority: loss.ranges_without_majority,
            spans_without_survivor: spans,
            rewinds: loss.recovery.rewinds,
            changed: loss.is_new,
        }
    }

    fn consequences(&self) -> Vec<String> {
        let Self { cluster_id, time, address, ranges, ranges_without_majority, .. } = self;
        let writes = if self.rewinds {
            "all keys return to the last consistent version, which is a few seconds before the loss, or earlier if a survivor was behind: later writes are lost"
        } else {
            "writes that only the lost servers have are lost, and the last transactions may be applied in part"
        };
        let mut lines = vec![
            format!("cluster {cluster_id} as of {time} goes on with {address}"),
            format!("lost: {}", self.lost.join(", ")),
            format!("{ranges_without_majority} of {ranges} ranges have lost their majority"),
            writes.to_owned(),
            format!(
                "changes of settings, key spaces, users and API keys after {time} are lost: repeat them, above all revocations"
            ),
        ];
        let spans = &self.spans_without_survivor;
        if !spans.is_empty() {
            let rows = spans
                .iter()
                .take(SPANS_SHOWN_MAX)
                .map_to_vec(|span| vec![span.start.clone(), span.end.clone()]);
            lines.push(format!("ONLY LOST SERVERS HAVE THE KEYS of {} ranges:", spans.len()));
            lines.push(output::table(&["START", "END"], rows));
        }
        lines
    }

    fn next_steps(&self, source: &SurvivingState) -> Vec<String> {
        let mut lines =
            vec!["next: start this server with its usual command line; it is ready when the recovery has ended".to_owned()];
        if !self.survivors.is_empty() {
            let flag = match source.last_entry {
                Some(_) => String::new(),
                None => format!("; restart them with --join {}", self.address),
            };
            lines.push(format!("it waits for {}{flag}", self.survivors.join(", ")));
        }
        if !self.spans_without_survivor.is_empty() {
            lines.push("it also waits for your decision about the keys without a survivor: see `admin recover status`".to_owned());
        }
        lines.push(format!(
            "then add servers with empty folders and --join {}, and keep the folders of the lost ones",
            self.address
        ));
        lines
    }
}
