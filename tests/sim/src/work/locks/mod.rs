//! Processes compete for one lock, also as candidates of an election, while its holders are killed and paused. The
//! promises are those of `docs/develop/locks.md`.

mod audit;
mod holder;
mod ledger;

use crate::journal;
use crate::scene::Scene;
use anyhow::{Result, ensure};
use ledger::{DATA_PREFIX, Ledger, NAME, verdict};
use rangedb_client::LockOptions;
use rangedb_sim_world::{Machine, random};
use std::time::Duration;
use tokio::time::sleep;

pub async fn run(scene: &'static Scene) -> Result<()> {
    let ledger: &Ledger = Box::leak(Box::default());
    scene.cluster().offer_split_key(format!("{NAME}/.lock/token"));
    scene.cluster().offer_split_key(DATA_PREFIX);
    verdict(tokio::select! {
        result = compete(scene, ledger) => result,
        result = audit::follow_keys(scene, ledger) => result,
        result = audit::observe_leaders(scene, ledger) => result,
        result = audit::ask_for_leaders(scene, ledger) => result,
    });
    Ok(())
}

async fn compete(scene: &'static Scene, ledger: &'static Ledger) -> Result<()> {
    let machines: Vec<_> = (1..=random::number(2..=4))
        .map(|number| Machine::new(format!("app-locks-{number}")))
        .collect();
    while scene.is_working() {
        for machine in machines.iter().filter(|machine| !machine.is_running()) {
            machine.start(async move { verdict(holder::run(scene, ledger).await) });
        }
        scene.work_ends.run_until_cancelled(sleep(random::millis(500..=6000))).await;
        if let Some(holder) = ledger.last_holder.get()
            && !scene.faults_end.is_cancelled()
        {
            interrupt(holder, ledger).await;
        }
    }
    while machines.iter().any(|machine| machine.is_running()) {
        sleep(Duration::from_millis(200)).await;
    }
    scene.eventually("renewals keep a lock", async || outlast_ttl(scene).await).await
}

async fn interrupt(holder: Machine, ledger: &Ledger) {
    let (what, interrupt): (_, fn(Machine)) = match random::below(3) {
        0 => ("killed", Machine::kill),
        1 => ("paused", Machine::pause),
        // Its clock does not count the time, so only the database can tell it that the lock is lost.
        _ => {
            *ledger.suspensions.borrow_mut().entry(holder.name()).or_default() += 1;
            ("suspended", Machine::suspend)
        }
    };
    journal::record(NAME, format_args!("{holder} is {what}"));
    journal::reached(&format!("locks: a holder was {what}"));
    interrupt(holder);
    sleep(random::millis(500..=5000)).await;
    holder.resume();
}

async fn outlast_ttl(scene: &Scene) -> Result<()> {
    let (client, ttl) = (scene.cluster().client(), Duration::from_secs(1));
    let lock = client.lock_with(NAME, LockOptions::new().ttl(ttl)).await?;
    sleep(2 * ttl).await;
    ensure!(lock.is_held() && client.try_lock(NAME).await?.is_none(), "the lock is lost");
    Ok(lock.release().await?)
}
