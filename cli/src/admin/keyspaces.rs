//! `admin keyspaces`: listing and changing the rules of key spaces.

use super::{Admin, read, written};
use crate::support::confirm::Confirmation;
use crate::support::exit::Failure;
use crate::support::options::ttl;
use crate::support::output::{BytesJson, milliseconds};
use crate::support::{confirm, output};
use rangedb_cli_formats::{MapToVec as _, choice};
use rangedb_client::RangeQuery;
use rangedb_proto::v1::{
    Eviction, Keyspace, KeyspaceStatus, ListKeyspacesRequest, RemoveKeyspaceRequest,
    SetKeyspaceRequest, SetKeyspaceTierRequest,
};
use rangedb_service::{Bytes, Period};
use serde::Serialize;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Set rules for all keys with a prefix; those that are not given stay as they are
    Set(SetArguments),
    /// List all key spaces and how full they are
    List,
    /// Remove the rules of a prefix; its keys stay
    Remove {
        #[arg(value_name = "PREFIX", allow_negative_numbers = true)]
        prefix: OsString,
    },
}

#[derive(Debug, clap::Args)]
pub struct SetArguments {
    #[arg(value_name = "PREFIX", allow_negative_numbers = true)]
    prefix: OsString,
    /// Size limit of the keys and their present values: at least 1MiB, or `none`, as in a new key space
    #[arg(long, value_name = "SIZE", value_parser = size_or_none)]
    bytes_max: Option<u64>,
    /// What to remove at the limit: the least recently used keys, those that expire first, or nothing, as in a new key
    /// space, so that new data is refused
    #[arg(long, value_parser = choice::<Evict>(), value_name = "lru|ttl|none")]
    evict: Option<Evict>,
    /// Time to live of keys that are written without one, or `none`, as in a new key space
    #[arg(long, value_name = "TIME", value_parser = millis_or_none)]
    ttl_default: Option<u64>,
    /// How long replaced and deleted versions are kept for watches, reads and rewinds, at most 30d; or `none`, as in a new
    /// key space, for gc_retention
    #[arg(long, value_name = "DURATION", value_parser = millis_or_none)]
    history: Option<u64>,
    /// Keep the keys on hot or on cold nodes, or with `auto` let `cold_after` decide
    #[arg(long, value_name = "TIER", value_parser = ["hot", "cold", "auto"])]
    tier: Option<String>,
    #[command(flatten)]
    confirmation: Confirmation,
}

fn size_or_none(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    text.parse::<Bytes>().map(Bytes::get).map_err(|error| error.to_string())
}

fn millis_or_none(text: &str) -> Result<u64, String> {
    // Zero would mean none.
    if text == "none" { Ok(0) } else { ttl(text).map(|time| milliseconds(time).max(1)) }
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Evict {
    Lru,
    Ttl,
    None,
}

impl From<Evict> for Eviction {
    fn from(evict: Evict) -> Self {
        match evict {
            Evict::Lru => Self::Lru,
            Evict::Ttl => Self::Ttl,
            Evict::None => Self::None,
        }
    }
}

#[derive(Debug, Serialize)]
struct KeyspaceJson {
    #[serde(flatten)]
    prefix: BytesJson,
    /// 0 without a limit.
    bytes_max: u64,
    /// Only key spaces with a limit are measured.
    live_bytes: Option<u64>,
    /// With all versions. Only key spaces with a limit or a history are measured.
    disk_bytes: Option<u64>,
    eviction: &'static str,
    /// 0 if keys do not expire by default.
    ttl_default_ms: u64,
    /// 0 if versions are kept for the cluster's retention.
    history_ms: u64,
    /// Absent if the key space is not pinned to a tier.
    #[serde(skip_serializing_if = "String::is_empty")]
    tier: String,
}

impl KeyspaceJson {
    fn new(status: &KeyspaceStatus) -> Self {
        let keyspace = status.keyspace.clone().unwrap_or_default();
        let has_limit = keyspace.bytes_max > 0;
        Self {
            prefix: BytesJson("prefix", keyspace.prefix.clone()),
            bytes_max: keyspace.bytes_max,
            live_bytes: has_limit.then_some(status.live_bytes),
            disk_bytes: (has_limit || keyspace.history_ms > 0).then_some(status.disk_bytes),
            eviction: match keyspace.eviction() {
                Eviction::None => "none",
                Eviction::Lru => "lru",
                Eviction::Ttl => "ttl",
            },
            ttl_default_ms: keyspace.ttl_default_ms,
            history_ms: keyspace.history_ms,
            tier: status.tier.clone(),
        }
    }
}

pub async fn run(command: Command, mut admin: Admin) -> Result<(), Failure> {
    match command {
        Command::List => {
            let json = list(&mut admin).await?.iter().map_to_vec(KeyspaceJson::new);
            output::print(admin.output, &json, |all| table(all))
        }
        Command::Remove { prefix } => {
            let request = RemoveKeyspaceRequest { prefix: prefix.into_vec().into() };
            written(admin.client.remove_keyspace(request).await).map(drop)
        }
        Command::Set(arguments) => {
            let stored = KeyspaceJson::new(&set(arguments, &mut admin).await?);
            output::print(admin.output, &stored, |it| table(std::slice::from_ref(it)))
        }
    }
}

async fn list(admin: &mut Admin) -> Result<Vec<KeyspaceStatus>, Failure> {
    Ok(read(admin.client.list_keyspaces(ListKeyspacesRequest {}).await)?.keyspaces)
}

async fn set(arguments: SetArguments, admin: &mut Admin) -> Result<KeyspaceStatus, Failure> {
    let SetArguments { prefix, bytes_max, evict, ttl_default, history, tier, confirmation } =
        arguments;
    let (prefix, mut stored) = (bytes::Bytes::from(prefix.into_vec()), KeyspaceStatus::default());
    if tier.is_none() || evict.is_some() || bytes_max.or(ttl_default).or(history).is_some() {
        let mut present = list(admin).await?.into_iter().filter_map(|status| status.keyspace);
        let old = present.find(|old| old.prefix == prefix).unwrap_or_default();
        let new = Keyspace {
            prefix: prefix.clone(),
            bytes_max: bytes_max.unwrap_or(old.bytes_max),
            eviction: evict.map_or(old.eviction, |evict| Eviction::from(evict).into()),
            ttl_default_ms: ttl_default.unwrap_or(old.ttl_default_ms),
            history_ms: history.unwrap_or(old.history_ms),
        };
        if confirmation.is_needed() && evicts_more(&old, &new) {
            confirm_eviction(&new, admin).await?;
        }
        let has_history = new.history_ms > 0;
        let remove_history = history == Some(0);
        let request = SetKeyspaceRequest { keyspace: Some(new), replace: true, remove_history };
        stored = written(admin.client.set_keyspace(request).await)?;
        if has_history && stored.keyspace.as_ref().is_none_or(|it| it.history_ms == 0) {
            return Err(Failure::other(
                "the other rules were set, but this gateway ignores --history; upgrade the cluster, and run `admin upgrade finalise`",
            ));
        }
    }
    let Some(tier) = tier else { return Ok(stored) };
    let tier = if tier == "auto" { String::new() } else { tier };
    let request = SetKeyspaceTierRequest { prefix, tier };
    let note = if stored.keyspace.is_some() { "; the other rules were set" } else { "" };
    written(admin.client.set_keyspace_tier(request).await)
        .map_err(|failure| Failure::new(failure.exit, failure.message + note))
}

/// True if the new rules may evict keys that the old ones keep.
fn evicts_more(old: &Keyspace, new: &Keyspace) -> bool {
    match (old.eviction(), new.eviction()) {
        (_, eviction) if eviction == Eviction::None || new.bytes_max == 0 => false,
        (Eviction::None, _) | (Eviction::Ttl, Eviction::Lru) => true,
        _ => new.bytes_max < old.bytes_max,
    }
}

/// Asks if the prefix has keys.
async fn confirm_eviction(new: &Keyspace, admin: &Admin) -> Result<(), Failure> {
    let query = RangeQuery::prefix(new.prefix.clone());
    let Some(keys) = confirm::counted_keys(&admin.database, query).await else { return Ok(()) };
    let (place, limit) = (confirm::under(&new.prefix), indicatif::BinaryBytes(new.bytes_max));
    confirm::ask(
        &admin.options,
        &format!("Make {keys} {place} a cache, and evict what exceeds {limit}?"),
    )
    .await
}

fn table(keyspaces: &[KeyspaceJson]) -> String {
    let size = |bytes: Option<u64>| match bytes {
        Some(bytes) => indicatif::BinaryBytes(bytes).to_string(),
        None => "-".to_owned(),
    };
    let time = |millis: u64| match millis {
        0 => "-".to_owned(),
        _ => Period(Duration::from_millis(millis)).to_string(),
    };
    let row = |shown: &KeyspaceJson| {
        vec![
            shown.prefix.to_string(),
            size(Some(shown.bytes_max).filter(|bytes| *bytes > 0)),
            size(shown.live_bytes),
            size(shown.disk_bytes),
            shown.eviction.to_owned(),
            time(shown.ttl_default_ms),
            if shown.tier.is_empty() { "auto".to_owned() } else { shown.tier.clone() },
            time(shown.history_ms),
        ]
    };
    let head = ["PREFIX", "LIMIT", "LIVE", "DISK", "EVICTION", "DEFAULT TTL", "TIER", "HISTORY"];
    output::table(&head, keyspaces.iter().map_to_vec(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(prefix: &'static [u8], bytes_max: u64, eviction: Eviction) -> KeyspaceStatus {
        let (prefix, eviction) = (prefix.into(), eviction.into());
        let keyspace =
            Keyspace { prefix, bytes_max, eviction, ttl_default_ms: 3_600_000, history_ms: 0 };
        let tier = String::new();
        KeyspaceStatus { keyspace: Some(keyspace), live_bytes: 2_048, disk_bytes: 4_096, tier }
    }

    #[test]
    fn a_key_space_as_json() {
        let json = |status| serde_json::to_string(&KeyspaceJson::new(&status)).unwrap();
        assert_eq!(
            json(status(b"cache/", 1 << 20, Eviction::Lru)),
            r#"{"prefix":"cache/","bytes_max":1048576,"live_bytes":2048,"disk_bytes":4096,"eviction":"lru","ttl_default_ms":3600000,"history_ms":0}"#
        );
        assert_eq!(
            json(status(b"\xff", 0, Eviction::None)),
            r#"{"prefix_base64":"/w==","bytes_max":0,"live_bytes":null,"disk_bytes":null,"eviction":"none","ttl_default_ms":3600000,"history_ms":0}"#
        );
    }

    #[test]
    fn a_table_shows_how_full_key_spaces_with_a_limit_are() {
        let table = table(&[
            KeyspaceJson::new(&status(b"cache/", 1 << 30, Eviction::Ttl)),
            KeyspaceJson::new(&status(b"sessions/", 0, Eviction::None)),
        ]);
        let lines: Vec<Vec<_>> =
            table.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(
            lines[1],
            ["cache/", "1.00", "GiB", "2.00", "KiB", "4.00", "KiB", "ttl", "1h", "auto", "-"]
        );
        assert_eq!(lines[2], ["sessions/", "-", "-", "-", "none", "1h", "auto", "-"]);
    }
}
