//! DESCRIBE THIS ROOM.

pub mod heartbeat;
pub mod recovery;
pub mod split;
