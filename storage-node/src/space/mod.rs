//! DESCRIBE THIS ROOM.

pub mod caches;
pub mod disk_monitor;
pub mod expiry;
pub mod gc;
