//! DESCRIBE THIS ROOM.

pub mod export;
pub mod import;
