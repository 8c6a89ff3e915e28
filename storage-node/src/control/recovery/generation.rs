//! The newest generation of placement that this node has registered with, on disk. After a restart the node ignores
//! members from before a recovery of placement, whose timestamps and ids would collide with those of the new ones.

use rangedb_host::blocking;
use rangedb_service::atomic_file::replace_json;
use std::io;
use std::path::Path;

const FILE: &str = "GENERATION";

/// 0 if placement was never recovered. An unreadable file is replaced at the next registration.
pub fn load(folder: &Path) -> u64 {
    let text = std::fs::read_to_string(folder.join(FILE));
    text.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

/// Stores the generation durably, unless the file has it already.
pub async fn store(folder: &Path, generation: u64) -> io::Result<()> {
    if generation == 0 {
        return Ok(());
    }
    let folder = folder.to_owned();
    blocking(move || raise(&folder, generation)).catch_panic().await.map_err(io::Error::other)?
}

/// As [`store`], but blocks on the disk.
pub fn raise(folder: &Path, generation: u64) -> io::Result<()> {
    if load(folder) >= generation { Ok(()) } else { replace_json(folder, FILE, &generation) }
}
