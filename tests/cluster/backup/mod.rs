//! Backups, restores and rewinds, by the commands of administrators on clusters of processes.

mod age;
mod broken;
pub mod commands;
mod destinations;
mod exact;
mod guards;
mod long_values;
mod metadata;
mod moments;
mod recovery;
mod rewind;
mod s3;
mod schedule;
mod slices;
mod state;
mod stores;
