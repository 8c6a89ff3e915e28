//! What a process knows about the folders of its peers. Pure.
//!
//! Invariant: the incarnation of a folder is replaced only by one whose lineage contains it.

use crate::incarnation::{FolderProcess, SeenIncarnation, kind_of};
use rangedb_proto::internal::v1::RivalProcess;
use rangedb_service::grpc::ProcessKind;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of folders. The one that was silent for the longest time is forgotten first.
pub(crate) const FOLDERS_MAX: usize = 1024;
/// A claim ends if it is not renewed within this time. Longer than a round of a starting process.
const CLAIM_LIFETIME: Duration = Duration::from_secs(5);
/// A folder may start at a new address once its last process has been silent for this long.
pub(crate) const SILENCE_MIN: Duration = Duration::from_secs(3);
/// The rank of a rival to which every starting process gives way. Incarnation ids are greater.
pub(crate) const RANK_FIRST: u64 = 1;

#[derive(Debug, Default)]
struct Folder {
    newest: Option<SeenIncarnation>,
    /// When `newest` last presented itself; `None` if it has not since this process started.
    heard_at: Option<Instant>,
    /// The starting process that may become the next incarnation, and when it last asked.
    claim: Option<(RivalProcess, Instant)>,
    /// The last process that presented an outdated lineage.
    outdated_id: Option<u64>,
}

/// What the presentation of a process has shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Observed {
    /// At most its counter has grown.
    Known,
    /// It is a new incarnation, which supersedes all others of its folder.
    New,
    /// Its lineage lacks this incarnation.
    Outdated(SeenIncarnation),
}

#[derive(Debug, Default)]
pub(crate) struct SeenFolders(BTreeMap<String, Folder>);

impl SeenFolders {
    pub fn new(stored: Vec<SeenIncarnation>) -> Self {
        let mut folders = BTreeMap::new();
        for seen in stored {
            folders.insert(seen.folder.clone(), Folder { newest: Some(seen), ..Folder::default() });
        }
        Self(folders)
    }

    pub fn to_stored(&self) -> Vec<SeenIncarnation> {
        self.0.values().filter_map(|folder| folder.newest.clone()).collect()
    }

    pub fn newest(&self, folder: &str) -> Option<&SeenIncarnation> {
        self.0.get(folder)?.newest.as_ref()
    }

    /// The storage node that has last presented itself at this address.
    pub fn node_at(&self, address: &str) -> Option<&SeenIncarnation> {
        let heard = self.0.values().filter_map(|it| Some((it.heard_at?, it.newest.as_ref()?)));
        let is_node = |it: &SeenIncarnation| kind_of(&it.folder) == ProcessKind::StorageNode.name();
        let there = heard.filter(|(_, it)| it.address == address && is_node(it));
        there.max_by_key(|(heard_at, _)| *heard_at).map(|(_, it)| it)
    }

    /// The processes that have presented themselves less than `time` ago.
    pub fn heard_within(
        &self,
        time: Duration,
        now: Instant,
    ) -> impl Iterator<Item = &SeenIncarnation> {
        let is_recent = move |at: Instant| now.saturating_duration_since(at) < time;
        let heard = self.0.values().filter(move |folder| folder.heard_at.is_some_and(is_recent));
        heard.filter_map(|folder| folder.newest.as_ref())
    }

    /// Records the presentation of a process.
    pub fn observe(&mut self, process: &FolderProcess, now: Instant) -> Observed {
        let folder = self.entry(&process.folder);
        if let Some(newest) = &mut folder.newest {
            // Messages of one process may overtake each other.
            if newest.incarnation.id == process.incarnation_id {
                let counter = process.incarnation().map_or(0, |own| own.counter);
                newest.incarnation.counter = newest.incarnation.counter.max(counter);
                folder.heard_at = Some(now);
                return Observed::Known;
            }
            if !process.lineage.contains(newest.incarnation) {
                folder.outdated_id = Some(process.incarnation_id);
                return Observed::Outdated(newest.clone());
            }
        }
        let Some(incarnation) = process.incarnation() else { return Observed::Known };
        let (name, address) = (process.folder.clone(), process.address.clone());
        folder.newest = Some(SeenIncarnation { folder: name, incarnation, address });
        (folder.heard_at, folder.claim) = (Some(now), None);
        Observed::New
    }

    /// Grants or releases the claim of a starting process. Returns the process that it must wait for. Of two
    /// starting processes, the one with the lower rank keeps its claims.
    pub fn claim(
        &mut self,
        process: &FolderProcess,
        claims: bool,
        now: Instant,
    ) -> Option<RivalProcess> {
        let folder = self.entry(&process.folder);
        let is_within = |limit, since: Instant| now.saturating_duration_since(since) < limit;
        folder.claim.take_if(|(holder, asked_at)| {
            holder.rank == process.incarnation_id || !is_within(CLAIM_LIFETIME, *asked_at)
        });
        if let Some((holder, _)) = &folder.claim {
            return Some(holder.clone());
        }
        // A copy that was made a moment ago has the same counter as its running original.
        let is_alive = folder.heard_at.is_some_and(|heard_at| is_within(SILENCE_MIN, heard_at));
        let elsewhere = folder.newest.as_ref().filter(|newest| newest.address != process.address);
        if let Some(running) = elsewhere.filter(|_| is_alive) {
            return Some(RivalProcess { rank: RANK_FIRST, address: running.address.clone() });
        }
        let own = RivalProcess { rank: process.incarnation_id, address: process.address.clone() };
        folder.claim = claims.then_some((own, now));
        None
    }

    /// The incarnation that has superseded this one. A later one that has not presented itself yet is not refused: it
    /// may have started while this process was away.
    pub fn successor_of(&self, folder: &str, number: u64, id: u64) -> Option<&SeenIncarnation> {
        let folder = self.0.get(folder)?;
        folder.newest.as_ref().filter(|newest| {
            let is_outdated = number <= newest.incarnation.number || folder.outdated_id == Some(id);
            id != newest.incarnation.id && is_outdated
        })
    }

    fn entry(&mut self, name: &str) -> &mut Folder {
        if self.0.len() >= FOLDERS_MAX && !self.0.contains_key(name) {
            let silent = self.0.iter().min_by_key(|(_, folder)| folder.heard_at);
            if let Some(silent) = silent.map(|(name, _)| name.clone()) {
                self.0.remove(&silent);
            }
        }
        self.0.entry(name.to_owned()).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::incarnation::Lineage;

    const FOLDER: &str = "storage-node/1";

    fn starting(lineage: &Lineage, id: u64, address: &str) -> FolderProcess {
        FolderProcess {
            cluster_id: String::new(),
            folder: FOLDER.to_owned(),
            address: address.to_owned(),
            incarnation_id: id,
            lineage: lineage.clone(),
        }
    }

    fn running(lineage: &Lineage, address: &str) -> FolderProcess {
        starting(lineage, lineage.last().unwrap().id, address)
    }

    #[test]
    fn a_late_message_of_the_running_process_is_no_objection() {
        let (mut seen, now) = (SeenFolders::default(), Instant::now());
        let lineage = Lineage::default().followed_by(10);
        assert_eq!(seen.observe(&running(&lineage.advanced(), "a:1"), now), Observed::New);
        assert_eq!(seen.observe(&running(&lineage, "a:1"), now), Observed::Known);
        assert_eq!(seen.observe(&starting(&Lineage::default(), 10, "a:1"), now), Observed::Known);
        assert_eq!(seen.newest(FOLDER).unwrap().incarnation.counter, 1);
        assert_eq!(seen.successor_of(FOLDER, 1, 10), None);
    }

    #[test]
    fn an_outdated_copy_is_refused_however_often_it_has_started() {
        let (mut seen, now) = (SeenFolders::default(), Instant::now());
        let copied = Lineage::default().followed_by(10);
        seen.observe(&running(&copied.followed_by(11), "a:1"), now);
        assert!(
            seen.successor_of(FOLDER, 1, 10).is_some()
                && seen.successor_of(FOLDER, 2, 20).is_some()
        );
        assert_eq!(seen.successor_of(FOLDER, 3, 21), None, "it may be a restart of the original");
        let copy = running(&copied.followed_by(20).followed_by(21), "b:1");
        assert!(matches!(seen.observe(&copy, now), Observed::Outdated(_)));
        assert_eq!(seen.successor_of(FOLDER, 3, 21).unwrap().address, "a:1");
        assert_eq!(seen.successor_of(FOLDER, 2, 11), None);
    }

    #[test]
    fn a_folder_has_one_claim_until_it_is_released_or_expires() {
        let (mut seen, now) = (SeenFolders::default(), Instant::now());
        let [a, b] =
            [(10, "a:1"), (20, "b:1")].map(|(id, at)| starting(&Lineage::default(), id, at));
        assert_eq!(seen.claim(&a, true, now), None);
        assert_eq!(seen.claim(&b, true, now).unwrap().rank, 10);
        assert_eq!(seen.claim(&a, false, now), None);
        assert_eq!(seen.claim(&b, true, now), None);
        assert_eq!(seen.claim(&a, true, now).unwrap().rank, 20);
        assert_eq!(seen.claim(&a, true, now + CLAIM_LIFETIME), None);
        assert_eq!(seen.newest(FOLDER), None, "a claim is not remembered");
    }

    #[test]
    fn only_a_start_at_another_address_waits_for_the_last_process_to_fall_silent() {
        let (mut seen, now) = (SeenFolders::default(), Instant::now());
        let lineage = Lineage::default().followed_by(10);
        seen.observe(&running(&lineage, "a:1"), now);
        assert_eq!(seen.claim(&starting(&lineage, 11, "a:1"), false, now), None);
        let moved = starting(&lineage, 12, "b:1");
        assert_eq!(seen.claim(&moved, true, now).unwrap().address, "a:1");
        assert_eq!(seen.claim(&moved, true, now + SILENCE_MIN), None);
    }

    #[test]
    fn the_number_of_folders_is_limited() {
        let (mut seen, now) = (SeenFolders::default(), Instant::now());
        let known = running(&Lineage::default().followed_by(10), "a:1");
        seen.observe(&known, now);
        for number in 0..2 * FOLDERS_MAX {
            let folder = format!("placement/{number}");
            seen.observe(&FolderProcess { folder, incarnation_id: 11, ..known.clone() }, now);
        }
        assert_eq!(seen.0.len(), FOLDERS_MAX);
        assert!(seen.newest(FOLDER).is_some());
    }
}
