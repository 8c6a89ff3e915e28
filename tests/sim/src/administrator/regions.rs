//! Changes the preferred region of leaders. Placement refuses that for a region without nodes.

use crate::cluster::Cluster;
use crate::context::RunContext;
use crate::journal;
use anyhow::Result;
use rangedb_client::proto::SetConfigRequest;
use rangedb_sim_world::random;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const REQUEST_LIMIT: Duration = Duration::from_secs(3);

pub async fn change_preference(context: &RunContext, cluster: &Cluster) -> Result<()> {
    let (client, plan) = (cluster.client(), &context.plan);
    let changes = async {
        while let Some(region) = plan.region_of(random::number(0..=plan.regions)) {
            let value = if random::one_in(5) { String::new() } else { region };
            let request =
                SetConfigRequest { name: "leader_region".into(), value, expected_version: 0 };
            if let Ok(Ok(_)) = timeout(REQUEST_LIMIT, client.admin().set_config(request)).await {
                journal::reached("administrator: set the preferred region");
                sleep(plan.share_of_fault_time(0..=70)).await;
            }
            sleep(REQUEST_LIMIT).await;
        }
    };
    context.faults_end.run_until_cancelled(changes).await;
    Ok(())
}
