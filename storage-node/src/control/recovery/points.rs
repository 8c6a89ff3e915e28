//! Keeps the newest closed timestamp of each replica on disk, so that a survivor that was restarted still knows up to
//! which version it is complete.
//!
//! Invariant: only a recovery depends on the file. A closed timestamp stays true, so an old file is never wrong.
//!
//! While only the floors of closed timestamps rise, the points stay as they are, and a small second file has the floors.

use prost::Message;
use rangedb_host::{SystemRandom, blocking};
use rangedb_multiraft::store::{PointsSnapshot, Store};
use rangedb_proto::internal::v1::{StoredFloors, StoredPoint, StoredPoints};
use rangedb_service::atomic_file;
use rangedb_service::data_dir::FolderFiles;
use rangedb_types::Random as _;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const FILE: &str = "RECOVERY_POINTS";
const FLOORS_FILE: &str = "RECOVERY_FLOORS";
/// Of points without floors, which are only read.
const FORMAT: u8 = 1;
/// Of both files.
const FORMAT_WITH_FLOORS: u8 = 2;
/// A disk writes this much completely or not at all.
const SECTOR_BYTES: usize = 512;
const WRITE_INTERVAL: Duration = Duration::from_secs(5);

/// Loads the file. The returned future writes it regularly, and a last time when `stop` is cancelled.
pub fn keep(
    store: Store,
    files: FolderFiles,
    stop: CancellationToken,
) -> impl Future<Output = ()> + Send {
    let points = files.read(FILE).ok().and_then(|bytes| decode(&bytes));
    let floors = files.read(FLOORS_FILE).ok().and_then(|bytes| decode(&bytes));
    for point in raise_to_floors(points.unwrap_or_default(), floors.unwrap_or_default()) {
        store.restore_recovery_point(&point);
    }
    async move {
        let mut written = None;
        loop {
            let is_last = tokio::time::timeout(WRITE_INTERVAL, stop.cancelled()).await.is_ok();
            let (store, files, before) = (store.clone(), files.clone(), written.take());
            match blocking(move || update(&store, &files, before)).catch_panic().await {
                Ok(Ok(now)) => written = now,
                Ok(Err(error)) => tracing::debug!(%error, "could not write the recovery points"),
                Err(_) => {}
            }
            if is_last {
                return;
            }
        }
    }
}

/// The id and the floors of the points in the file.
type Written = (u64, PointsSnapshot);

/// Writes only the floors if the points that were written `before` still hold at them.
fn update(
    store: &Store,
    files: &FolderFiles,
    before: Option<Written>,
) -> io::Result<Option<Written>> {
    if let Some((id, snapshot)) = before {
        let floors = snapshot.floors.iter().map(|floor| floor.upgrade().map_or(0, |it| it.get().0));
        let floors = StoredFloors { id, versions: floors.collect() };
        // Read after the floors: a range leaves its list before the floor rises without it.
        if store.closed_timestamp_changes() == snapshot.changes {
            write_floors(files, encode(FORMAT_WITH_FLOORS, &floors))?;
            return Ok(Some((id, snapshot)));
        }
    }
    let mut snapshot = store.update_recovery_points();
    let points = std::mem::take(&mut snapshot.points);
    let floors_id = SystemRandom.next_u64();
    write(files, FILE, encode(FORMAT_WITH_FLOORS, &StoredPoints { points, floors_id }))?;
    Ok((!snapshot.is_lagging).then_some((floors_id, snapshot)))
}

fn raise_to_floors(mut stored: StoredPoints, floors: StoredFloors) -> Vec<StoredPoint> {
    for point in stored.points.iter_mut().filter(|_| floors.id == stored.floors_id) {
        let floor = (point.floor as usize).checked_sub(1).and_then(|at| floors.versions.get(at));
        point.version = floor.map_or(point.version, |floor| point.version.max(*floor));
    }
    stored.points
}

fn write(files: &FolderFiles, name: &str, content: Vec<u8>) -> io::Result<()> {
    atomic_file::replace(&files.folder().join(name), &files.seal(name, content))
}

/// Overwrites the file if that is atomic, which saves a sync and two commits of the file system's journal. If a disk tears
/// the sector all the same, the checksum fails, and the points count without floors.
fn write_floors(files: &FolderFiles, content: Vec<u8>) -> io::Result<()> {
    let (path, content) = (files.folder().join(FLOORS_FILE), files.seal(FLOORS_FILE, content));
    let has_same_length = path.metadata().is_ok_and(|old| old.len() == content.len() as u64);
    if !has_same_length || content.len() > SECTOR_BYTES {
        return atomic_file::replace(&path, &content);
    }
    let mut file = OpenOptions::new().write(true).open(path)?;
    file.write_all(&content)?;
    file.sync_data()
}

fn encode(format: u8, content: &impl Message) -> Vec<u8> {
    let mut bytes = vec![format];
    bytes.extend(content.encode_to_vec());
    bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
    bytes
}

fn decode<T: Message + Default>(bytes: &[u8]) -> Option<T> {
    let (body, checksum) = bytes.split_last_chunk::<4>()?;
    let (&(FORMAT | FORMAT_WITH_FLOORS), content) = body.split_first()? else { return None };
    (crc32fast::hash(body) == u32::from_be_bytes(*checksum)).then(|| T::decode(content).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floors_raise_only_the_points_that_they_were_written_for() {
        let point = |floor| StoredPoint { version: 8, floor, ..Default::default() };
        let stored = StoredPoints { points: [0, 1, 2, 3].map(point).into(), floors_id: 5 };
        let versions = |id| -> Vec<u64> {
            let floors = StoredFloors { id, versions: vec![20, 0] };
            raise_to_floors(stored.clone(), floors).iter().map(|point| point.version).collect()
        };
        assert_eq!((versions(5), versions(4)), (vec![8, 20, 8, 8], vec![8; 4]));
    }

    #[test]
    fn a_damaged_file_has_no_recovery_points() {
        let points = vec![StoredPoint { range_id: 7, version: 8, index: 9, ..Default::default() }];
        let points = StoredPoints { points, floors_id: 0 };
        let (bytes, decode) = (encode(FORMAT, &points), decode::<StoredPoints>);
        assert_eq!(decode(&bytes), Some(points));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(decode(&damaged), None);
            assert_eq!(decode(&bytes[..at]), None);
        }
    }
}
