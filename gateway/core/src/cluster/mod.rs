//! DESCRIBE THIS ROOM.

pub mod closed;
pub mod feature_levels;
pub mod feed;
pub mod history_start;
pub mod topology;
