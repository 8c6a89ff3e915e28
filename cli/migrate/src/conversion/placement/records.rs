//! The records of placement that changed. Every function returns a converted record unchanged.
//!
//! Values are written through today's types. One member may have applied a command before the conversion and another
//! one after it, and both must end with the same bytes.

use super::old_records::old_snapshot_body;
use rangedb_placement::state::{Command, Hold, LoggedCommand, MetaEntry, NodeRecord, State};
use rangedb_types::FeatureLevel;
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// Why a record cannot be converted.
pub(super) type Unreadable = Box<dyn std::error::Error>;

const RENAMED_COMMANDS: [(&str, &str); 3] = [
    ("add_wishes", "add_range_jobs"),
    ("end_wishes", "remove_range_jobs"),
    ("end_hold", "release_hold"),
];

#[derive(Deserialize)]
struct SnapshotBody {
    revision: u64,
    entries: Vec<MetaEntry>,
}

/// Converts an entry of the log: its command gets a feature level.
pub(super) fn convert_entry(entry: &[u8]) -> Result<Vec<u8>, Unreadable> {
    let mut entry: Value = serde_json::from_slice(entry)?;
    if let Some(command) = entry.pointer_mut("/payload/Normal")
        && command.get("level").is_none()
    {
        let logged = LoggedCommand::new(FeatureLevel::FIRST, convert_command(command.take())?);
        *command = serde_json::from_slice(&logged.to_json())?;
    }
    Ok(serde_json::to_vec(&entry)?)
}

fn convert_command(mut command: Value) -> Result<Command, Unreadable> {
    for (old, new) in RENAMED_COMMANDS {
        rename(&mut command, old, new)?;
    }
    if let Some(node) = command.get_mut("register_node") {
        add_levels(node)?;
    }
    if let Some(hold) = command.pointer_mut("/put_hold/hold") {
        rename(hold, "what", "purpose")?;
    }
    Ok(Command::from_json(&command.to_string())?)
}

/// Converts an entry of the metadata. Its revision stays.
pub(super) fn convert_metadata(mut entry: MetaEntry) -> Result<MetaEntry, Unreadable> {
    if entry.key.starts_with("_/cluster/nodes/") {
        let mut node = serde_json::from_str(&entry.value)?;
        add_levels(&mut node)?;
        entry.value = serde_json::to_string(&NodeRecord::deserialize(node)?)?;
    } else if entry.key.starts_with("_/cluster/holds/") {
        let mut hold = serde_json::from_str(&entry.value)?;
        rename(&mut hold, "what", "purpose")?;
        entry.value = serde_json::to_string(&Hold::deserialize(hold)?)?;
    } else if let Some(range_id) = entry.key.strip_prefix("_/operators/") {
        entry.key = format!("_/range_jobs/{range_id}");
    }
    Ok(entry)
}

/// Converts a snapshot that a member has received and not installed.
pub(super) fn convert_snapshot(snapshot: Vec<u8>) -> Result<Vec<u8>, Unreadable> {
    let Some(body) = old_snapshot_body(&snapshot) else { return Ok(snapshot) };
    let SnapshotBody { revision, entries } = serde_json::from_slice(body)?;
    let entries: Vec<_> = entries.into_iter().map(convert_metadata).collect::<Result<_, _>>()?;
    Ok(State::restore(revision, entries)?.to_snapshot())
}

/// A node counts as one of level 1 until it registers again.
fn add_levels(node: &mut Value) -> Result<(), Unreadable> {
    fields(node)?.entry("levels").or_insert_with(|| json!({ "min": 1, "max": 1 }));
    Ok(())
}

fn rename(record: &mut Value, old: &str, new: &str) -> Result<(), Unreadable> {
    let fields = fields(record)?;
    if let Some(value) = fields.remove(old) {
        fields.insert(new.to_owned(), value);
    }
    Ok(())
}

fn fields(record: &mut Value) -> Result<&mut Map<String, Value>, Unreadable> {
    Ok(record.as_object_mut().ok_or("it is not a JSON object")?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::{NodeId, RangeId, SupportedLevels};

    const NODE: &str = r#""store_id":"000000000000000000000000000000aa","address":"127.0.0.1:1",
        "locality":{"region":"","zone":"z","rack":""},"software_version":"0.1.0""#;
    const HOLD: &str = r#"{"hold_id":3,"version":5,"expires":9,"what":"report"}"#;
    const JOB: &str = r#"{"range_id":7,"goal":{"transfer_leader":{"to":1}}}"#;

    fn entry(key: &str, value: &str) -> MetaEntry {
        MetaEntry { key: key.to_owned(), value: value.to_owned(), revision: 1 }
    }

    fn old_node() -> MetaEntry {
        entry("_/cluster/nodes/1", &format!(r#"{{"node_id":1,{NODE},"state":"active"}}"#))
    }

    #[test]
    fn a_member_that_applies_a_command_after_the_conversion_stores_the_same_bytes() {
        let command = format!(r#"{{"register_node":{{"node_id":null,{NODE}}}}}"#);
        let mut state = State::default();
        state.apply(&convert_command(serde_json::from_str(&command).unwrap()).unwrap());
        assert_eq!(state.meta("_/cluster/nodes/1"), Some(convert_metadata(old_node()).unwrap()));
    }

    #[test]
    fn renamed_commands_are_known_and_converted_once() {
        for command in [
            format!(r#"{{"add_wishes":[{JOB}]}}"#),
            format!(r#"{{"end_wishes":[{JOB}]}}"#),
            format!(r#"{{"put_hold":{{"hold":{HOLD},"now":6}}}}"#),
            r#"{"end_hold":{"hold_id":3}}"#.to_owned(),
        ] {
            let old = format!(r#"{{"payload":{{"Normal":{command}}}}}"#);
            let new = convert_entry(old.as_bytes()).unwrap();
            assert_eq!(convert_entry(&new).unwrap(), new);
            let new: Value = serde_json::from_slice(&new).unwrap();
            let logged = LoggedCommand::deserialize(&new["payload"]["Normal"]).unwrap();
            assert_eq!(logged.level, FeatureLevel::FIRST);
            assert!(logged.supported_command(SupportedLevels::THIS_RELEASE).is_ok(), "{command}");
        }
        assert!(convert_entry(br#"{"payload":{"Normal":{"unknown":{}}}}"#).is_err());
    }

    #[test]
    fn a_received_snapshot_keeps_nodes_holds_and_range_jobs() {
        let entries = [entry("_/cluster/holds/3", HOLD), old_node(), entry("_/operators/7", JOB)];
        let body = serde_json::to_vec(&json!({ "revision": 4, "entries": entries })).unwrap();
        let checksum = crc32fast::hash(&body).to_be_bytes();
        let new = convert_snapshot([&b"RDPS\0\0\0\x01"[..], &checksum, &body].concat()).unwrap();
        assert_eq!(convert_snapshot(new.clone()).unwrap(), new);
        let state = State::from_snapshot(&new, SupportedLevels::THIS_RELEASE).unwrap();
        assert_eq!((state.revision(), state.written_level()), (4, FeatureLevel::FIRST));
        assert_eq!(state.holds().next().unwrap().purpose, "report");
        assert_eq!(state.node(NodeId(1)).unwrap().locality.zone, "z");
        assert!(state.range_job(RangeId(7)).is_some());
    }
}
