//! Reads the folder of a stopped server. Only there do old versions still exist, and intents before they are resolved.

use super::archive::{Expected, Folders, Layout, MEMBERS, NODES, SERVERS, files};
use anyhow::{Context as _, Result, bail, ensure};
use prost::Message as _;
use rangedb_engine::{Engine, EngineKind, EngineSettings, Family};
use rangedb_mvcc::key::encode_key;
use rangedb_mvcc::record::LockRecord;
use rangedb_mvcc::state::{
    AppliedState, FreezeState, GcCounts, GcState, RangeRecord as _, RangeState,
};
use rangedb_mvcc::{ReadContext, TombstoneSet};
use rangedb_placement::process::recovery::SurvivingState;
use rangedb_placement::state::{CONFIG, META_PREFIX, State};
use rangedb_proto::internal::v1::RaftCommand;
use rangedb_raft_log::{EngineLog, RaftLog as _, RaftLogSettings};
use rangedb_service::encryption::EncryptionSettings;
use rangedb_types::{FeatureLevel, RangeId, Span, Timestamp};
use std::path::Path;
use std::sync::Arc;

fn engine(node: &Path) -> Result<Arc<dyn Engine>> {
    let settings = EngineSettings::default();
    Ok(rangedb_engine::open(EngineKind::RocksDb, &node.join("engine"), &settings)?)
}

fn log(node: &Path) -> Result<EngineLog> {
    Ok(EngineLog::open(&node.join("raft-log"), &RaftLogSettings::default())?)
}

fn state(member: &Path) -> Result<State> {
    Ok(SurvivingState::open(member, EncryptionSettings::default())?.state)
}

/// Checks what an archive of this kind must have stored. The folders are migrated, and no server has opened them.
pub fn check(folders: &Folders) -> Result<()> {
    let (expected, dev) = (&folders.expected, folders.path("dev/node-1"));
    match folders.kind() {
        "dev" | "refused-dev" => {
            check_versions(&dev, expected)?;
            if expected.level >= FeatureLevel::THIRD {
                check_collected(&dev, expected)?;
            }
            if expected.level >= FeatureLevel::FOURTH {
                check_window(&folders.path("dev/placement"), expected)?;
            }
            Ok(())
        }
        "cluster" | "refused-cluster" => {
            if expected.level >= FeatureLevel::FIFTH {
                check_fifth_level(folders)?;
            }
            check_versions(&folders.path("node-1"), expected)?;
            check_open_work(folders)
        }
        "unapplied-cluster" => check_unapplied(folders),
        "ingestion" => check_ingestion_is_undone(&dev, expected),
        // Their records are those of `dev`.
        "servers" | "btree" | "memory" | "encrypted" | "encrypted-btree" => Ok(()),
        kind => bail!("name the stored state that an archive of the kind {kind} is for"),
    }
}

/// Checks that the stopped members of placement have applied their log alike.
pub fn compare_members(folders: &Folders) -> Result<()> {
    let members = match folders.layout() {
        Layout::Dev => return Ok(()),
        Layout::Cluster => MEMBERS.map(|name| folders.path(name)),
        Layout::Servers => SERVERS.map(|name| folders.path(name).join("placement")),
    };
    let mut states = members.iter().map(|it| state(it)).collect::<Result<Vec<_>>>()?;
    states.sort_by_key(State::revision);
    for (older, newer) in states.iter().zip(&states[1..]) {
        // The kill may have come before the last entry reached a member.
        for entry in newer.meta_list(META_PREFIX, "").filter(|it| it.revision <= older.revision()) {
            assert_eq!(older.meta(&entry.key), Some(entry));
        }
        if older.revision() == newer.revision() {
            let [older, newer] = [older, newer].map(|it| it.meta_list(META_PREFIX, "").count());
            assert_eq!(older, newer, "the members have different records");
        }
    }
    Ok(())
}

/// Reads every key at the version of each of its writes.
fn check_versions(node: &Path, expected: &Expected) -> Result<()> {
    let engine = engine(node)?;
    let data = engine.snapshot();
    let tombstones = TombstoneSet::load(&*data, &Span::new(Vec::new(), Vec::new())?)?;
    let stored_below = expected.only_in_logs_after.unwrap_or(u64::MAX);
    for write in expected.writes.iter().filter(|write| write.version < stored_below) {
        let at = ReadContext::at(Timestamp(write.version));
        let read = rangedb_mvcc::get(&*data, &tombstones, write.key.as_bytes(), at)?;
        let read = read.map(|value| (value.bytes.to_vec(), value.version.0));
        let written = write.value.clone().map(|value| (value.into_bytes(), write.version));
        assert_eq!(read, written, "{}", write.key);
    }
    Ok(())
}

/// Checks the records that garbage collection stores from feature level 3 on.
fn check_collected(node: &Path, expected: &Expected) -> Result<()> {
    let engine = engine(node)?;
    let data = engine.snapshot();
    let prefix = &expected.etcd.as_ref().context("there is an etcd store")?.prefix;
    let keys = [Span::of_prefix(format!("{prefix}k").as_bytes())];
    let (mut has_counts, mut has_discarded) = (false, false);
    for (range_id, _) in RangeState::load_all(&*data)? {
        has_counts |= GcCounts::load(&*data, range_id)?.is_some_and(|it| it.visited > 256);
        has_discarded |= GcState::load(&*data, range_id)?.is_some_and(|state| {
            let discarded = state.newest_discarded(&keys);
            !discarded.is_zero() && discarded < state.of_spans(&keys)
        });
    }
    ensure!(has_counts, "no range has the counts of a pass");
    ensure!(has_discarded, "no range has a newest discarded version below its safe point");
    Ok(())
}

/// Checks what an oracle that has ended in order stores from feature level 4 on.
fn check_window(member: &Path, expected: &Expected) -> Result<()> {
    let window = state(member)?.stored_window();
    let newest = Timestamp(expected.writes.last().context("there are writes")?.version);
    ensure!(window.lead_ms.is_some() && window.unused_from > Some(newest), "{window:?}");
    Ok(())
}

/// Checks the file and the record that feature level 5 added to folders.
fn check_fifth_level(folders: &Folders) -> Result<()> {
    for name in folders.data_dirs() {
        ensure!(
            folders.path(name).join("INCARNATIONS.counters").exists(),
            "{name} has no counters"
        );
    }
    let lease = state(&folders.path("placement-1"))?.stored_lease();
    ensure!(!lease.length().is_zero(), "the length of the oracle's lease is not stored");
    Ok(())
}

/// Checks that the merge and the commands of placement are in all logs, but applied only by some.
fn check_unapplied(folders: &Folders) -> Result<()> {
    let unapplied = folders.expected.unapplied.as_ref().context("nothing is unapplied")?;
    let (left, right) = (RangeId(unapplied.left_range_id), RangeId(unapplied.right_range_id));
    let merged = engine(&folders.path("node-1"))?;
    ensure!(RangeState::load(&*merged.snapshot(), right)?.is_none(), "node-1 has not merged");
    for name in ["node-2", "node-3"] {
        let (engine, log) = (engine(&folders.path(name))?, log(&folders.path(name))?);
        let data = engine.snapshot();
        ensure!(FreezeState::load(&*data, right)?.is_some(), "{name} has no frozen range");
        let replica_id = RangeState::load(&*data, left)?.context("no left range")?.replica_id;
        let applied = AppliedState::load(&*data, left)?.context("no applied state")?.index;
        let last = log.load(replica_id)?.context("no log")?.last_index;
        let entries = log.entries(replica_id, applied + 1, last + 1, u64::MAX)?;
        // The first byte is the feature level.
        let mut commands =
            entries.iter().filter_map(|it| RaftCommand::decode(it.data.get(1..)?).ok());
        ensure!(commands.any(|it| it.merge.is_some()), "{name} has no unapplied merge");
    }
    // Placement offers no way to read a state without its log. RocksDB's write-ahead log has both as plain text.
    let has = |member: &str, text: &str| -> Result<bool> {
        let files = files(&folders.path(member))?;
        let mut logs =
            files.iter().filter(|(path, _)| path.extension().is_some_and(|it| it == "log"));
        Ok(logs.any(|(_, bytes)| String::from_utf8_lossy(bytes).contains(text)))
    };
    let row = format!("{CONFIG}{}", unapplied.setting);
    let command = format!(r#""name":"{}""#, unapplied.setting);
    for member in MEMBERS {
        ensure!(has(member, &command)?, "the log of {member} lacks the command");
        assert_eq!(has(member, &row)?, member != "placement-3", "{member} has applied the command");
    }
    Ok(())
}

/// Checks that opening the engine removes the keys of an unfinished ingestion, which are in one of its table files.
fn check_ingestion_is_undone(node: &Path, expected: &Expected) -> Result<()> {
    let engine = engine(node)?;
    let (data, tombstones) = (engine.snapshot(), TombstoneSet::empty());
    let before = expected.only_in_logs_after.context("there is an ingestion")?;
    let ingested: Vec<_> = expected.writes.iter().filter(|it| it.version > before).collect();
    ensure!(!ingested.is_empty());
    for key in ingested.into_iter().map(|write| &write.key) {
        let read = rangedb_mvcc::get(&*data, &tombstones, key.as_bytes(), ReadContext::LATEST)?;
        assert_eq!(read, None, "{key}");
    }
    Ok(())
}

/// Checks that the nodes were killed in the states that `write_folders.py` aims at.
fn check_open_work(folders: &Folders) -> Result<()> {
    for name in NODES {
        let engine = engine(&folders.path(name))?;
        let intent = |key: &str| -> Result<LockRecord> {
            let record = engine.get(Family::Lock, &encode_key(key.as_bytes()))?;
            Ok(LockRecord::decode(&record.with_context(|| format!("{name}: no intent on {key}"))?)?)
        };
        // The first node was stopped during this prewrite, and has not applied it.
        if name != "node-1" {
            assert_eq!(intent("m/committed")?.primary, b"a/committed");
            if folders.expected.level >= FeatureLevel::FOURTH {
                assert_eq!(intent("m/sum")?.sum.context("no expiring sum")?.value, b"42");
            }
        }
        assert!(intent("t/locked")?.pessimistic);
        let data = engine.snapshot();
        let get = |key| rangedb_mvcc::get(&*data, &TombstoneSet::empty(), key, ReadContext::LATEST);
        assert_eq!(get(b"a/last")?, None, "{name}: it must be in Raft logs only");
        if name == "node-1" {
            ensure!(get(b"a/committed")?.is_some(), "the primary is not committed");
            assert!(!intent("a/abandoned")?.pessimistic);
            let (range_id, first) = RangeState::load_all(&*data)?.remove(0);
            let applied = AppliedState::load(&*data, range_id)?.context("no applied state")?.index;
            let log = log(&folders.path(name))?.load(first.replica_id)?.context("no log")?;
            let committed = log.hard_state.commit;
            ensure!(applied < committed && committed < log.last_index, "{applied}, {log:?}");
        }
    }
    Ok(())
}

/// Every record of the engine and of the Raft logs, as text.
pub fn records(node: &Path) -> Result<Vec<String>> {
    let (engine, log, mut records) = (engine(node)?, log(node)?, Vec::new());
    let data = engine.snapshot();
    for family in Family::ALL {
        let mut rows = data.iterator(family, b"", b"")?;
        let mut valid = rows.seek_to_first()?;
        while valid {
            let (key, value) = (rows.key().escape_ascii(), rows.value().escape_ascii());
            records.push(format!("{family} {key} {value}"));
            valid = rows.next()?;
        }
    }
    let mut replicas = log.replicas();
    replicas.sort();
    for replica_id in replicas {
        let state = log.load(replica_id)?.context("no log")?;
        let (first, end) = (state.truncated.index + 1, state.last_index + 1);
        let entries = log.entries(replica_id, first, end, u64::MAX)?;
        records.push(format!("{replica_id} {state:?}"));
        records.extend(entries.iter().map(|entry| format!("{entry:?}")));
    }
    Ok(records)
}
