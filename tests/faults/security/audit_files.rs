//! The audit log under logrotate, and on a named pipe.

use super::SMALL;
use anyhow::{Context as _, Result, ensure};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, wait};
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn audit_lines_go_to_whatever_is_at_the_path() -> Result<()> {
    let mut cluster = ProcessCluster::prepare(&SMALL)?;
    let [path, refusals, old] =
        ["audit", "audit.refused", "audit.1"].map(|name| cluster.folder().join(name));
    cluster.gateways[0].arguments.extend(["--audit-log".to_owned(), path.display().to_string()]);
    let mut cluster = cluster.start_all().await?;
    let admin = cluster.caller(0).await?;
    for signal in [None, Some("-HUP"), Some("-USR1")] {
        // logrotate with `create` and `compress`, and with or without a signal in `postrotate`.
        for file in [&path, &refusals] {
            fs::rename(file, &old)?;
            File::create(file)?;
            fs::remove_file(&old)?;
        }
        if let Some(signal) = signal {
            cluster.servers().try_for_each(|server| server.child()?.signal(signal))?;
        }
        admin.create_api_key(&["reader"]).await?;
        ensure!(fs::read_to_string(&path)?.contains("CreateApiKey"), "after {signal:?}");
        ensure!(admin.anonymous().create_api_key(&["reader"]).await.is_err());
        wait::until("the refusal is written", LIMIT, async || {
            ensure!(fs::read_to_string(&refusals)?.contains("refused"));
            Ok(())
        })
        .await?;
    }

    fs::remove_file(&path)?;
    ensure!(Command::new("mkfifo").arg(&path).status()?.success());
    let refused = admin.create_api_key(&["reader"]).await.err().context("it has no line")?;
    ensure!(refused.to_string().contains("no reader"), "{refused:#}");
    let mut reader = BufReader::new(File::options().read(true).write(true).open(&path)?);
    admin.create_api_key(&["reader"]).await?;
    let mut line = String::new();
    reader.read_line(&mut line)?;
    ensure!(line.contains("CreateApiKey"), "{line}");
    cluster.finish(&[PEER_LOST, &["audit log"]].concat()).await
}
