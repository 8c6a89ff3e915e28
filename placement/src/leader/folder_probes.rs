//! Finds out whether all gateways see the same folder for backups.
//!
//! Gateways cannot call each other, so one writes a file, and the others learn its name from their listing of jobs.

use super::LeaderState;
use rangedb_proto::internal::v1::{FolderProbe, FolderProbeAnswer};
use rangedb_types::FeatureLevel;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;

const PROBES_MAX: usize = 64;
const PROBLEMS_NAMED_MAX: usize = 10;
/// A gateway that has not answered by this time is taken to be down. The caller gives one attempt three seconds.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(2_500);

/// The probes that wait for answers, ordered by the name of their file.
#[derive(Default)]
pub(crate) struct FolderProbes(watch::Sender<Vec<OpenProbe>>);

struct OpenProbe {
    probe: FolderProbe,
    /// The problem of each sender.
    answers: BTreeMap<u64, String>,
}

fn position(probes: &[OpenProbe], file: &str) -> Result<usize, usize> {
    probes.binary_search_by(|open| open.probe.file.as_str().cmp(file))
}

/// Removes a probe when its call ends.
struct Registration<'a>(&'a FolderProbes, String);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.0.send_modify(|probes| probes.retain(|open| open.probe.file != self.1));
    }
}

impl FolderProbes {
    pub(crate) fn open(&self) -> Vec<FolderProbe> {
        self.0.borrow().iter().map(|open| open.probe.clone()).collect()
    }

    /// Returns when the next probe begins.
    pub(crate) async fn next_probe(&self) {
        let known = self.open();
        let is_new = |open: &OpenProbe| known.iter().all(|it| it.file != open.probe.file);
        let mut changes = self.0.subscribe();
        drop(changes.wait_for(|probes| probes.iter().any(is_new)).await);
    }

    pub(crate) fn answer(&self, FolderProbeAnswer { file, sender, problem }: FolderProbeAnswer) {
        self.0.send_modify(|probes| {
            if let Ok(at) = position(probes, &file) {
                probes[at].answers.insert(sender, problem);
            }
        });
    }
}

impl LeaderState {
    /// The number of connected gateways whose release answers probes.
    pub(crate) fn probed_gateways(&self) -> usize {
        let gateways = self.gateways.lock();
        let newest = gateways
            .iter()
            .map(|(_, it)| FeatureLevel::from_wire(it.supported.unwrap_or_default().max));
        newest.filter(|level| *level >= FeatureLevel::SIXTH).count()
    }

    /// The problems of the gateways that do not find the file. `None` if too many probes are open.
    pub(crate) async fn probe_folder(&self, probe: FolderProbe) -> Option<Vec<String>> {
        let (probes, file) = (&self.folder_probes.0, probe.file.clone());
        if probes.borrow().len() >= PROBES_MAX {
            return None;
        }
        let open = OpenProbe { probe, answers: BTreeMap::new() };
        probes.send_modify(|probes| match position(probes, &file) {
            Ok(at) => probes[at] = open,
            Err(at) => probes.insert(at, open),
        });
        let _registration = Registration(&self.folder_probes, file.clone());
        let (expected, mut changes) = (self.probed_gateways(), probes.subscribe());
        let answered = changes
            .wait_for(|all| !position(all, &file).is_ok_and(|at| all[at].answers.len() < expected));
        drop(tokio::time::timeout(ANSWER_TIMEOUT, answered).await);
        let probes = probes.borrow();
        let problems = probes[position(&probes, &file).ok()?]
            .answers
            .values()
            .filter(|problem| !problem.is_empty());
        Some(problems.take(PROBLEMS_NAMED_MAX).cloned().collect())
    }
}
