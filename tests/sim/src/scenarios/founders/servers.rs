//! Processes of `rangedb-cli server` with one command line, their supervisor, and the check of what they have founded.

use crate::journal::{self, announce};
use anyhow::{Result, ensure};
use rangedb_cli_server::server::{ServerProcess, Settings};
use rangedb_client::{Client, Credentials, Options};
use rangedb_service::server::Running as _;
use rangedb_sim_disk::SimDisk;
use rangedb_sim_world::Machine;
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

pub const FOUNDERS: usize = 3;
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

pub struct SupervisedServer {
    /// Of its host and its data folder.
    pub name: &'static str,
    pub machine: Cell<Machine>,
    pub disk: Rc<SimDisk>,
    founders: Vec<String>,
    process: RefCell<Weak<ServerProcess>>,
    sigterm: RefCell<CancellationToken>,
    failure: RefCell<Option<String>>,
}

impl SupervisedServer {
    pub fn address(&self) -> String {
        format!("{}:8281", self.name)
    }

    fn settings(&self) -> Settings {
        let settings = json!({
            "cluster_init": true,
            "peers": self.founders,
            "peer_address": self.address(),
            "client_address": format!("{}:8081", self.name),
            "data_dir": self.name,
            "insecure": true,
            "memory_limit": "8GiB",
            "placement": {"engine": "btree"},
            "storage_node": {"engine": "btree", "write_buffer": "1MiB", "read_threads": 2},
        });
        serde_json::from_value(settings).expect("the settings are valid")
    }

    /// Does nothing if it runs.
    pub fn start(self: &Rc<Self>) {
        let (server, machine) = (Rc::clone(self), self.machine.get());
        if machine.is_running() {
            return;
        }
        self.disk.crash();
        self.sigterm.take();
        machine.set_disk(self.disk.clone());
        machine.start(async move {
            let failure = Box::pin(server.serve()).await.err();
            server.failure.replace(failure);
        });
    }

    async fn serve(&self) -> Result<(), String> {
        let started = ServerProcess::start(self.settings()).await;
        let process = Rc::new(started.map_err(|error| error.to_string())?);
        self.process.replace(Rc::downgrade(&process));
        let sigterm = self.sigterm.borrow().clone();
        let failure = sigterm.run_until_cancelled(process.failure()).await;
        let process = Rc::into_inner(process).expect("other references are weak");
        process.stop().await.map_err(|error| error.to_string())?;
        failure.map_or(Ok(()), Err)
    }

    pub async fn stop(&self) {
        self.sigterm.borrow().cancel();
        while self.machine.get().is_running() {
            sleep(CHECK_INTERVAL).await;
        }
    }

    pub fn power_off(&self) {
        self.machine.get().power_off();
        self.disk.lose_power();
        self.process.take();
    }

    pub fn is_ready(&self) -> bool {
        self.process.borrow().upgrade().is_some_and(|process| process.is_ready())
    }

    fn read(&self, file: &str) -> Option<Value> {
        serde_json::from_slice(&std::fs::read(format!("{}/{file}", self.name)).ok()?).ok()
    }
}

/// The founders, and after them the servers that are not in their list.
pub struct ServerSet {
    pub servers: Vec<Rc<SupervisedServer>>,
    has_lost_folder: Cell<bool>,
    /// The id of the cluster, and the store id of each member. None of them may ever change.
    identities: RefCell<BTreeMap<String, Value>>,
}

impl ServerSet {
    pub fn new(name: &str, count: usize) -> Self {
        Self::with_founders(name, count, FOUNDERS)
    }

    pub fn with_founders(name: &str, count: usize, founders: usize) -> Self {
        let founders: Vec<_> = (0..founders).map(|at| format!("{name}-{at}:8281")).collect();
        let server = |at| {
            let machine = Machine::new(format!("{name}-{at}"));
            let (name, disk) = (machine.name(), SimDisk::new(machine.name()));
            disk.share();
            let (machine, founders) = (Cell::new(machine), founders.clone());
            let (process, sigterm, failure) = Default::default();
            Rc::new(SupervisedServer { name, machine, disk, founders, process, sigterm, failure })
        };
        let (has_lost_folder, identities) = Default::default();
        Self { servers: (0..count).map(server).collect(), has_lost_folder, identities }
    }

    /// Checks the servers and restarts failed ones during `work`, and switches them off afterwards.
    pub async fn supervise<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        loop {
            let result = tokio::time::timeout(CHECK_INTERVAL, &mut work).await;
            self.check_identities();
            self.restart_failed();
            if let Ok(result) = result {
                self.servers.iter().for_each(|server| server.power_off());
                return result;
            }
        }
    }

    fn restart_failed(&self) {
        for server in self.servers.iter().filter(|it| !it.machine.get().is_running()) {
            let Some(reason) = server.failure.take() else { continue };
            let event = format!("{} has ended: {reason}", server.name);
            if !self.has_lost_folder.get() {
                journal::fail("server", &[], event);
            }
            announce(event);
            server.start();
        }
    }

    /// A server stores its place once its cluster has a leader, and the quorum has accepted its member.
    fn check_identities(&self) {
        for server in &self.servers {
            let Some(place) = server.read("server.json") else { continue };
            let id = &place["member_id"];
            let member = server.read("placement/RANGEDB");
            let member = member.filter(|it| !id.is_null() && it["node_id"] == *id);
            let store = member.map(|it| (format!("member {id}"), it["store_id"].clone()));
            let cluster = ("cluster".to_owned(), place["cluster_id"].clone());
            for (what, found) in [cluster].into_iter().chain(store) {
                let mut identities = self.identities.borrow_mut();
                let first = identities.entry(what.clone()).or_insert_with(|| found.clone());
                if *first != found {
                    let name = server.name;
                    journal::fail(
                        "founders",
                        &[],
                        format!("{name} has a second {what}: {found} after {first}"),
                    );
                }
            }
        }
    }

    pub fn lose_folder(&self, server: &SupervisedServer) {
        announce(format_args!("{} loses its folder", server.name));
        self.check_identities();
        self.has_lost_folder.set(true);
        server.power_off();
        server.disk.wipe();
    }

    pub fn start_all(&self) {
        self.servers.iter().for_each(SupervisedServer::start);
    }

    pub fn check_ready(&self) -> Result<()> {
        for server in &self.servers {
            ensure!(server.is_ready(), "{} is not ready", server.name);
        }
        Ok(())
    }

    /// With the default options.
    pub fn client(&self) -> Client {
        let endpoints = self.servers.iter().map(|it| format!("{}:8081", it.name));
        Client::connect_lazy(endpoints, &Credentials::default(), Options::default())
            .expect("the endpoints are valid")
    }
}
