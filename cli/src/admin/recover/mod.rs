//! `admin recover`. Recovers a cluster that has lost a majority. Invariant: reaching the deadline ends the wait, but
//! not the recovery.

mod outdated;
mod placement;
mod server;
mod source;
mod survivors;

use super::shared::wait::{PAUSE, Wait};
use super::{Admin, read, written};
use crate::support::confirm::Confirmation;
use crate::support::connect::prefer_connected_gateway;
use crate::support::exit::{Exit, Failure};
use crate::support::moment::{time_of, version_text};
use crate::support::options::Options;
use crate::support::output::OutputFormat;
use crate::support::{confirm, output};
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::Version;
use rangedb_proto::v1::recover_request::Action;
use rangedb_proto::v1::recovery_status::Phase;
use rangedb_proto::v1::{GetRecoveryRequest, RecoverRequest, RecoveredRange, RecoveryStatus};
use rangedb_service::encryption::EncryptionArgs;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::sleep;

/// Default maximum wait for progress.
const LIMIT: Duration = Duration::from_secs(300);

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Go on with one stopped `server` after most servers are lost for good. Acknowledged writes may be lost
    Server(server::Arguments),
    /// Show what survives. With --lost: also exclude these nodes, and pause scheduling and garbage collection
    #[command(group(clap::ArgGroup::new("source").required(true).args(["lost", "placement_from"])))]
    Plan {
        /// The storage nodes that are lost for good
        #[arg(long, value_name = "ID,…", value_delimiter = ',')]
        lost: Vec<u64>,
        /// Recover placement from the data folder of a stopped member, or from the file of `admin backup metadata`
        #[arg(long, value_name = "PATH")]
        placement_from: Option<PathBuf>,
        #[command(flatten)]
        encryption: EncryptionArgs,
    },
    /// Go on with what survives. Acknowledged writes may be lost; this cannot be undone
    Apply {
        /// Give up keys of which no replica survives: create empty ranges for them
        #[arg(long, conflicts_with = "placement_from")]
        create_empty: bool,
        /// Recover placement, as in `plan`: create the data folder of a new member
        #[arg(long, value_name = "PATH", requires_all = ["data_dir", "advertise"])]
        placement_from: Option<PathBuf>,
        /// The new member's data folder
        #[arg(long, value_name = "DIR", requires = "placement_from")]
        data_dir: Option<PathBuf>,
        /// The new member's address; nodes and gateways find it by themselves at that of an old member
        #[arg(long, value_name = "HOST:PORT", requires = "placement_from")]
        advertise: Option<String>,
        /// The new member's id [default: the next unused one]
        #[arg(long, value_name = "ID", requires = "placement_from")]
        id: Option<u64>,
        /// The new member's engine [default: that of the old folder; rocksdb for a backup]
        #[arg(long, value_name = "ENGINE", requires = "placement_from")]
        engine: Option<rangedb_placement::Engine>,
        #[command(flatten)]
        encryption: EncryptionArgs,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Show the present or the last recovery of ranges
    Status,
    /// Drop a plan that was not applied; its nodes may join again
    Cancel,
    /// Let an outdated copy of a data folder start once. Acknowledged writes may be lost
    AcceptOutdated(outdated::Arguments),
}

pub async fn run(command: Command, options: &Options) -> Result<(), Failure> {
    let connect = async || Admin::new(&prefer_connected_gateway(options).await);
    match command {
        Command::Server(arguments) => server::run(&arguments, options).await,
        Command::AcceptOutdated(arguments) => outdated::run(&arguments, options).await,
        Command::Plan { placement_from: Some(from), encryption, .. } => {
            placement::plan((&from, &encryption), options.output)
        }
        Command::Apply {
            placement_from: Some(from),
            data_dir: Some(folder),
            advertise: Some(address),
            id,
            engine,
            encryption,
            ..
        } => {
            placement::apply((&from, &encryption), &folder, (id, engine), &address, options.output)
        }
        Command::Plan { lost, .. } => change(Action::Plan, lost, false, connect().await?).await,
        Command::Apply { create_empty, confirmation, .. } => {
            let mut admin = connect().await?;
            check_apply(confirmation, create_empty, &mut admin).await?;
            change(Action::Apply, Vec::new(), create_empty, admin).await
        }
        Command::Cancel => change(Action::Cancel, Vec::new(), false, connect().await?).await,
        Command::Status => print(options.output, &fetch(&mut connect().await?).await?),
    }
}

/// Changes the recovery of ranges, and waits for the result.
async fn change(
    action: Action,
    lost_node_ids: Vec<u64>,
    create_empty: bool,
    mut admin: Admin,
) -> Result<(), Failure> {
    let request = RecoverRequest { action: action.into(), lost_node_ids, create_empty };
    let mut status = written(admin.client.recover(request).await)?;
    if action == Action::Cancel {
        // Not the report of an earlier recovery.
        return print(admin.output, &RecoveryStatus::default());
    }
    let Wait { mut limit, mut progress } = Wait::new(&admin, LIMIT, "recovering");
    while !status.waiting_for.is_empty() {
        limit.observe(&status.waiting_for);
        if let Some(expiry) = limit.expiry() {
            let message = format!(
                "{expiry}, the recovery still waits for {}; see `admin recover status`",
                status.waiting_for
            );
            return Err(Failure::new(Exit::Unavailable, message));
        }
        progress.report(format!("waiting for {}", status.waiting_for));
        sleep(PAUSE).await;
        match fetch(&mut admin).await {
            // Placement may be electing a leader.
            Err(failure) if failure.exit == Exit::Unavailable => {}
            fetched => status = fetched?,
        }
    }
    drop(progress);
    print(admin.output, &status)?;
    if action == Action::Apply && status.phase() != Phase::Done {
        return Err(Failure::not_met("the plan was changed meanwhile; apply it again"));
    }
    Ok(())
}

async fn check_apply(
    confirmation: Confirmation,
    create_empty: bool,
    admin: &mut Admin,
) -> Result<(), Failure> {
    let status = fetch(admin).await?;
    // Its report would offer a rewind to the moment of that recovery.
    if status.phase() == Phase::Done {
        return Err(Failure::not_met(
            "nothing was applied: the last recovery has ended (`admin recover status`); after another loss, begin with `admin recover plan --lost NODES`",
        ));
    }
    let gives_up =
        status.phase() == Phase::Planned || (status.phase() == Phase::Applying && create_empty);
    if !gives_up || !confirmation.is_needed() {
        return Ok(());
    }
    let lost = &status.lost_node_ids;
    let what = if create_empty { "keys and writes" } else { "writes" };
    confirm::ask(
        &admin.options,
        &format!("Give up the nodes {lost:?} for good, with all {what} that only they have?"),
    )
    .await
}

async fn fetch(admin: &mut Admin) -> Result<RecoveryStatus, Failure> {
    read(admin.client.get_recovery(GetRecoveryRequest {}).await)
}

#[derive(Debug, Serialize)]
struct RecoveryJson {
    phase: String,
    lost_node_ids: Vec<u64>,
    waiting_for: String,
    ranges: Vec<RecoveredJson>,
    /// Only if a rewind to it is possible.
    rewind_version: Option<String>,
    hold_id: u64,
    /// The job that rewinds, or has rewound, all keys.
    rewind_job_id: Option<u64>,
    is_rewound: bool,
}

#[derive(Debug, Serialize)]
struct RecoveredJson {
    /// Escaped as in tables.
    start: String,
    end: String,
    range_id: Option<u64>,
    node_id: Option<u64>,
    complete_version: Option<String>,
}

fn known(number: u64) -> Option<u64> {
    (number != 0).then_some(number)
}

fn moment(version: u64) -> String {
    format!("{version} ({})", time_of(Version(version)))
}

fn print(format: OutputFormat, status: &RecoveryStatus) -> Result<(), Failure> {
    let ranges = status.ranges.iter().map_to_vec(|range| RecoveredJson {
        start: output::escape(&range.start),
        end: output::escape(&range.end),
        range_id: known(range.range_id),
        node_id: known(range.node_id),
        complete_version: version_text(range.complete_version),
    });
    let rewind = known(status.rewind_version).filter(|it| *it >= status.oldest_version);
    let json = RecoveryJson {
        phase: status.phase().as_str_name().to_lowercase(),
        lost_node_ids: status.lost_node_ids.clone(),
        waiting_for: status.waiting_for.clone(),
        ranges,
        rewind_version: rewind.map(|it| it.to_string()),
        hold_id: status.hold_id,
        rewind_job_id: known(status.rewind_job_id),
        is_rewound: status.is_rewound,
    };
    output::print(format, &json, |_| text(status))
}

fn row(range: &RecoveredRange) -> Vec<String> {
    let (source, complete) = match (range.node_id, range.complete_version) {
        (0, _) => ("NONE".to_owned(), "all data is lost".to_owned()),
        (node_id, version) => (
            format!("range {} on node {node_id}", range.range_id),
            known(version).map_or_else(|| "not known".to_owned(), moment),
        ),
    };
    vec![output::escape(&range.start), output::escape(&range.end), source, complete]
}

fn text(status: &RecoveryStatus) -> String {
    if status.phase() == Phase::None {
        return "no recovery of ranges is planned".to_owned();
    }
    let mut lines = vec![match &status.lost_node_ids[..] {
        [] => "placement recovers ranges after a power failure; no node is lost".to_owned(),
        lost => format!("lost nodes: {lost:?}"),
    }];
    if !status.ranges.is_empty() {
        lines.push(output::table(
            &["START", "END", "SURVIVOR", "COMPLETE UP TO"],
            status.ranges.iter().map_to_vec(row),
        ));
    }
    if !status.waiting_for.is_empty() {
        lines.push(format!("waiting for {}", status.waiting_for));
        return lines.join("\n");
    }
    let has_empty = status.ranges.iter().any(|range| range.node_id == 0);
    if status.ranges.is_empty() {
        lines.push("no range has lost its majority".to_owned());
    }
    if has_empty {
        lines.push("keys without a survivor can only be restored from a backup, with --to a moment before the loss".to_owned());
    }
    let has_survivors = status.ranges.iter().any(|range| range.node_id != 0);
    if status.rewind_job_id != 0 {
        lines.push(rewind_progress(status));
    } else if has_survivors && !status.is_all_linked {
        lines.push(rewind_advice(status));
    }
    if !status.ranges.is_empty() {
        lines.extend(status.link_names.iter().map_to_vec(|name| link_advice(name)));
    }
    if status.phase() == Phase::Planned {
        let flag = if has_empty { " --create-empty" } else { "" };
        lines.push(format!(
            "scheduling and garbage collection are paused until one of:\n  rangedb-cli admin recover apply{flag}\n  rangedb-cli admin recover cancel"
        ));
    } else if status.rewind_job_id == 0 || status.is_rewound {
        lines.push("all ranges serve again".to_owned());
    }
    lines.join("\n")
}

/// A second rewind is never advised: it would undo the writes since the first.
fn rewind_progress(status: &RecoveryStatus) -> String {
    let RecoveryStatus { rewind_job_id: job_id, hold_id, rewind_error, .. } = status;
    if status.is_rewound {
        format!(
            "the rewind (job {job_id}) has ended; the writes that it undid can be read at their versions for 24 hours, or until:\n  rangedb-cli admin holds release {hold_id}"
        )
    } else if rewind_error.is_empty() {
        format!("all keys are closed until job {job_id} has rewound them")
    } else {
        format!(
            "the rewind has failed: {rewind_error}\nto open the keys as they are, although transactions may be applied in part:\n  rangedb-cli admin backup cancel {job_id}"
        )
    }
}

fn link_advice(name: &str) -> String {
    format!(
        "the keys of the link `{name}` cannot be rewound; if its source is intact, this replaces them by a new copy:\n  rangedb-cli admin replication resync {name}"
    )
}

fn rewind_advice(status: &RecoveryStatus) -> String {
    let RecoveryStatus { rewind_version: version, oldest_version, hold_id, .. } = *status;
    let risk = "later writes may be missing, and later transactions may be applied in part";
    let advice = if version == 0 {
        "no rewind is offered, because some survivors are damaged, or too new to know what they lack"
            .to_owned()
    } else if version < oldest_version {
        format!(
            "no rewind is possible, because versions below {} are removed; restore a backup",
            moment(oldest_version)
        )
    } else if status.phase() == Phase::Planned {
        format!("afterwards all keys can be rewound to {}", moment(version))
    } else {
        let (scope, prefix) = match status.link_names[..] {
            [] => ("", "--all"),
            _ => (", for each prefix outside the links", "PREFIX"),
        };
        format!(
            "to make them whole, stop the applications and undo everything after {}{scope}:\n  rangedb-cli admin rewind {prefix} --to {version} --wait",
            moment(version)
        )
    };
    if status.phase() == Phase::Planned {
        return format!("{risk}\n{advice}");
    }
    format!(
        "{risk}\n{advice}\nold versions are kept for 24 hours, or until:\n  rangedb-cli admin holds release {hold_id}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn done() -> RecoveryStatus {
        let range = RecoveredRange { range_id: 1, node_id: 1, ..RecoveredRange::default() };
        let (phase, ranges, lost_node_ids) = (Phase::Done.into(), vec![range], vec![2, 3]);
        RecoveryStatus { phase, ranges, lost_node_ids, rewind_version: 7, ..Default::default() }
    }

    #[test]
    fn no_rewind_is_advised_that_a_standby_refuses() {
        assert!(text(&done()).contains("admin rewind --all --to 7"));
        for is_all_linked in [true, false] {
            let link_names = vec!["east".to_owned()];
            let text = text(&RecoveryStatus { link_names, is_all_linked, ..done() });
            assert!(text.contains("admin replication resync east"), "{text}");
            assert!(!text.contains("rewind --all"), "{text}");
            assert_eq!(text.contains("admin rewind PREFIX --to 7"), !is_all_linked, "{text}");
        }
    }

    #[test]
    fn no_second_rewind_is_advised_that_would_undo_the_writes_since_the_first() {
        for is_rewound in [true, false] {
            let text = text(&RecoveryStatus { rewind_job_id: 9, is_rewound, ..done() });
            assert!(!text.contains("admin rewind"), "{text}");
            assert_eq!(text.contains("holds release"), is_rewound, "{text}");
        }
    }
}
