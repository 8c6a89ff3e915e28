//! One key is written every second, with the change log on. The log stays five seconds behind, and a restore of any moment
//! makes few requests to the store.

use super::{KEY, ObservedStore, location, restore, status};
use crate::plan::Shape;
use crate::scenarios::{conclude, setup};
use anyhow::{Result, ensure};
use object_store::ObjectStore;
use rangedb_client::proto::ScheduleBackupsRequest;
use rangedb_client::proto::backups_client::BackupsClient;
use rangedb_sim_world::random;
use rangedb_types::Timestamp;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

const REQUESTS_MAX: usize = 2_000;
/// Five seconds, the second until placement gets the next report, and the calls.
const REPORTED_LAG_MAX: Duration = Duration::from_millis(6_500);
/// No divisor of an hour, so that the restores of a day meet hours of every age.
const RESTORE_INTERVAL_MINUTES: u64 = 23;

pub async fn run(minutes: u64) -> Result<()> {
    let mut plan = setup::plan();
    plan.shape = Shape { members: 1, nodes: 1, gateways: 1, replicas: 1 };
    let (cluster, store) = (setup::start(&plan).await?, ObservedStore::default());
    let (client, requests) = (cluster.client(), Arc::clone(&store.requests));
    let store: Arc<dyn ObjectStore> = Arc::new(store);
    rangedb_sim_disk::supply(store);
    let (location, full_interval_ms) = (location(), 7 * 86_400_000);
    let request =
        ScheduleBackupsRequest { location, full_interval_ms, log: true, ..Default::default() };
    BackupsClient::new(client.channel()).schedule_backups(request).await?;
    sleep(REPORTED_LAG_MAX).await;
    let (mut beats, mut most) = (Vec::new(), 0);
    for minute in 1..=minutes {
        for _ in 0..60 {
            sleep(Duration::from_secs(1)).await;
            beats.push(client.put(KEY, beats.len().to_string()).await?);
        }
        let restorable = status(&client).await?.restorable_version;
        let lag = Timestamp(beats[beats.len() - 1].0).since(Timestamp(restorable));
        ensure!(lag <= REPORTED_LAG_MAX, "the log is {lag:?} behind");
        if minute.is_multiple_of(RESTORE_INTERVAL_MINUTES) || minute == minutes {
            // The newest moment needs the most files.
            let newest = beats.partition_point(|beat| beat.0 <= restorable) - 1;
            for beat in [newest, random::number(0..=newest as u64 - 1) as usize] {
                requests.store(0, Relaxed);
                restore(&client, &format!("{minute}/{beat}/"), beat, beats[beat]).await?;
                // This includes the requests of the schedule in that time.
                most = most.max(requests.load(Relaxed));
                ensure!(most <= REQUESTS_MAX, "{most} requests for heartbeat {beat}");
            }
        }
    }
    conclude(&[], format!("at most {most} requests for a restore within {minutes} minutes"))
}
