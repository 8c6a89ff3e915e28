//! A gateway that is cut off from placement does not know that a restore or a link has closed its target.

use anyhow::{Context as _, Result, ensure};
use futures::{FutureExt as _, StreamExt as _};
use rangedb_client::proto::backup_job::State;
use rangedb_client::proto::backups_client::BackupsClient;
use rangedb_client::proto::replication_client::ReplicationClient;
use rangedb_client::proto::{
    AllowReplicationRequest, BackupLocation, CreateBackupRequest, CreateLinkRequest,
    GetBackupStatusRequest, RestoreRequest, ResyncLinkRequest,
};
use rangedb_client::{Client, Consistency, RangeQuery, WatchQuery};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, wait};
use std::time::Duration;

const KEYS: u64 = 1024;
const VALUE_BYTES: usize = 1024;
/// The restore writes a quarter of the keys each second.
const BYTES_PER_SECOND: u64 = KEYS * VALUE_BYTES as u64 / 4;
const LIMIT: Duration = Duration::from_secs(60);
/// A client repeats a refused call for this long.
const CALL_TIME: Duration = Duration::from_millis(300);

fn key(prefix: &str, number: u64) -> String {
    format!("{prefix}/{number:04}")
}

async fn has_succeeded(client: &Client, job_id: u64) -> Result<bool> {
    let status =
        BackupsClient::new(client.channel()).get_backup_status(GetBackupStatusRequest {}).await?;
    let job = status.into_inner().jobs.into_iter().find(|job| job.job_id == job_id);
    let job = job.context("the job is not listed")?;
    ensure!(job.state() != State::Failed, "{job:?}");
    Ok(job.state() == State::Succeeded)
}

/// Fails if a read shows some of the restored keys. True if one was refused.
async fn check_reads(client: &Client) -> Result<bool> {
    let ends = [0, KEYS - 1].map(|number| key("copy", number));
    let (count, ends) =
        tokio::join!(client.count(RangeQuery::prefix("copy/")), client.batch_get(ends));
    ensure!(!count.as_ref().is_ok_and(|it| (1..KEYS).contains(it)), "{count:?} of {KEYS} keys");
    let is_torn = ends.is_ok_and(|ends| ends[0].is_some() != ends[1].is_some());
    ensure!(!is_torn, "a get shows one of two keys");
    Ok(count.is_err_and(|error| error.to_string().contains("closed")))
}

#[tokio::test(flavor = "multi_thread")]
async fn no_read_shows_a_half_restored_target() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 2, ..Topology::default() };
    let cluster = ProcessCluster::start_with_faults(topology).await?;
    let (client, cut_off) = (cluster.client_of(0).await?, cluster.client_of(1).await?);
    let put = |number| (key("data", number).into(), Some(vec![b'v'; VALUE_BYTES].into()));
    cut_off.batch((0..KEYS).map(put)).await?;
    let url = cluster.folder().join("backups").display().to_string();
    let location = Some(BackupLocation { url, ..BackupLocation::default() });
    let mut backups = BackupsClient::new(client.channel());
    let request = CreateBackupRequest { location: location.clone(), ..Default::default() };
    let backup = backups.create_backup(request).await?.into_inner().job_id;
    wait::until("the backup", LIMIT, async || {
        has_succeeded(&client, backup).await?.then_some(()).context("it runs")
    })
    .await?;
    let mut changes = cut_off.watch(WatchQuery::prefix("copy/")).await?;
    cut_off.put("copy/watched", "").await?;
    cut_off.delete("copy/watched").await?;
    ensure!(changes.by_ref().take(2).count().await == 2);

    let (gateway, member) = (cluster.gateways[1].process(), cluster.placement[0].process());
    let cut = cluster.network()?.cut([(gateway, member), (member, gateway)]);
    let request = RestoreRequest {
        location,
        prefix: "data/".into(),
        into: Some("copy/".into()),
        bytes_per_second: BYTES_PER_SECOND,
        ..RestoreRequest::default()
    };
    let restore = backups.restore(request).await?.into_inner().job_id;
    let (impatient, mut refusals) = (cut_off.with_timeout(CALL_TIME), 0);
    let (mut transaction, mut version) = (None, None);
    loop {
        let is_refused = check_reads(&impatient).await?;
        ensure!(cut_off.get(key("data", 0)).await?.is_some(), "other keys stay readable");
        let (change, begun) =
            (changes.next().now_or_never(), client.begin(Default::default()).await?);
        let now = client.put("other", "").await?;
        if has_succeeded(&client, restore).await? {
            break;
        }
        ensure!(change.is_none(), "a watch delivers {change:?}");
        refusals += u32::from(is_refused);
        transaction = transaction.or(is_refused.then_some(begun));
        version = version.or(is_refused.then_some(now));
    }
    ensure!(refusals > 0, "no read was refused");
    ensure!(cut_off.count(RangeQuery::prefix("copy/")).await? == KEYS);

    // Reads that follow the restore, at versions from its time.
    let last = key("copy", KEYS - 1);
    wait::until("the target is open", LIMIT, async || Ok(client.get(last.clone()).await?)).await?;
    let late = transaction.context("no transaction")?.get(last.clone()).await;
    ensure!(late.is_err(), "a transaction from the time of the restore reads {late:?}");
    let late = cut_off.get_at(last.clone(), version.context("no version")?).await;
    ensure!(late.is_err(), "a get at a version from the time of the restore reads {late:?}");
    let newcomer = cluster.client_of(0).await?;
    ensure!(newcomer.get_with(last, Consistency::Stale(LIMIT)).await?.is_some());
    drop((cut, changes));
    cluster.finish(UNDER_FAULTS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_read_shows_a_standby_while_it_is_copied() -> Result<()> {
    let topology = |gateways| Topology { placement: 1, nodes: 1, gateways, ..Topology::default() };
    let mut source = ProcessCluster::start(topology(1)).await?;
    let standby = ProcessCluster::start_with_faults(topology(2)).await?;
    let (origin, client) = (source.client().await?, standby.client_of(0).await?);
    let (cut_off, name) = (standby.client_of(1).await?, || "link".to_owned());
    origin.put("data/key", "value").await?;
    let export =
        AllowReplicationRequest { name: name(), prefix: "data/".into(), ..Default::default() };
    ReplicationClient::new(origin.channel()).allow_replication(export).await?;
    let mut links = ReplicationClient::new(client.channel());
    let link =
        CreateLinkRequest { name: name(), endpoints: source.endpoints(), ..Default::default() };
    links.create_link(link).await?;
    let cut_off = cut_off.with_timeout(CALL_TIME);
    let is_open = async || cut_off.get("data/key").await?.context("it is not copied");
    wait::until("the first copy", LIMIT, is_open).await?;

    let (gateway, member) = (standby.gateways[1].process(), standby.placement[0].process());
    let cut = standby.network()?.cut([(gateway, member), (member, gateway)]);
    // The next copy cannot end without the source's node.
    source.nodes[0].kill()?;
    links.resync_link(ResyncLinkRequest { name: name() }).await?;
    client.put("other", "value").await?;
    let read = cut_off.get("data/key").await;
    ensure!(read.is_err(), "a gateway that is cut off reads {read:?}");

    source.nodes[0].start()?;
    wait::until("the second copy", LIMIT, is_open).await?;
    drop(cut);
    let allowed = [UNDER_FAULTS, &["a link is delayed by an error"]].concat();
    standby.finish(&allowed).await?;
    source.finish(&allowed).await
}
