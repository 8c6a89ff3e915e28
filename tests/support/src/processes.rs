//! A cluster of separate processes on loopback, which can be killed.

use crate::child::Child;
use crate::http::HttpClient;
use crate::logs::Threshold;
use crate::network::Network;
use crate::secured::{Caller, Secured};
use crate::{admin, encryption, logs, ports, wait};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::{Client, Options};
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

/// Limit from the start of a process until it is ready, on a busy machine.
pub const READY_LIMIT: Duration = Duration::from_secs(60);
/// A clean stop takes at most ten seconds; a busy machine gets a little more.
pub const STOP_LIMIT: Duration = Duration::from_secs(15);

/// The disk capacity of a storage node, as a line of its settings, so that the fill level of the machine's disk
/// does not decide where replicas are placed.
const DISK_CAPACITY: &str = "disk_capacity = \"16GiB\"";

/// The memory limit of gateways and placement members, as small as on a busy machine.
pub const MEMORY_LIMIT_BYTES: u64 = 512 << 20;

/// The kind of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    Placement,
    Node,
    Gateway,
}

impl Kind {
    /// The name of its program.
    pub const fn program(self) -> &'static str {
        match self {
            Self::Placement => "rangedb-placement",
            Self::Node => "rangedb-storage-node",
            Self::Gateway => "rangedb-gateway",
        }
    }

    /// The name in certificates.
    pub const fn certified_name(self) -> &'static str {
        match self {
            Self::Placement => "placement",
            Self::Node => "storage-node",
            Self::Gateway => "gateway",
        }
    }
}

/// Identifies a process of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Process {
    pub kind: Kind,
    /// Starts at 1.
    pub number: usize,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", format!("{:?}", self.kind).to_lowercase(), self.number)
    }
}

/// The storage node with fault injection.
const FAULTY_NODE: &str = "rangedb-faulty-node";
/// The variable from which that node takes the bytes of a slice, for which the real program has no setting.
pub const SLICE_BYTES_VARIABLE: &str = "TEST_SLICE_BYTES";
/// All programs, built as a release with the next feature level.
const NEXT_RELEASE: &str = "rangedb-next";

/// The number of processes of each kind, additional settings of the storage nodes, and whether all connections are
/// encrypted and need an identity.
#[derive(Clone, Debug)]
pub struct Topology {
    pub placement: usize,
    pub nodes: usize,
    pub gateways: usize,
    /// Content of the settings file of the storage nodes (TOML).
    pub node_settings: String,
    /// Tests use [`ProcessCluster::caller`] for connections with other identities than the administrator's.
    pub secure: bool,
}

impl Default for Topology {
    fn default() -> Self {
        Self { placement: 3, nodes: 3, gateways: 2, node_settings: String::new(), secure: false }
    }
}

/// A server process, with what is needed to start it again.
pub struct ServerProcess {
    pub kind: Kind,
    pub number: usize,
    /// Its gRPC address.
    pub grpc: String,
    /// Its HTTP address, for metrics and health.
    pub http: String,
    pub data_dir: PathBuf,
    pub log: PathBuf,
    pub arguments: Vec<String>,
    /// RangeDB variables in its environment.
    pub environment: Vec<(String, String)>,
    /// Calls its HTTP address.
    pub http_client: HttpClient,
    /// True if it is started as the next release.
    pub is_next: bool,
    /// The folder with the programs of another commit, which are started instead of this one's.
    pub program_dir: Option<PathBuf>,
    /// Limit of open files; `None`: the limit of the test itself.
    pub open_files_max: Option<u32>,
    /// With fault injection: other processes connect through a proxy of this network.
    network: Option<Network>,
    child: Option<Child>,
}

impl ServerProcess {
    pub const fn process(&self) -> Process {
        Process { kind: self.kind, number: self.number }
    }

    /// The name used in messages.
    pub fn name(&self) -> String {
        self.process().to_string()
    }

    fn program(&self) -> &'static str {
        let is_scaled = self.environment.iter().any(|(name, _)| name == SLICE_BYTES_VARIABLE);
        let faulty = self.kind == Kind::Node && (self.network.is_some() || is_scaled);
        if faulty { FAULTY_NODE } else { self.kind.program() }
    }

    pub fn start(&mut self) -> Result<()> {
        ensure!(self.child.is_none(), "{} already runs", self.name());
        let (program, arguments) = if self.is_next {
            let program = [self.kind.program().to_owned()];
            (NEXT_RELEASE, program.iter().chain(&self.arguments).cloned().collect())
        } else {
            (self.program(), self.arguments.clone())
        };
        let program = self.program_dir.clone().unwrap_or_default().join(program);
        let (program, files) = (program.to_string_lossy(), self.open_files_max);
        let child = Child::spawn_in(&program, &arguments, &self.environment, files, &self.log)?;
        if let Some(network) = &self.network {
            network.register(self.process(), child.id());
        }
        self.child = Some(child);
        Ok(())
    }

    /// Restarts it with the program of the next release or of this one, as in a rolling upgrade.
    pub async fn restart_as(&mut self, is_next: bool) -> Result<()> {
        self.stop().await?;
        self.is_next = is_next;
        self.start()?;
        self.wait_until_ready().await
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) -> Result<()> {
        let name = self.name();
        let mut child = self.child.take().with_context(|| format!("{name} does not run"))?;
        child.kill()
    }

    /// Sends SIGTERM; it must exit with code 0.
    pub async fn stop(&mut self) -> Result<()> {
        let name = self.name();
        let mut child = self.child.take().with_context(|| format!("{name} does not run"))?;
        let status = child.terminate(STOP_LIMIT).await?;
        ensure!(status.success(), "{name} did not stop cleanly: {status}");
        Ok(())
    }

    /// The running process.
    pub fn child(&mut self) -> Result<&mut Child> {
        let name = self.name();
        self.child.as_mut().with_context(|| format!("{name} does not run"))
    }

    /// Waits until it exits by itself, which must be with an error.
    pub async fn wait_for_failure(&mut self, limit: Duration) -> Result<()> {
        let name = self.name();
        let mut child = self.child.take().with_context(|| format!("{name} does not run"))?;
        let status = child.wait_for_exit(limit).await?;
        ensure!(!status.success(), "{name} exited with code 0");
        Ok(())
    }

    pub const fn is_started(&self) -> bool {
        self.child.is_some()
    }

    /// Waits until it reports that it is ready.
    pub async fn wait_until_ready(&mut self) -> Result<()> {
        let name = self.name();
        let child = self.child.as_mut().with_context(|| format!("{name} does not run"))?;
        let (http, client) = (&self.http, &self.http_client);
        wait::until(&format!("{name} is ready"), READY_LIMIT, async || {
            child.is_running()?;
            client.check_ready(http).await
        })
        .await
    }
}

/// A cluster of server processes.
pub struct ProcessCluster {
    folder: Option<TempDir>,
    pub placement: Vec<ServerProcess>,
    pub nodes: Vec<ServerProcess>,
    pub gateways: Vec<ServerProcess>,
    node_settings: PathBuf,
    network: Option<Network>,
    secured: Option<Secured>,
    finished: bool,
}

impl ProcessCluster {
    /// As [`Self::start`], with proxies that can cut links, and nodes whose disks can be slowed down.
    pub async fn start_with_faults(topology: Topology) -> Result<Self> {
        Self::prepare_with_faults(&topology)?.start_all().await
    }

    /// As [`Self::prepare`], for a cluster like that of [`Self::start_with_faults`].
    pub fn prepare_with_faults(topology: &Topology) -> Result<Self> {
        Self::prepare_with(topology, Some(Network::default()))
    }

    /// Starts all processes and waits until they are ready.
    pub async fn start(topology: Topology) -> Result<Self> {
        Self::prepare(&topology)?.start_all().await
    }

    /// Starts every process of a prepared cluster and waits until they are ready.
    pub async fn start_all(mut self) -> Result<Self> {
        for server in self.servers() {
            server.start()?;
        }
        self.wait_until_ready().await?;
        if let Some(secured) = &self.secured {
            secured.create_admin(&self.placement[0].data_dir, &self.gateways[0].grpc).await?;
        }
        Ok(self)
    }

    /// Chooses folders and addresses without starting anything.
    pub fn prepare(topology: &Topology) -> Result<Self> {
        Self::prepare_with(topology, None)
    }

    fn prepare_with(topology: &Topology, network: Option<Network>) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("rangedb-test-").tempdir()?;
        let node_settings = folder.path().join("node.toml");
        let mut settings = format!("{DISK_CAPACITY}\n{}", topology.node_settings);
        if !settings.contains("engine =") {
            settings.insert_str(0, &format!("engine = {:?}\n", crate::engine()));
        }
        std::fs::write(&node_settings, encryption::settings_line(folder.path())? + &settings)?;
        let secured = topology.secure.then(|| Secured::prepare(folder.path())).transpose()?;
        let mut cluster = Self {
            folder: Some(folder),
            placement: Vec::new(),
            nodes: Vec::new(),
            gateways: Vec::new(),
            node_settings,
            network,
            secured,
            finished: false,
        };
        for _ in 0..topology.placement {
            let server = cluster.new_server(Kind::Placement, cluster.placement.len() + 1)?;
            cluster.placement.push(server);
        }
        let peers: Vec<String> = cluster
            .placement
            .iter()
            .map(|server| format!("{}={}", server.number, server.grpc))
            .collect();
        for server in &mut cluster.placement {
            let id = server.number.to_string();
            server.arguments.extend(["--id".to_owned(), id, "--peers".to_owned(), peers.join(",")]);
        }
        for _ in 0..topology.nodes {
            cluster.add_node()?;
        }
        for _ in 0..topology.gateways {
            let mut server = cluster.new_server(Kind::Gateway, cluster.gateways.len() + 1)?;
            server.arguments.extend(["--placement".to_owned(), cluster.placement_addresses()]);
            cluster.gateways.push(server);
        }
        Ok(cluster)
    }

    /// Adds a storage node without starting it.
    pub fn add_node(&mut self) -> Result<&mut ServerProcess> {
        let mut server = self.new_server(Kind::Node, self.nodes.len() + 1)?;
        let settings = self.node_settings.display().to_string();
        server.arguments.extend(["--placement".to_owned(), self.placement_addresses()]);
        server.arguments.extend(["--config".to_owned(), settings]);
        self.nodes.push(server);
        self.nodes.last_mut().context("just added")
    }

    /// Adds a placement member without starting it; it must still be added to the quorum.
    pub fn add_placement(&mut self) -> Result<&mut ServerProcess> {
        let number = self.placement.len() + 1;
        let mut server = self.new_server(Kind::Placement, number)?;
        let members = self.placement.iter().chain([&server]);
        let peers: Vec<_> = members.map(|it| format!("{}={}", it.number, it.grpc)).collect();
        let id = number.to_string();
        server.arguments.extend(["--id".to_owned(), id, "--peers".to_owned(), peers.join(",")]);
        self.placement.push(server);
        self.placement.last_mut().context("just added")
    }

    fn new_server(&self, kind: Kind, number: usize) -> Result<ServerProcess> {
        let name = format!("{}-{number}", kind.program());
        let (listen, http) = (ports::free_address()?, ports::free_address()?);
        let data_dir = self.folder().join(&name);
        let mut arguments: Vec<String> =
            ["--listen", &listen, "--http-listen", &http, "--log-format", "json"]
                .map(str::to_owned)
                .to_vec();
        let network = self.network.clone();
        // No process of the cluster connects to a gateway.
        let grpc = match network.as_ref().filter(|_| kind != Kind::Gateway) {
            Some(network) => network.proxy(Process { kind, number }, &listen)?,
            None => listen.clone(),
        };
        if grpc != listen {
            arguments.extend(["--advertise".to_owned(), grpc.clone()]);
        }
        if kind != Kind::Gateway {
            arguments.extend(["--data-dir".to_owned(), data_dir.display().to_string()]);
        }
        if kind != Kind::Node {
            let mut text = format!("memory_limit = \"{MEMORY_LIMIT_BYTES}\"\n");
            let mut settings = self.folder().join("server.toml");
            if kind == Kind::Placement && encryption::is_on() {
                text += &encryption::settings_line(self.folder())?;
                settings.set_file_name("placement.toml");
            }
            std::fs::write(&settings, text)?;
            arguments.extend(["--config".to_owned(), settings.display().to_string()]);
        }
        if kind == Kind::Placement && crate::engine() != "rocksdb" {
            arguments.extend(["--engine", "btree"].map(str::to_owned));
        }
        let mut http_client = HttpClient::default();
        if let Some(secured) = &self.secured {
            let certificates = secured.certificates.folder_of(kind.certified_name());
            arguments.extend(["--certs-dir".to_owned(), certificates.display().to_string()]);
            http_client = secured.https()?;
        }
        let log = self.folder().join(format!("{name}.log"));
        let environment = Vec::new();
        let (is_next, open_files_max, child) = (false, None, None);
        Ok(ServerProcess {
            kind,
            number,
            grpc,
            http,
            data_dir,
            log,
            arguments,
            environment,
            http_client,
            is_next,
            program_dir: None,
            open_files_max,
            network,
            child,
        })
    }

    /// The network, which can cut links. Fails unless the cluster was started by [`Self::start_with_faults`].
    pub fn network(&self) -> Result<Network> {
        self.network
            .clone()
            .context("there are no proxies: start the cluster with start_with_faults")
    }

    /// What tests know about a secured cluster.
    pub fn secured(&self) -> Result<&Secured> {
        self.secured.as_ref().context("start the cluster with `secure: true`")
    }

    /// An administrator of a secured cluster, connected to a gateway.
    pub async fn caller(&self, gateway: usize) -> Result<Caller> {
        let secured = self.secured()?;
        let caller = secured.connect(&self.gateways[gateway].grpc, None).await?;
        Ok(caller.with(&secured.admin_key()))
    }

    /// The folder of this cluster's data and logs.
    ///
    /// # Panics
    /// Never: the folder exists until the cluster is dropped.
    pub fn folder(&self) -> &Path {
        self.folder.as_ref().expect("it exists until the cluster is dropped").path()
    }

    /// The addresses of all placement members, in the format of the flag.
    pub fn placement_addresses(&self) -> String {
        self.placement.iter().map(|server| server.grpc.as_str()).collect::<Vec<_>>().join(",")
    }

    /// All processes in start order.
    pub fn servers(&mut self) -> impl Iterator<Item = &mut ServerProcess> {
        self.placement.iter_mut().chain(&mut self.nodes).chain(&mut self.gateways)
    }

    /// Waits until every started process is ready.
    pub async fn wait_until_ready(&mut self) -> Result<()> {
        for server in self.servers().filter(|server| server.is_started()) {
            server.wait_until_ready().await?;
        }
        Ok(())
    }

    /// Waits until every range has replicas on all nodes of this cluster (at most three).
    pub async fn wait_until_replicated(&self) -> Result<()> {
        let voters = self.nodes.iter().filter(|node| node.is_started()).count().min(3);
        admin::wait_until_replicated(&self.client().await?, voters).await
    }

    /// The addresses of the gateways.
    pub fn endpoints(&self) -> Vec<String> {
        self.gateways.iter().map(|server| server.grpc.clone()).collect()
    }

    /// A client of all gateways; an administrator if the cluster is secured.
    pub async fn client(&self) -> Result<Client> {
        self.connect(self.endpoints()).await
    }

    async fn connect(&self, endpoints: Vec<String>) -> Result<Client> {
        let credentials = self.secured.as_ref().map(Secured::credentials).transpose()?;
        let (credentials, options) = (credentials.unwrap_or_default(), Options::default());
        Ok(Client::connect_as(endpoints, &credentials, options).await?)
    }

    /// A client of one gateway.
    pub async fn client_of(&self, gateway: usize) -> Result<Client> {
        self.connect(vec![self.gateways[gateway].grpc.clone()]).await
    }

    /// Checks the logs (a WARN or ERROR that contains none of `allowed` fails), then stops all processes; each must
    /// exit with code 0 and without logging an ERROR. No secret that a test has used may be in a log or in placement's
    /// data.
    pub async fn finish(mut self, allowed: &[&str]) -> Result<()> {
        self.check_logs(Threshold::Warn, allowed)?;
        let started = self.gateways.iter_mut().chain(&mut self.nodes).chain(&mut self.placement);
        for server in started.filter(|server| server.is_started()) {
            server.stop().await?;
        }
        self.check_logs(Threshold::Error, allowed)?;
        if let Some(secured) = &self.secured {
            let servers = self.placement.iter().chain(&self.nodes).chain(&self.gateways);
            // Placement's records have only hashes.
            let folders = self.placement.iter().map(|server| &server.data_dir);
            let mut paths = servers.map(|server| &server.log).chain(folders);
            paths.try_for_each(|path| secured.secrets.check_files(path))?;
        }
        self.finished = true;
        Ok(())
    }

    fn check_logs(&mut self, threshold: Threshold, allowed: &[&str]) -> Result<()> {
        let unexpected = self.unexpected_log_lines(threshold, allowed)?;
        ensure!(unexpected.is_empty(), "unexpected in the logs:\n{}", unexpected.join("\n"));
        Ok(())
    }

    fn unexpected_log_lines(
        &mut self,
        threshold: Threshold,
        allowed: &[&str],
    ) -> Result<Vec<String>> {
        let mut found = Vec::new();
        for server in self.servers().filter(|server| server.log.exists()) {
            let name = server.name();
            let lines = logs::unexpected_lines(&server.log, threshold, allowed)?;
            found.extend(lines.into_iter().map(|line| format!("{name}: {line}")));
        }
        Ok(found)
    }
}

impl Drop for ProcessCluster {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        if let Ok(unexpected) = self.unexpected_log_lines(Threshold::Warn, &[]) {
            eprintln!("unexpected in the logs:\n{}", unexpected.join("\n"));
        }
        if let Some(folder) = self.folder.take() {
            eprintln!("the cluster's folder was kept: {}", folder.keep().display());
        }
    }
}
