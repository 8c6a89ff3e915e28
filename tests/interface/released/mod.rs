//! Stored data keeps opening: folders and backups that released programs wrote.
//!
//! `write_folders.py` made the archives beside this file. The tests run long after that: holds have expired, and
//! garbage collection may remove old versions as soon as a node starts.

mod archive;
mod contents;
mod database;
mod migration;
mod opening;
mod previous_release;
mod processes;
mod second_level;
mod stored;
