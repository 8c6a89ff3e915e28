//! DESCRIBE THIS ROOM.

pub mod reclaim;
pub mod verify_range;
