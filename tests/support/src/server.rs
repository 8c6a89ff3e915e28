//! Processes of `rangedb-cli server`, started with the command lines of the manual.

use crate::child::{self, Child, REFUSAL_LIMIT};
use crate::logs::{Threshold, unexpected_lines};
use crate::processes::{READY_LIMIT, STOP_LIMIT};
use crate::{ports, wait};
use anyhow::{Context as _, Result, ensure};
use std::path::{Path, PathBuf};

const ENVIRONMENT: [(&str, &str); 3] = [
    ("RANGEDB_STORAGE_NODE__DISK_CAPACITY", "16GiB"),
    ("RANGEDB_MEMORY_LIMIT", "1GiB"),
    ("RANGEDB_LOG__FORMAT", "json"),
];
const READY: &str = "ready grpc=";

/// One server. It runs in the folder of the test, so its data folder is the default one.
pub struct Server {
    pub peer: String,
    pub client: String,
    /// `None`: the default.
    pub http_listen: Option<String>,
    /// The flags besides the addresses, separated by spaces.
    pub flags: String,
    /// Further variables of its environment.
    pub environment: Vec<(String, String)>,
    /// The folder of another release's programs. `None`: today's.
    pub program_dir: Option<PathBuf>,
    folder: PathBuf,
    child: Option<Child>,
    /// The length of the log before the last start.
    old_log_bytes: usize,
}

impl Server {
    pub fn new(folder: &Path, flags: &str) -> Result<Self> {
        Ok(Self {
            peer: ports::free_address()?,
            client: ports::free_address()?,
            http_listen: Some(ports::free_address()?),
            flags: flags.to_owned(),
            environment: Vec::new(),
            program_dir: None,
            folder: folder.to_owned(),
            child: None,
            old_log_bytes: 0,
        })
    }

    /// Three founding servers that are not started yet. The first has `--cluster-init`.
    pub fn three(folder: &Path, flags: &str) -> Result<Vec<Self>> {
        let mut servers = (0..3).map(|_| Self::new(folder, "")).collect::<Result<Vec<_>>>()?;
        let peers = peer_list(&servers);
        for (index, server) in servers.iter_mut().enumerate() {
            let role = if index == 0 { "--cluster-init --peers" } else { "--join" };
            server.flags = format!("{role} {peers} {flags}");
        }
        Ok(servers)
    }

    /// A single server and two that join it, none of them started yet.
    pub fn one_and_two_joining(folder: &Path) -> Result<Vec<Self>> {
        let founder = Self::new(folder, "--cluster-init")?;
        let join = format!("--join {}", founder.peer);
        Ok(vec![founder, Self::new(folder, &join)?, Self::new(folder, &join)?])
    }

    pub fn data_dir(&self) -> PathBuf {
        self.folder.join("data").join(format!("server-{}", self.peer.replace(':', "-")))
    }

    fn log_file(&self) -> PathBuf {
        self.folder.join(format!("{}.log", self.peer))
    }

    /// What it has printed since its last start.
    pub fn log(&self) -> Result<String> {
        Ok(std::fs::read_to_string(self.log_file())?.split_off(self.old_log_bytes))
    }

    pub fn start(&mut self) -> Result<()> {
        self.old_log_bytes = std::fs::read(self.log_file()).map_or(0, |log| log.len());
        let http =
            self.http_listen.as_ref().map_or(String::new(), |it| format!("--http-listen {it}"));
        let Self { peer, client, flags, .. } = &*self;
        let line = format!("server {flags} --peer-address {peer} --client-address {client} {http}");
        let program = match &self.program_dir {
            Some(folder) => folder.join("rangedb-cli"),
            None => child::program("rangedb-cli")?,
        };
        let mut words =
            vec![format!("--chdir={}", self.folder.display()), program.display().to_string()];
        words.extend(line.split_whitespace().map(str::to_owned));
        let environment = ENVIRONMENT.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let environment = [&environment[..], &self.environment].concat();
        self.child =
            Some(Child::spawn_in("/usr/bin/env", &words, &environment, None, &self.log_file())?);
        Ok(())
    }

    pub fn child(&mut self) -> Result<&mut Child> {
        self.child.as_mut().context("the server was not started")
    }

    /// Returns the rest of the first line with this text.
    pub async fn wait_for_log(&self, text: &str) -> Result<String> {
        wait::until(&format!("{} prints `{text}`", self.peer), READY_LIMIT, async || {
            let log = self.log()?;
            let rest = log.split_once(text).and_then(|(_, rest)| rest.split_once('\n'));
            Ok(rest.with_context(|| log.clone())?.0.to_owned())
        })
        .await
    }

    /// Returns its HTTP address.
    pub async fn wait_until_ready(&self) -> Result<String> {
        self.wait_for_log(&format!("{READY}{} http=", self.client)).await
    }

    pub async fn stop(&mut self) -> Result<()> {
        let status = self.child()?.terminate(STOP_LIMIT).await?;
        ensure!(status.success(), "{status}: {}", self.log()?);
        Ok(())
    }

    /// Waits until it ends with an error whose line contains this advice.
    pub async fn expect_failure(&mut self, advice: &str) -> Result<()> {
        let status = self.child()?.wait_for_exit(REFUSAL_LIMIT).await;
        let log = self.log()?;
        ensure!(status.with_context(|| log.clone())?.code().is_some_and(|code| code != 0), "{log}");
        let line = log.lines().last().unwrap_or_default();
        ensure!(
            line.starts_with("rangedb-cli: ") && line.contains(advice),
            "no `{advice}` in {log}"
        );
        Ok(())
    }

    pub async fn expect_refusal(&mut self, advice: &str) -> Result<()> {
        self.start()?;
        self.expect_failure(advice).await
    }

    /// Fails if it has logged a warning or an error without one of these texts.
    pub fn check_log(&self, allowed: &[&str]) -> Result<()> {
        let lines =
            unexpected_lines(&self.log_file(), Threshold::Warn, &[allowed, &[READY]].concat())?;
        ensure!(lines.is_empty(), "{}: {}", self.peer, lines.join("\n"));
        Ok(())
    }
}

pub fn peer_list(servers: &[Server]) -> String {
    servers.iter().map(|server| server.peer.as_str()).collect::<Vec<_>>().join(",")
}

pub fn endpoints(servers: &[Server]) -> Vec<String> {
    servers.iter().map(|server| server.client.clone()).collect()
}

/// Starts them in reverse order, so the founder is the last, and waits until all are ready.
pub async fn start_all(servers: &mut [Server]) -> Result<()> {
    servers.iter_mut().rev().try_for_each(Server::start)?;
    for server in servers {
        server.wait_until_ready().await?;
    }
    Ok(())
}
