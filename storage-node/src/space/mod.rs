//! Measures the disk, and frees the space of old versions, expired keys, fences and caches.

pub mod caches;
pub mod disk_monitor;
pub mod expiry;
pub mod fences;
pub mod gc;
pub mod remover;
