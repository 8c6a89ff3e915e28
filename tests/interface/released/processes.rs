//! The processes that run on unpacked folders, at new addresses.

use super::archive::{self, Folders, Layout, MEMBERS, NODES, SERVERS, files};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::Credentials;
use rangedb_tests::child::{self, Child, Output};
use rangedb_tests::logs::{self, Threshold};
use rangedb_tests::ports;
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

pub const CLI: &str = "rangedb-cli";
pub const LIMIT: Duration = Duration::from_secs(90);

pub fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// Runs `rangedb-cli`, which must succeed.
pub async fn cli(arguments: &[&str]) -> Result<Output> {
    let output = child::run(CLI, &words(arguments), LIMIT).await?;
    ensure!(output.code == Some(0), "{arguments:?}: {output:?}");
    Ok(output)
}

/// Runs `rangedb-cli migrate`. Returns true if there was something to do.
pub async fn migrate(folders: &Folders, name: &str) -> Result<bool> {
    let output = cli(&["migrate", &folders.text(name)]).await?;
    let is_migrated = output.stdout.starts_with("migrated ");
    ensure!(is_migrated || output.stdout.starts_with("nothing to do: "), "{output:?}");
    Ok(is_migrated)
}

/// A command line, and the process that runs it. Dropping this kills it.
pub struct Process {
    /// Also that of its data folder.
    pub name: &'static str,
    /// Its address for clients, if it serves them.
    pub endpoint: Option<String>,
    /// The folder of its program; empty for today's.
    pub program_dir: PathBuf,
    log: PathBuf,
    data_dir: PathBuf,
    program: &'static str,
    arguments: Vec<String>,
    child: Option<Child>,
}

impl Process {
    fn new(
        folders: &Folders,
        name: &'static str,
        program: &'static str,
        arguments: &[&str],
    ) -> Result<Self> {
        let mut arguments = words(arguments);
        arguments.extend(words(&[
            "--http-listen",
            &ports::free_address()?,
            "--log-format",
            "json",
        ]));
        if name != "gateway" {
            arguments.extend(words(&["--data-dir", &folders.text(name)]));
        }
        let (log, data_dir) = (folders.path(&format!("{name}.log")), folders.path(name));
        let program_dir = PathBuf::new();
        Ok(Self {
            name,
            endpoint: None,
            program_dir,
            log,
            data_dir,
            program,
            arguments,
            child: None,
        })
    }

    pub fn start(&mut self) -> Result<()> {
        ensure!(self.child.is_none(), "{} runs already", self.name);
        let program = self.program_dir.join(self.program);
        self.child = Some(Child::spawn(&program.to_string_lossy(), &self.arguments, &self.log)?);
        Ok(())
    }

    pub const fn is_started(&self) -> bool {
        self.child.is_some()
    }

    /// Sends SIGTERM; it must exit with code 0.
    pub async fn stop(&mut self) -> Result<()> {
        let status = self.child.take().context("it does not run")?.terminate(LIMIT).await?;
        ensure!(status.success(), "{}: {status}", self.name);
        Ok(())
    }

    /// Waits until it ends with an error. Returns its last line, and removes its log.
    pub async fn wait_for_failure(&mut self) -> Result<String> {
        let status = self.child.as_mut().context("it does not run")?.wait_for_exit(LIMIT).await?;
        let log = std::fs::read_to_string(&self.log)?;
        ensure!(status.code().is_some_and(|code| code != 0) && !log.contains("panicked"), "{log}");
        self.child = None;
        std::fs::remove_file(&self.log)?;
        Ok(log.lines().last().unwrap_or_default().to_owned())
    }

    /// Starts it. It must end, name the command that migrates its folder, and change nothing.
    pub async fn check_is_refused(&self) -> Result<()> {
        let before = files(&self.data_dir)?;
        let output = child::run(self.program, &self.arguments, LIMIT).await?;
        let last_line = output.stderr.lines().last().unwrap_or_default();
        let command = format!("`rangedb-cli migrate {}`", self.data_dir.display());
        ensure!(output.code.is_some_and(|code| code != 0), "{output:?}");
        ensure!(last_line.contains(&command) && !output.stderr.contains("damage"), "{output:?}");
        ensure!(files(&self.data_dir)? == before, "{} was changed", self.name);
        Ok(())
    }
}

/// All processes of one database. None runs at first.
pub struct Processes {
    pub all: Vec<Process>,
    /// Only a database with users has TLS.
    pub certs: Option<PathBuf>,
    pub credentials: Credentials,
    /// The address of the etcd port, if there is one.
    pub etcd: Option<String>,
    /// A seat keeps its peer address, so the servers of an archive can run for only one test at a time.
    _lock: Option<File>,
}

impl Processes {
    fn new(all: Vec<Process>, etcd: Option<String>, lock: Option<File>) -> Self {
        Self { all, certs: None, credentials: Credentials::default(), etcd, _lock: lock }
    }

    pub async fn of(folders: &Folders) -> Result<Self> {
        match folders.layout() {
            Layout::Dev => Self::dev(folders),
            Layout::Cluster => Self::cluster(folders).await,
            Layout::Servers => Self::servers(folders),
        }
    }

    /// `dev` in the folder `dev`, which may be new.
    pub fn dev(folders: &Folders) -> Result<Self> {
        let (address, expected) = (ports::free_address()?, &folders.expected);
        let mut dev = Process::new(folders, "dev", CLI, &["dev", "--listen", &address])?;
        dev.endpoint = Some(address);
        if let Some(engine) = &expected.engine {
            dev.arguments.extend(words(&["--engine", engine]));
        }
        if expected.is_encrypted {
            dev.arguments.extend(words(&["--encryption-key-file", &folders.text("master.keys")]));
        }
        let mut etcd = None;
        if let Some(store) = &expected.etcd {
            let port = etcd.insert(ports::free_address()?);
            dev.arguments.extend(words(&["--etcd-listen", port, "--etcd-store", &store.prefix]));
        }
        Ok(Self::new(vec![dev], etcd, None))
    }

    /// Three members of placement, three storage nodes and a gateway; with new certificates if there are users.
    async fn cluster(folders: &Folders) -> Result<Self> {
        let mut processes = Self::new(Vec::new(), None, None);
        let members = [ports::free_address()?, ports::free_address()?, ports::free_address()?];
        let peers = format!("1={},2={},3={}", members[0], members[1], members[2]);
        for ((name, address), id) in MEMBERS.into_iter().zip(&members).zip(["1", "2", "3"]) {
            let own = ["--listen", address, "--id", id, "--peers", &peers];
            processes.all.push(Process::new(folders, name, "rangedb-placement", &own)?);
        }
        let placement = members.join(",");
        for name in NODES {
            let own = ["--listen", &ports::free_address()?, "--placement", &placement];
            processes.all.push(Process::new(folders, name, "rangedb-storage-node", &own)?);
        }
        let address = ports::free_address()?;
        let own = ["--listen", &address, "--placement", &placement];
        let gateway = Process::new(folders, "gateway", "rangedb-gateway", &own)?;
        processes.all.push(Process { endpoint: Some(address), ..gateway });
        if let Some(users) = &folders.expected.users {
            let certs = folders.text("certs");
            cli(&["cert", "create-ca", "--certs-dir", &certs]).await?;
            cli(&["cert", "create-node", "--certs-dir", &certs]).await?;
            for process in &mut processes.all {
                process.arguments.extend(words(&["--certs-dir", &certs]));
            }
            processes.credentials =
                Credentials::default().with_certs_dir(&certs)?.with_api_key(&users.admin_key)?;
            processes.certs = Some(certs.into());
        }
        Ok(processes)
    }

    /// Three servers with their first command lines.
    fn servers(folders: &Folders) -> Result<Self> {
        let lock = File::open(archive::file(&folders.name))?;
        lock.lock()?;
        let (peers, mut all) = (&folders.expected.peers, Vec::new());
        for (peer, name) in peers.iter().zip(SERVERS) {
            let address = ports::free_address()?;
            let role =
                if *peer == peers[0] { vec!["--cluster-init"] } else { vec!["--join", &peers[0]] };
            let own =
                ["--peer-address", peer, "--client-address", &address, "--locality", "region=east"];
            let server =
                Process::new(folders, name, CLI, &[&["server"], &role[..], &own].concat())?;
            all.push(Process { endpoint: Some(address), ..server });
        }
        Ok(Self::new(all, None, Some(lock)))
    }

    pub fn named(&mut self, name: &str) -> Result<&mut Process> {
        self.all.iter_mut().find(|it| it.name == name).with_context(|| format!("no {name}"))
    }

    pub fn start_all(&mut self) -> Result<()> {
        self.all.iter_mut().try_for_each(Process::start)
    }

    /// Checks that the started processes still run and have logged no error. They warn of each other's old addresses.
    pub fn check(&mut self) -> Result<()> {
        let allowed = [logs::PEER_LOST, &["ready grpc="]].concat();
        for Process { name, child, log, .. } in &mut self.all {
            let Some(child) = child else { continue };
            let errors = logs::unexpected_lines(log, Threshold::Error, &allowed)?;
            ensure!(errors.is_empty(), "{name}: {errors:#?}");
            child.is_running()?;
        }
        Ok(())
    }

    /// Checks the processes, and kills them.
    pub fn kill(&mut self) -> Result<()> {
        self.check()?;
        self.all.iter_mut().filter_map(|it| it.child.take()).try_for_each(|mut it| it.kill())
    }
}

impl Drop for Processes {
    /// Only a test that fails leaves processes running.
    fn drop(&mut self) {
        for process in self.all.iter().filter(|it| it.is_started()) {
            let text = std::fs::read_to_string(&process.log).unwrap_or_default();
            let lines: Vec<_> = text.lines().collect();
            eprintln!("{}:\n{}", process.name, lines[lines.len().saturating_sub(15)..].join("\n"));
        }
    }
}
