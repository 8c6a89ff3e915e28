//! Placement's leader under a tiny processor quota of a control group (`docs/internals/slow-disks.md`).

use anyhow::{Context as _, Result, bail, ensure};
use rangedb_tests::control_group::ControlGroup;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::workload::Profile;
use rangedb_tests::{ProcessCluster, Topology, Workload, admin, seed, wait};
use std::fs;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);
const QUOTA_PERCENT: u64 = 2;
/// A starved leader may lose an election before it hands over. Then the next leader is starved.
const LEADERS_MAX: usize = 4;
const HANDING_OVER: &str = "this member gets too little processor time; handing over";

/// Regression: it answered within every timeout and kept leading, so all writes waited for it.
#[tokio::test(flavor = "multi_thread")]
async fn a_placement_leader_with_a_fiftieth_of_a_processor_hands_over() -> Result<()> {
    let topology = Topology { nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    let client = cluster.client().await?;
    let profile = Profile { writers: 1, readers: 0, ..Profile::new(seed()) };
    let workload = Workload::start(&cluster.endpoints(), profile).await?;
    for _ in 0..LEADERS_MAX {
        workload.wait_until_resumed(Instant::now(), LIMIT).await?;
        let leader = admin::placement_leader(&client).await?;
        let member = cluster.placement.iter_mut().find(|member| member.grpc == leader);
        let member = member.with_context(|| leader.clone())?;
        let Some(quota) = ControlGroup::cap_processor(member.child()?.id(), QUOTA_PERCENT)? else {
            workload.stop().await?;
            return cluster.finish(&[]).await;
        };
        wait::until("another member leads", LIMIT, async || {
            ensure!(admin::placement_leader(&client).await? != leader, "{leader} keeps leading");
            Ok(())
        })
        .await?;
        if fs::read_to_string(&member.log)?.contains(HANDING_OVER) {
            workload.wait_until_resumed(Instant::now(), LIMIT).await?;
            println!("{:?}", workload.stop().await?.verify(&client).await?);
            // Under the quota a clean stop could exceed its limit.
            drop(quota);
            return cluster.finish(UNDER_FAULTS).await;
        }
        println!("{leader} lost an election before it handed over");
    }
    bail!("{LEADERS_MAX} starved leaders lost an election, and none handed over")
}
