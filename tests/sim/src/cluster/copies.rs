//! Copies of all data folders of a cluster from one instant. Putting them back takes the cluster back in time.

use super::Cluster;
use super::server::Server;
use crate::excuses::Cause;
use crate::journal::{self, announce};
use futures::future::join_all;
use rangedb_sim_disk::SimDisk;
use std::rc::Rc;
use tokio::sync::MutexGuard;

pub struct Copies<'a> {
    cluster: &'a Cluster,
    disks: Vec<(Rc<Server>, Rc<SimDisk>)>,
    /// The copies fit only as long as the cluster has the same servers.
    _membership: MutexGuard<'a, ()>,
}

impl<'a> Copies<'a> {
    pub async fn take(cluster: &'a Cluster) -> Self {
        let membership = cluster.membership.lock().await;
        announce(format_args!("all folders of cluster {} are copied", cluster.name));
        let copy = |server: Rc<Server>| {
            let disk = server.disk().copy_to(format!("{server}-earlier"));
            (server, disk)
        };
        Self {
            cluster,
            disks: cluster.servers().into_iter().map(copy).collect(),
            _membership: membership,
        }
    }

    /// Also restarts the gateways.
    pub async fn put_back(self) {
        let _claims = join_all(self.disks.iter().map(|(server, _)| server.claim())).await;
        announce(format_args!("all folders of cluster {} are put back", self.cluster.name));
        let _fault = Cause::Fault.begin();
        journal::count(journal::FAULTS, 1);
        for (server, copy) in &self.disks {
            server.kill();
            server.disk().restore_from(copy);
            server.start();
        }
    }
}
