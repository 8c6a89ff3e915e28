//! Converts the Raft logs of a node. Entries keep their index and term, whether they are applied, only committed, or
//! neither: an acknowledged write may be nowhere else, and a follower may still need an applied one.
//!
//! A converted command begins with its feature level, 1. No protobuf message does, because there is no field 0.

use super::intent;
use crate::conversion::{ConvertError, Pass};
use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType};
use rangedb_engine::Family;
use rangedb_proto::internal::v1::{RaftCommand, WriteCommand};
use rangedb_raft_log::{EngineLog, LogChange, LogWrite, RaftLog as _, RaftLogSettings};
use rangedb_types::{FeatureLevel, ReplicaId};
use std::path::Path;

const LEVEL: u8 = FeatureLevel::FIRST.get();
const PAGE_BYTES: u64 = 4 << 20;

pub(super) fn convert(path: &Path, pass: Pass) -> Result<(), ConvertError> {
    if !path.try_exists()? {
        return Ok(());
    }
    let log = EngineLog::open(path, &RaftLogSettings::default())?;
    for replica_id in log.replicas() {
        let entries = convert_replica(&log, replica_id)?;
        // An append replaces all later entries, so a log is written in one piece. The node purged its files at
        // `raft_log.purge_threshold`, which limits the memory for that.
        if pass == Pass::Write && !entries.is_empty() {
            let changes = vec![LogChange::Append { replica_id, entries }];
            log.write(LogWrite { changes }, true)?;
        }
    }
    Ok(())
}

/// All entries of a replica, converted; none if nothing changes.
fn convert_replica(log: &EngineLog, replica_id: ReplicaId) -> Result<Vec<Entry>, ConvertError> {
    // No release reads a log with missing entries. The node deletes it if its replica was removed, or else reports it.
    let Ok(Some(state)) = log.load(replica_id) else { return Ok(Vec::new()) };
    let (mut entries, mut changed) = (Vec::new(), false);
    let mut next = state.truncated.index + 1;
    while next <= state.last_index {
        for mut entry in log.entries(replica_id, next, state.last_index + 1, PAGE_BYTES)? {
            let converted = convert_entry(&entry).map_err(|why| {
                ConvertError::record(format!("log entry {next} of replica {replica_id}"), why)
            })?;
            if let Some(data) = converted {
                (entry.data, changed) = (data.into(), true);
            }
            entries.push(entry);
            next += 1;
        }
    }
    Ok(if changed { entries } else { Vec::new() })
}

/// The new data of an entry; `None` if it stays.
fn convert_entry(entry: &Entry) -> Result<Option<Vec<u8>>, String> {
    let is_old = |data: &[u8]| data.first().is_some_and(|first| *first != LEVEL);
    if entry.get_entry_type() == EntryType::EntryNormal {
        return is_old(&entry.data).then(|| convert_command(&entry.data)).transpose();
    }
    let mut change = ConfChangeV2::parse_from_bytes(&entry.data).map_err(|it| it.to_string())?;
    if !is_old(&change.context) {
        return Ok(None);
    }
    change.context = [&[LEVEL][..], &change.context].concat().into();
    change.write_to_bytes().map(Some).map_err(|error| error.to_string())
}

fn convert_command(data: &[u8]) -> Result<Vec<u8>, String> {
    let mut command = RaftCommand::decode(data).map_err(|error| error.to_string())?;
    for mutation in command.writes.iter_mut().flat_map(|write| &mut write.mutations) {
        if let Some(value) = &mut mutation.value
            && mutation.family == Family::Lock.number()
        {
            *value = intent::convert(value)?.into();
        }
    }
    // An empty command had no effect. Today a replica stops before it, as before any that it does not know.
    if command == (RaftCommand { epoch_version: command.epoch_version, ..RaftCommand::default() }) {
        command.writes.push(WriteCommand::default());
    }
    Ok([vec![LEVEL], command.encode_to_vec()].concat())
}
