//! What the store keeps on disk: the applied state and its loading at start, the compaction of the Raft logs, and the
//! rules for disks that are nearly full.

mod full_disks;
pub mod load;
pub mod log_compaction;
pub mod quorum_space;
pub mod range_state;
pub mod retention;
