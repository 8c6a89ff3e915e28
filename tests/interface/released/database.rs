//! A database that serves from unpacked folders.

use super::archive::Folders;
use super::processes::{LIMIT, Processes};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::{Client, Options};
use rangedb_proto::v1::{FinaliseUpgradeRequest, GetUpgradeRequest};
use rangedb_tests::wait;
use rangedb_types::FeatureLevel;

pub struct Database {
    /// Of the first gateway that runs.
    pub address: String,
    pub client: Client,
    pub processes: Processes,
}

impl Database {
    /// Starts all processes of an archive.
    pub async fn open(folders: &Folders) -> Result<Self> {
        Self::start(Processes::of(folders).await?).await
    }

    pub async fn start(mut processes: Processes) -> Result<Self> {
        processes.start_all()?;
        Self::connect(processes).await
    }

    /// Waits until the processes that were started serve.
    pub async fn connect(processes: Processes) -> Result<Self> {
        let started = processes.all.iter().filter(|it| it.is_started());
        let address = started.filter_map(|it| it.endpoint.clone()).next().context("no gateway")?;
        let client = wait::until("the database serves", LIMIT, async || {
            let client =
                Client::connect_as([&address], &processes.credentials, Options::default()).await?;
            client.get("a/probe").await?;
            Ok(client.with_timeout(LIMIT))
        });
        Ok(Self { client: client.await?, address, processes })
    }

    /// Kills all processes, and starts them again.
    pub async fn restart(mut self) -> Result<Self> {
        self.processes.kill()?;
        Self::start(self.processes).await
    }

    /// Finalises the upgrade, and waits until every process has stored the level.
    pub async fn finalise(&self, level: FeatureLevel) -> Result<()> {
        // A new leader of placement first waits for gateways.
        wait::until("the upgrade is finalised", LIMIT, async || {
            self.client.admin().finalise_upgrade(FinaliseUpgradeRequest::default()).await?;
            let status = self.client.admin().get_upgrade(GetUpgradeRequest {}).await?.into_inner();
            let persisted = status.processes.iter().map(|it| it.persisted_level);
            let mut levels = persisted.chain([status.active_level]);
            ensure!(levels.all(|it| it == u32::from(level.get())), "{status:?}");
            Ok(())
        })
        .await
    }

    /// Checks that all processes still run and have logged no error, and kills them.
    pub fn finish(mut self) -> Result<()> {
        self.processes.kill()
    }
}
