//! What the messages of a process advise about a data folder that it cannot use.
//!
//! Invariant: none advises to empty the folder. The process cannot know whether it holds the last copy of some data;
//! the commands named here ask placement, and refuse while it does.

/// For any folder that is given up for another one.
pub const KEEP_FOLDER: &str = "keep this folder until `rangedb-cli admin doctor` finds its cluster healthy without it, because it may hold the last copy of some data";

/// For a storage node whose data cannot be repaired.
pub const REPLACE_NODE: &str = "keep this folder, which may hold the last copy of some data, and start another node with a new one; erase it only after `rangedb-cli admin nodes remove` (for a server: `admin servers remove --lost`) has succeeded, and otherwise see docs/operate/recovery.md";

/// For a placement member whose data cannot be repaired.
pub const REPLACE_MEMBER: &str = "keep this folder, which may hold the last copy of some data; if the other members have a leader, run `rangedb-cli admin placement remove` and add a member with a new id and a new folder (for a server: `admin servers remove --lost`), and otherwise see docs/operate/recovery.md";
