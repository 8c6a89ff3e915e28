//! Checks where backups go: whether they need a key, and whether all gateways see the same folder.
//!
//! Invariant: a new backup or schedule is refused for these faults, and a stored schedule only reports them.

use super::registry::Jobs;
use super::run::Run;
use crate::runner::{JobError, Retries, deadline, new_holder};
use rangedb_backup::{Archive, Store};
use rangedb_gateway_core::errors::Failure;
use rangedb_jobs::backup::Schedule;
use rangedb_placement_client::AdminRpc;
use rangedb_proto::internal::v1::{FolderProbe, FolderProbeAnswer};
use rangedb_proto::v1::ListNodesRequest;
use rangedb_types::Timestamp;
use std::convert::Infallible;
use std::time::Duration;

/// How often a schedule checks its location.
const REVIEW_INTERVAL: Duration = Duration::from_secs(60);
const REVIEW_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Why backups without a key must be asked for; `None` if they lose and expose nothing.
pub(super) async fn missing_key(jobs: &Jobs) -> Result<Option<String>, JobError> {
    let harm = match (is_encrypted(jobs).await?, jobs.listing().await?.has_users) {
        (false, false) => return Ok(None),
        (true, false) => "have the values of this encrypted cluster in plain text",
        (false, true) => "lack the users, roles and API keys",
        (true, true) => {
            "have the values of this encrypted cluster in plain text, and lack its users"
        }
    };
    Ok(Some(format!(
        "backups without a key {harm}; give --key-file (`openssl rand -hex 32` makes a key) and a location without such backups, or --unencrypted to accept that"
    )))
}

async fn is_encrypted(jobs: &Jobs) -> Result<bool, JobError> {
    let mut retries = Retries::new();
    loop {
        let list = |mut rpc: AdminRpc| async move { rpc.list_nodes(ListNodesRequest {}).await };
        let nodes = jobs.placement.call_admin(list, deadline()).await?.nodes;
        if nodes.iter().any(|node| !node.engine.is_empty()) {
            return Ok(nodes.iter().any(|node| node.encrypted));
        }
        let why = "no storage node has reported to its leader yet".to_owned();
        retries.pause_after(Failure::PlacementUnavailable { why }.into()).await?;
    }
}

/// Names the gateways that do not see this gateway's folder. Those that are down or cannot answer are left out.
pub(super) async fn unshared_folder(
    jobs: &Jobs,
    archive: &Archive,
) -> Result<Option<String>, JobError> {
    if jobs.listing().await?.probed_gateways < 2 {
        return Ok(None);
    }
    let Some(file) = archive.write_probe().await? else { return Ok(None) };
    let probe = FolderProbe { url: archive.url().to_owned(), file: file.clone() };
    let probed = jobs.call(probe, |mut rpc, it| async move { rpc.probe_folder(it).await }).await;
    archive.delete_probe(file).await?;
    let problems = probed?.problems;
    Ok((!problems.is_empty()).then(|| unshared(archive.url(), &problems.join(", and "))))
}

fn unshared(url: &str, problem: &str) -> String {
    format!(
        "all gateways must see the same files in {url}, but {problem}; mount one folder there on all machines, or use s3://BUCKET/PATH"
    )
}

/// Looks for the file that another gateway has written, and tells placement.
pub(super) async fn answer_probe(
    jobs: Jobs,
    FolderProbe { url, file }: FolderProbe,
    address: String,
) {
    let found = async { Store::open(&url)?.exists(&file).await };
    let problem = match found.await {
        Ok(true) => String::new(),
        Ok(false) => format!("the gateway {address} does not find a file that was just written"),
        Err(error) => format!("the gateway {address} reports: {error}"),
    };
    let answer = FolderProbeAnswer { file, sender: new_holder(), problem };
    let sent = jobs.call(answer, |mut rpc, it| async move { rpc.answer_folder_probe(it).await });
    if let Err(error) = sent.await {
        tracing::debug!(%error, "could not answer the probe of a folder");
    }
}

/// Reports what a new schedule would be refused for, and has a last backup replaced that is gone.
pub(super) async fn review(run: &Run, schedule: &Schedule) -> Infallible {
    loop {
        let mut pause = REVIEW_INTERVAL;
        if let Err(error) = review_once(run, schedule).await {
            // The backups and the change log report the same outages.
            tracing::debug!(%error, "could not check the location of a schedule");
            pause = REVIEW_RETRY_INTERVAL;
        }
        tokio::time::sleep(pause).await;
    }
}

async fn review_once(run: &Run, schedule: &Schedule) -> Result<(), JobError> {
    let mut findings = Vec::new();
    if !run.is_encrypted() && !schedule.unencrypted {
        findings.extend(missing_key(&run.jobs).await?);
    }
    let (url, archive) = (&schedule.location.url, run.archive(&schedule.location).await);
    match &archive {
        Ok(archive) => findings.extend(unshared_folder(&run.jobs, archive).await?),
        // Otherwise nobody would notice before the next backup is due.
        Err(error) if url.starts_with('/') && run.jobs.listing().await?.probed_gateways > 1 => {
            findings
                .push(unshared(url, &format!("the one that has the schedule reports: {error}")));
        }
        Err(_) => {}
    }
    run.set_findings(findings);
    let archive = archive?;
    let last = run.progress().last_backup;
    if !last.is_zero() && !archive.has_backup(last).await? {
        run.update(|progress| {
            if progress.last_backup == last {
                progress.last_backup = Timestamp::ZERO;
            }
        });
    }
    Ok(())
}
