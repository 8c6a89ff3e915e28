//! The rule about gateways that belong to different clusters.

use super::{Critical, Diagnoses};

impl Diagnoses<'_> {
    pub(super) fn check_clusters(&mut self) {
        let Some(problem) = self.survey.mixed_clusters() else { return };
        let remedy = "applications with these addresses miss keys, and write to either cluster. Correct the addresses; or \
                      if a server has founded a cluster after the loss of its data folder, stop it, export what was \
                      written to it, and replace it (docs/operate/servers.md)";
        self.add(Critical, "several_clusters", problem, remedy);
    }
}
