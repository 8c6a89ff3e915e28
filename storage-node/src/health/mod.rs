//! DESCRIBE THIS ROOM.

pub mod damage;
pub mod metrics;
pub mod watchdog;
