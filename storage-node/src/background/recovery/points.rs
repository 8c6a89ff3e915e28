//! Keeps the newest closed timestamp of each replica on disk, so that a survivor that was restarted still knows up to
//! which version it is complete.
//!
//! Invariant: only a recovery depends on the file. A closed timestamp stays true, so an old file is never wrong.

use crate::background::walk_pause;
use prost::Message as _;
use rangedb_multiraft::store::Store;
use rangedb_proto::internal::v1::{StoredPoint, StoredPoints};
use rangedb_service::data_dir::FolderFiles;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const FILE: &str = "RECOVERY_POINTS";
const FORMAT: u8 = 1;
const WRITE_INTERVAL: Duration = Duration::from_secs(5);

/// Loads the file. The returned future writes it regularly, and a last time when `stop` is cancelled.
pub fn keep(
    store: Store,
    files: FolderFiles,
    stop: CancellationToken,
) -> impl Future<Output = ()> + Send {
    let stored = files.read(FILE).ok().and_then(|bytes| decode(&bytes));
    stored.iter().flatten().for_each(|point| store.restore_recovery_point(point));
    async move {
        loop {
            let pause = walk_pause(WRITE_INTERVAL, store.replicas_count());
            let is_last = tokio::time::timeout(pause, stop.cancelled()).await.is_ok();
            let (store, files) = (store.clone(), files.clone());
            let update = move || write(&files, encode(store.update_recovery_points()));
            if let Ok(Err(error)) = tokio::task::spawn_blocking(update).await {
                tracing::debug!(%error, "could not write the recovery points");
            }
            if is_last {
                return;
            }
        }
    }
}

fn write(files: &FolderFiles, content: Vec<u8>) -> io::Result<()> {
    let path = files.folder().join(FILE);
    let next = path.with_extension("next");
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&next)?;
    file.write_all(&files.seal(FILE, content))?;
    file.sync_data()?;
    std::fs::rename(next, path)
}

fn encode(points: Vec<StoredPoint>) -> Vec<u8> {
    let mut bytes = vec![FORMAT];
    bytes.extend(StoredPoints { points, floors_id: 0 }.encode_to_vec());
    bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<Vec<StoredPoint>> {
    let (body, checksum) = bytes.split_last_chunk::<4>()?;
    if crc32fast::hash(body) != u32::from_be_bytes(*checksum) {
        return None;
    }
    Some(StoredPoints::decode(body.strip_prefix(&[FORMAT])?).ok()?.points)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_file_has_no_recovery_points() {
        let points = vec![StoredPoint { range_id: 7, version: 8, index: 9, ..Default::default() }];
        let bytes = encode(points.clone());
        assert_eq!(decode(&bytes), Some(points));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(decode(&damaged), None);
            assert_eq!(decode(&bytes[..at]), None);
        }
    }
}
