//! DESCRIBE THIS ROOM.

pub mod plans;
pub mod wait;
