//! Turns the changes of logs into one batch of raft-engine, and refuses those that would leave a gap.

use super::records::{
    HARD_STATE_KEY, LAST_KEY, TRUNCATED_KEY, encode_hard_state, encode_index, encode_position,
};
use super::recover::LogBounds;
use super::{LogChange, LogError, LogPosition};
use foldhash::HashMap;
use raft::eraftpb::Entry;
use raft_engine::{Command, LogBatch, MessageExt};
use rangedb_types::ReplicaId;

/// Describes entries to raft-engine.
pub struct RaftEntry;

impl MessageExt for RaftEntry {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// Builds a batch of raft-engine.
pub struct BatchBuilder {
    pub batch: LogBatch,
    /// The bounds of the changed logs after the write; `None` for removed ones.
    pub after: HashMap<ReplicaId, Option<LogBounds>>,
}

impl BatchBuilder {
    pub fn add(
        &mut self,
        change: &LogChange,
        current: &HashMap<ReplicaId, LogBounds>,
    ) -> Result<(), LogError> {
        match *change {
            LogChange::Append { replica_id, ref entries } => {
                self.append(replica_id, entries, current)
            }
            LogChange::SetHardState { replica_id, ref hard_state } => {
                let bounds = self.bounds(replica_id, current)?;
                self.put(replica_id, HARD_STATE_KEY, encode_hard_state(hard_state))?;
                self.after.insert(replica_id, Some(bounds));
                Ok(())
            }
            LogChange::ResetTo { replica_id, position, ref hard_state } => {
                self.batch.add_command(replica_id.0, Command::Clean);
                self.put(replica_id, HARD_STATE_KEY, encode_hard_state(hard_state))?;
                self.put(replica_id, TRUNCATED_KEY, encode_position(position))?;
                self.put(replica_id, LAST_KEY, encode_index(position.index))?;
                let bounds = LogBounds { truncated: position, last: position.index, damaged: None };
                self.after.insert(replica_id, Some(bounds));
                Ok(())
            }
            LogChange::Truncate { replica_id, position } => {
                self.truncate(replica_id, position, current)
            }
            LogChange::Remove { replica_id } => {
                self.batch.add_command(replica_id.0, Command::Clean);
                self.after.insert(replica_id, None);
                Ok(())
            }
        }
    }

    fn append(
        &mut self,
        replica_id: ReplicaId,
        entries: &[Entry],
        current: &HashMap<ReplicaId, LogBounds>,
    ) -> Result<(), LogError> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(()) };
        let mut bounds = self.bounds(replica_id, current)?;
        let refuse = |detail: String| Err(LogError::Damaged { replica_id, detail });
        if first.index <= bounds.truncated.index || first.index > bounds.last + 1 {
            return refuse(format!(
                "entry {} cannot follow entries {} to {}",
                first.index,
                bounds.truncated.index + 1,
                bounds.last
            ));
        }
        if entries.windows(2).any(|pair| pair[0].index + 1 != pair[1].index) {
            return refuse(format!("entries {} to {} have gaps", first.index, last.index));
        }
        self.batch
            .add_entries::<RaftEntry>(replica_id.0, entries)
            .map_err(|error| LogError::Io(error.to_string()))?;
        self.put(replica_id, LAST_KEY, encode_index(last.index))?;
        bounds.last = last.index;
        self.after.insert(replica_id, Some(bounds));
        Ok(())
    }

    fn truncate(
        &mut self,
        replica_id: ReplicaId,
        position: LogPosition,
        current: &HashMap<ReplicaId, LogBounds>,
    ) -> Result<(), LogError> {
        let mut bounds = self.bounds(replica_id, current)?;
        if position.index <= bounds.truncated.index {
            return Ok(());
        }
        if position.index > bounds.last {
            let detail =
                format!("it ends at {} and cannot be truncated at {}", bounds.last, position.index);
            return Err(LogError::Damaged { replica_id, detail });
        }
        self.put(replica_id, TRUNCATED_KEY, encode_position(position))?;
        self.batch.add_command(replica_id.0, Command::Compact { index: position.index + 1 });
        bounds.truncated = position;
        self.after.insert(replica_id, Some(bounds));
        Ok(())
    }

    /// The bounds of a log after the changes added so far.
    fn bounds(
        &self,
        replica_id: ReplicaId,
        current: &HashMap<ReplicaId, LogBounds>,
    ) -> Result<LogBounds, LogError> {
        let bounds = match self.after.get(&replica_id) {
            Some(after) => after.clone().unwrap_or_default(),
            None => current.get(&replica_id).cloned().unwrap_or_default(),
        };
        match bounds.damaged {
            Some(detail) => Err(LogError::Damaged { replica_id, detail }),
            None => Ok(bounds),
        }
    }

    pub fn put(
        &mut self,
        replica_id: ReplicaId,
        key: &[u8],
        record: Vec<u8>,
    ) -> Result<(), LogError> {
        self.batch
            .put(replica_id.0, key.to_vec(), record)
            .map_err(|error| LogError::Io(error.to_string()))
    }
}
