//! A range job, as it is stored under `_/range_jobs/<range id>`.

use super::records::{bytes_of, text_or_base64};
use rangedb_types::{NodeId, RangeId};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum number of unfinished jobs.
pub const RANGE_JOBS_MAX: usize = 10_000;
/// Maximum number of jobs that one command may add.
pub const RANGE_JOBS_PER_CALL_MAX: usize = 1_000;

/// A requested change of one range. Placement executes it step by step, and a new leader continues it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeJob {
    pub range_id: RangeId,
    pub goal: Goal,
}

impl RangeJob {
    /// The range of the job and, for a merge, the right range.
    pub fn range_ids(&self) -> impl Iterator<Item = RangeId> {
        let right = match self.goal {
            Goal::Merge { right, .. } => Some(right),
            _ => None,
        };
        std::iter::once(self.range_id).chain(right)
    }
}

/// The requested state of the range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    /// Split the range in two. `version` is the range's version at the time of the request: a higher one shows that a
    /// split has happened.
    Split { at: SplitMethod, version: u64 },
    /// Merge the right neighbour into the range. `version` is that of the left range, as for a split.
    Merge { right: RangeId, version: u64 },
    /// Move a replica from one node to another.
    Move { from: NodeId, to: NodeId },
    /// The same for a large range, which is cut into pieces on the way, and so is named by its bounds. From feature
    /// level 6 on.
    MoveSpan { from: NodeId, to: NodeId, start: StoredKey, end: StoredKey },
    /// Transfer leadership to this node.
    TransferLeader { to: NodeId },
}

/// Where the range is split.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SplitMethod {
    Key(StoredKey),
    Size,
    Load,
}

/// A key, written as text if it is UTF-8, otherwise as base64.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "KeyRecord", into = "KeyRecord")]
pub struct StoredKey(pub Vec<u8>);

#[derive(Serialize, Deserialize)]
struct KeyRecord {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
}

impl From<StoredKey> for KeyRecord {
    fn from(key: StoredKey) -> Self {
        let (key, key_base64) = text_or_base64(&key.0);
        Self { key, key_base64 }
    }
}

impl TryFrom<KeyRecord> for StoredKey {
    type Error = String;

    fn try_from(record: KeyRecord) -> Result<Self, String> {
        bytes_of(record.key, record.key_base64).map(Self)
    }
}

impl fmt::Display for RangeJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range_id = self.range_id;
        match &self.goal {
            Goal::Split { at: SplitMethod::Key(key), .. } => {
                write!(f, "split range {range_id} at {}", key.0.escape_ascii())
            }
            Goal::Split { at: SplitMethod::Size, .. } => {
                write!(f, "split range {range_id} into halves of equal size")
            }
            Goal::Split { at: SplitMethod::Load, .. } => {
                write!(f, "split range {range_id} into halves of equal load")
            }
            Goal::Merge { right, .. } => {
                write!(f, "merge range {right} into range {range_id} on its left")
            }
            Goal::Move { from, to } | Goal::MoveSpan { from, to, .. } => {
                write!(f, "move the replica of range {range_id} from node {from} to node {to}")
            }
            Goal::TransferLeader { to } => {
                write!(f, "transfer leadership of range {range_id} to node {to}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_text_where_they_can_be() {
        let job = |key: &[u8]| RangeJob {
            range_id: RangeId(4),
            goal: Goal::Split { at: SplitMethod::Key(StoredKey(key.to_vec())), version: 7 },
        };
        let json = serde_json::to_string(&job(b"m")).unwrap();
        assert_eq!(
            json,
            r#"{"range_id":4,"goal":{"split":{"at":{"key":{"key":"m"}},"version":7}}}"#
        );
        let json = serde_json::to_string(&job(b"\xff")).unwrap();
        assert_eq!(serde_json::from_str::<RangeJob>(&json).unwrap(), job(b"\xff"));
    }
}
