//! `admin recover plan|apply --placement-from`. Creates a new placement member from surviving state, without a gateway.

use crate::support::exit::Failure;
use crate::support::output::OutputFormat;
use crate::support::progress::Progress;
use crate::support::{clock, output};
use rangedb_placement::Engine;
use rangedb_placement::process::recovery::SurvivingState;
use rangedb_service::encryption::EncryptionArgs;
use rangedb_types::PlacementId;
use serde::Serialize;
use std::path::Path;

/// A clock that is further ahead of placement's state is questioned.
const CLOCK_GAP_SECONDS_MAX: u64 = 3_600;

#[derive(Debug, Serialize)]
struct SourceJson {
    cluster_id: String,
    /// When the state was last changed.
    time: String,
    last_term: Option<u64>,
    last_index: Option<u64>,
    nodes: usize,
    ranges: usize,
    has_secrets: bool,
    next_command: String,
}

/// Where placement's state is, and the master keys of the old and the new folder.
type Source<'a> = (&'a Path, &'a EncryptionArgs);

/// The flag for the next command. A key command is not repeated, because it may hold credentials.
fn key_flag(keys: &EncryptionArgs) -> String {
    match (&keys.key_file, &keys.key_command) {
        (Some(file), _) => format!(" --encryption-key-file {}", file.display()),
        (None, Some(_)) => " --encryption-key-command COMMAND".to_owned(),
        (None, None) => String::new(),
    }
}

/// Warns, and returns true, if this machine's clock is far ahead of the state. Only the user can tell that from a long
/// outage, because the recovered member has no other clock to ask.
pub fn warn_of_clock(source: &SurvivingState) -> bool {
    let (last, now) = (source.state.timestamps_until().physical_ms() / 1_000, clock::unix_now());
    let is_doubtful = last > 0 && now > last + CLOCK_GAP_SECONDS_MAX;
    if is_doubtful {
        let (date, hours) = (clock::date(now), (now - last) / 3_600);
        eprintln!(
            "rangedb-cli: warning: this machine's clock shows {date}, {hours} h after the cluster's last timestamp; if it is wrong, correct it before you start anything: the cluster's time never goes back"
        );
    }
    is_doubtful
}

fn read((from, keys): Source<'_>) -> Result<SurvivingState, Failure> {
    let _progress = Progress::spinner("reading placement's state");
    SurvivingState::read(from, keys.into()).map_err(Failure::not_met)
}

pub fn plan((from, keys): Source<'_>, format: OutputFormat) -> Result<(), Failure> {
    let source = read((from, keys))?;
    let next = format!(
        "rangedb-cli admin recover apply --placement-from {} --data-dir NEW_FOLDER --advertise HOST:PORT",
        from.display()
    );
    print(&source, next + &key_flag(keys), format)
}

pub fn apply(
    (from, keys): Source<'_>,
    folder: &Path,
    (id, engine): (Option<u64>, Option<Engine>),
    address: &str,
    format: OutputFormat,
) -> Result<(), Failure> {
    let mut source = read((from, keys))?;
    source.engine = engine.unwrap_or(source.engine);
    let id = id.map_or_else(|| source.unused_id(), PlacementId);
    source.create_member(folder, id, address, None).map_err(Failure::not_met)?;
    let mut next = format!(
        "rangedb-placement --id {id} --data-dir {} --listen {address} --advertise {address}",
        folder.display()
    );
    if source.engine != Engine::default() {
        next += &format!(" --engine {}", source.engine);
    }
    print(&source, next + &key_flag(keys), format)
}

fn print(
    source: &SurvivingState,
    next_command: String,
    format: OutputFormat,
) -> Result<(), Failure> {
    warn_of_clock(source);
    let (state, (last_term, last_index)) = (&source.state, source.last_entry.unzip());
    let json = SourceJson {
        cluster_id: source.cluster_id.to_string(),
        time: clock::date(state.timestamps_until().physical_ms() / 1_000),
        last_term,
        last_index,
        nodes: state.nodes().count(),
        ranges: state.range_count(),
        has_secrets: state.token_key().is_some(),
        next_command,
    };
    output::print(format, &json, |json| {
        let SourceJson { cluster_id, time, nodes, ranges, .. } = json;
        let mut lines =
            vec![format!("cluster {cluster_id} as of {time}: {nodes} nodes, {ranges} ranges")];
        lines.extend(source.last_entry.map(|(term, index)| {
            format!("last log entry: term {term}, index {index}; of several members, use the one with the greatest")
        }));
        lines.push(
            "later changes of settings, key spaces, holds, users and API keys are lost".to_owned(),
        );
        lines.push(if source.last_entry.is_some() {
            "backups, restores and rewinds that were running fail: see `admin backup status` afterwards".to_owned()
        } else {
            "a backup has no holds and no schedule: run `admin backup schedule` again afterwards".to_owned()
        });
        lines.push(
            "the new member needs --certs-dir or --insecure if the old ones had it".to_owned(),
        );
        if !json.has_secrets {
            lines.push(
                "it has no users, API keys and secrets: restart the gateways afterwards".to_owned(),
            );
        }
        lines.push(format!("next:\n  {}", json.next_command));
        lines.join("\n")
    })
}
