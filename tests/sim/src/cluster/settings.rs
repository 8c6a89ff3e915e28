//! The settings with which the servers of a cluster start.

use crate::plan::{NEWEST_LEVEL, Plan, Workload};
use rangedb_service::settings::{Bytes, Period};
use rangedb_sim_world::random;
use rangedb_types::{FeatureLevel, SupportedLevels};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

/// Members and nodes have the same port, so that a stale name can lead to the other kind of process.
pub const PEER_PORT: u16 = 8281;
pub const CLIENT_PORT: u16 = 8081;
const HTTP_PORT: u16 = 8080;
pub const ETCD_PORT: u16 = 2379;

/// The default depends on the real machine.
const MEMORY_LIMIT: Option<Bytes> = Some(Bytes(8 << 30));

/// What is installed on all machines of a cluster. A change takes effect at the next start of each server.
pub struct Installation {
    pub(super) plan: Plan,
    pub release: Cell<SupportedLevels>,
    /// The addresses for `--peers` and `--placement`, by id.
    pub members: RefCell<BTreeMap<u64, String>>,
}

impl Installation {
    pub(super) fn new(plan: &Plan) -> Self {
        let max = FeatureLevel(plan.first_level as u8);
        let release = Cell::new(SupportedLevels { max, ..SupportedLevels::THIS_RELEASE });
        Self { plan: plan.clone(), release, members: RefCell::default() }
    }

    pub(super) fn placement(&self) -> Vec<String> {
        self.members.borrow().values().cloned().collect()
    }

    pub(super) fn member(
        &self,
        id: u64,
        address: String,
        folder: &str,
    ) -> rangedb_placement::Settings {
        let mut peers = self.members.borrow().clone();
        peers.insert(id, address);
        rangedb_placement::Settings {
            id,
            data_dir: folder.into(),
            engine: rangedb_placement::Engine::BTree,
            listen: listen(PEER_PORT),
            http_listen: listen(HTTP_PORT),
            peers: peers.iter().map(|(id, address)| format!("{id}={address}")).collect(),
            region: self.plan.region_of(id).unwrap_or_default(),
            insecure: true,
            memory_limit: MEMORY_LIMIT,
            entries_per_snapshot: (!self.plan.has_default_settings)
                .then_some(self.plan.limits.entries_per_snapshot),
            ..Default::default()
        }
    }

    pub(super) fn node(
        &self,
        number: u64,
        address: String,
        folder: &str,
    ) -> rangedb_storage_node::Settings {
        let defaults = rangedb_storage_node::Settings {
            data_dir: folder.into(),
            engine: "btree".to_owned(),
            listen: listen(PEER_PORT),
            http_listen: listen(HTTP_PORT),
            advertise: Some(address),
            locality: self
                .plan
                .region_of(number)
                .map(|it| format!("region={it}"))
                .unwrap_or_default(),
            placement: self.placement(),
            insecure: true,
            memory_limit: MEMORY_LIMIT,
            // The reserve file, which is a real one, has at least this size.
            write_buffer: Some(Bytes(1 << 20)),
            read_threads: 2,
            ..Default::default()
        };
        if self.plan.has_default_settings {
            return defaults;
        }
        rangedb_storage_node::Settings {
            // The workloads have few keys.
            dead_run_keys_min: 1,
            slice_bytes: 32 << 10,
            raft_threads: self.plan.limits.raft_threads,
            raft_retain_entries: self.plan.limits.raft_retain_entries,
            raft_retain_total: Some(Bytes(self.plan.limits.raft_retain_total())),
            comparison_interval: Period(self.plan.limits.comparison_interval),
            ..defaults
        }
    }

    pub(super) fn gateway(&self, host: &str) -> rangedb_gateway::Settings {
        let defaults = rangedb_gateway::Settings {
            listen: listen(CLIENT_PORT),
            http_listen: listen(HTTP_PORT),
            advertise: Some(format!("{host}:{CLIENT_PORT}")),
            etcd_listen: self.plan.workloads.contains(&Workload::Etcd).then(|| listen(ETCD_PORT)),
            placement: self.placement(),
            insecure: true,
            memory_limit: MEMORY_LIMIT,
            ..Default::default()
        };
        if self.plan.has_default_settings {
            // Calls of the etcd port have no deadline of their own.
            let request_timeout =
                self.plan.advised_timeout().map_or(defaults.request_timeout, Period);
            return rangedb_gateway::Settings { request_timeout, ..defaults };
        }
        rangedb_gateway::Settings {
            page_bytes: Bytes(self.plan.limits.page_bytes),
            links_per_node: self.plan.limits.links_per_node,
            drain_delay: Some(Period(Duration::from_millis(*random::pick(&[0, 200])))),
            ..defaults
        }
    }

    /// For `admin config set`, in this order.
    pub(super) fn cluster_settings(&self) -> Vec<(&'static str, String)> {
        if self.plan.has_default_settings {
            return Vec::new();
        }
        let Plan { limits, retention, .. } = &self.plan;
        let mut settings = vec![
            ("transaction_lifetime_max", format!("{}s", retention.as_secs())),
            ("gc_retention", format!("{}s", retention.as_secs())),
            ("node_dead_after", format!("{}s", limits.node_dead_after.as_secs())),
        ];
        match limits.range_piece_size {
            None => settings.extend([
                ("range_merge_size", format!("{}B", limits.range_merge_size)),
                ("range_split_size", "1MiB".to_owned()),
                ("range_split_requests_per_second", (20 * self.plan.load).to_string()),
            ]),
            Some(bytes) if self.plan.first_level == NEWEST_LEVEL => {
                settings.push(("range_piece_size", format!("{bytes}B")));
            }
            // The administrator sets it after the upgrade.
            Some(_) => {}
        }
        settings
    }
}

fn listen(port: u16) -> String {
    format!("0.0.0.0:{port}")
}
