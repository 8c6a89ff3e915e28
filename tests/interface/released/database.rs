//! Runs today's programs on unpacked folders, at new addresses.

use super::archive::{Folders, MEMBERS, NODES};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::{Client, Credentials, Options};
use rangedb_tests::child::{self, Child, Output};
use rangedb_tests::logs::{self, Threshold};
use rangedb_tests::{ports, wait};
use std::path::PathBuf;
use std::time::Duration;

pub const CLI: &str = "rangedb-cli";
pub const NODE: &str = "rangedb-storage-node";
pub const PLACEMENT: &str = "rangedb-placement";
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

/// The arguments of a server that listens at `address`, followed by `more`.
pub fn listening(address: &str, more: &[&str]) -> Result<Vec<String>> {
    let http = ports::free_address()?;
    let listen = ["--listen", address, "--http-listen", &http, "--log-format", "json"];
    Ok(words(&[more, &listen].concat()))
}

/// Running processes. Dropping this kills them.
pub struct Database {
    pub address: String,
    /// Exists only if the database has users.
    pub certs: PathBuf,
    /// The address of the etcd port, if there is one.
    pub etcd: Option<String>,
    pub client: Client,
    processes: Processes,
}

#[derive(Default)]
struct Processes(Vec<(Child, PathBuf)>);

impl Processes {
    fn spawn(&mut self, program: &str, arguments: &[String], log: PathBuf) -> Result<()> {
        self.0.push((Child::spawn(program, arguments, &log)?, log));
        Ok(())
    }

    fn log_ends(&self) -> String {
        let end = |(_, log): &(Child, PathBuf)| {
            let text = std::fs::read_to_string(log).unwrap_or_default();
            let lines: Vec<_> = text.lines().collect();
            format!("{}:\n{}\n", log.display(), lines[lines.len().saturating_sub(10)..].join("\n"))
        };
        self.0.iter().map(end).collect()
    }
}

impl Database {
    /// Starts `dev` in the folder `dev`, which may be new.
    pub async fn dev(folders: &Folders) -> Result<Self> {
        let (address, mut processes) = (ports::free_address()?, Processes::default());
        let mut arguments = listening(&address, &["dev", "--data-dir", &folders.text("dev")])?;
        let expected = &folders.expected;
        if let Some(engine) = &expected.engine {
            arguments.extend(words(&["--engine", engine]));
        }
        if expected.is_encrypted {
            arguments.extend(words(&["--encryption-key-file", &folders.text("master.keys")]));
        }
        let mut etcd = None;
        if let Some(store) = &expected.etcd {
            let port = etcd.insert(ports::free_address()?);
            arguments.extend(words(&["--etcd-listen", port, "--etcd-store", &store.prefix]));
        }
        processes.spawn(CLI, &arguments, folders.path("dev.log"))?;
        let database = Self::connect(folders, address, Credentials::default(), processes).await?;
        Ok(Self { etcd, ..database })
    }

    /// Starts three members of placement, three storage nodes and a gateway; with new certificates if there are users.
    pub async fn cluster(folders: &Folders) -> Result<Self> {
        let (certs, mut credentials) = (folders.text("certs"), Credentials::default());
        let mut security = Vec::new();
        if let Some(users) = &folders.expected.users {
            security = vec!["--certs-dir", &certs];
            cli(&["cert", "create-ca", "--certs-dir", &certs]).await?;
            cli(&["cert", "create-node", "--certs-dir", &certs]).await?;
            credentials = credentials.with_certs_dir(&certs)?.with_api_key(&users.admin_key)?;
        }
        let members = [ports::free_address()?, ports::free_address()?, ports::free_address()?];
        let peers = format!("1={},2={},3={}", members[0], members[1], members[2]);
        let (placement, address) = (members.join(","), ports::free_address()?);
        let mut processes = Processes::default();
        let mut spawn = |program, name: &str, address: &str, more: &[&str]| {
            let arguments = listening(address, &[more, &security].concat())?;
            processes.spawn(program, &arguments, folders.path(&format!("{name}.log")))
        };
        for ((name, address), id) in MEMBERS.into_iter().zip(&members).zip(["1", "2", "3"]) {
            let more = ["--data-dir", &folders.text(name), "--id", id, "--peers", &peers];
            spawn(PLACEMENT, name, address, &more)?;
        }
        for name in NODES {
            let more = ["--data-dir", &folders.text(name), "--placement", &placement];
            spawn(NODE, name, &ports::free_address()?, &more)?;
        }
        spawn("rangedb-gateway", "gateway", &address, &["--placement", &placement])?;
        Self::connect(folders, address, credentials, processes).await
    }

    /// Starts three servers with their first command lines. A seat keeps its peer address, so only one test may call this
    /// for an archive.
    pub async fn servers(folders: &Folders) -> Result<Self> {
        let (peers, mut processes) = (&folders.expected.peers, Processes::default());
        let mut address = String::new();
        for (peer, name) in peers.iter().zip(["server-1", "server-2", "server-3"]) {
            address = ports::free_address()?;
            let (data, http) = (folders.text(name), ports::free_address()?);
            let role =
                if *peer == peers[0] { vec!["--cluster-init"] } else { vec!["--join", &peers[0]] };
            let own =
                ["--peer-address", peer, "--client-address", &address, "--http-listen", &http];
            let more = ["--data-dir", &data, "--locality", "region=east", "--log-format", "json"];
            let arguments = words(&[&["server"], &role[..], &own, &more].concat());
            processes.spawn(CLI, &arguments, folders.path(&format!("{name}.log")))?;
        }
        Self::connect(folders, address, Credentials::default(), processes).await
    }

    async fn connect(
        folders: &Folders,
        address: String,
        credentials: Credentials,
        processes: Processes,
    ) -> Result<Self> {
        let connected = wait::until("the database serves", LIMIT, async || {
            let client = Client::connect_as([&address], &credentials, Options::default()).await?;
            client.get("a/probe").await?;
            Ok(client.with_timeout(LIMIT))
        });
        let client = connected.await.with_context(|| processes.log_ends())?;
        Ok(Self { address, certs: folders.path("certs"), etcd: None, client, processes })
    }

    /// Checks that all processes still run and have logged no error. They warn of each other's old addresses.
    pub fn finish(mut self) -> Result<()> {
        let allowed = [logs::PEER_LOST, &["ready grpc="]].concat();
        for (child, log) in &mut self.processes.0 {
            child.is_running()?;
            let errors = logs::unexpected_lines(log, Threshold::Error, &allowed)?;
            ensure!(errors.is_empty(), "{}: {errors:#?}", log.display());
        }
        Ok(())
    }
}
