//! DESCRIBE THIS ROOM.

pub mod error;
pub mod scan;
