//! Processes compete for one lock, also as candidates of an election, while its holders are killed and paused. The
//! promises are those of `docs/develop/locks.md`.

mod audit;
mod history;
mod holder;

use crate::context::RunContext;
use crate::distances::new_application;
use crate::excuses::Cause;
use crate::{journal, pace};
use anyhow::{Result, ensure};
use history::{DATA_PREFIX, History, NAME, or_fail};
use rangedb_client::LockOptions;
use rangedb_sim_world::{Machine, random};
use std::time::Duration;
use tokio::time::sleep;

pub async fn run(context: &'static RunContext) -> Result<()> {
    let history: &History = Box::leak(Box::default());
    context.cluster().offer_split_key(format!("{NAME}/.lock/token"));
    context.cluster().offer_split_key(DATA_PREFIX);
    or_fail(tokio::select! {
        result = compete(context, history) => result,
        result = audit::follow_keys(context, history) => result,
        result = audit::observe_leaders(context, history) => result,
        result = audit::ask_for_leaders(context, history) => result,
    });
    Ok(())
}

async fn compete(context: &'static RunContext, history: &'static History) -> Result<()> {
    let machines: Vec<_> = (1..=random::number(2..=4))
        .map(|number| new_application(format!("locks-{number}")))
        .collect();
    while context.is_working() {
        for machine in machines.iter().filter(|machine| !machine.is_running()) {
            machine.start(async move { or_fail(holder::run(context, history).await) });
        }
        context.workloads_end.run_until_cancelled(sleep(random::millis(500..=3000))).await;
        if let Some(holder) = history.last_holder.get()
            && !context.faults_end.is_cancelled()
        {
            interrupt(holder, history).await;
        }
    }
    while machines.iter().any(|machine| machine.is_running()) {
        sleep(Duration::from_millis(200)).await;
    }
    holder::run_calmly(context, history).await?;
    outlast_ttl(context).await
}

async fn interrupt(holder: Machine, history: &History) {
    let (what, interrupt): (_, fn(Machine)) = match random::below(3) {
        0 => ("killed", Machine::kill),
        1 => ("paused", Machine::pause),
        // Its clock does not count the time, so only the database can tell it that the lock is lost.
        _ => {
            *history.suspensions.borrow_mut().entry(holder.name()).or_default() += 1;
            ("suspended", Machine::suspend)
        }
    };
    journal::record(NAME, format_args!("{holder} is {what}"));
    journal::reached(&format!("locks: a holder was {what}"));
    let _interrupted = Cause::Disturbance.begin();
    interrupt(holder);
    sleep(random::millis(500..=5000)).await;
    holder.resume();
}

async fn outlast_ttl(context: &RunContext) -> Result<()> {
    let (client, ttl) = (context.cluster().client(), pace::patient_timeout());
    let lock = client.lock_with(NAME, LockOptions::new().ttl(ttl)).await?;
    sleep(ttl + Duration::from_secs(1)).await;
    ensure!(lock.is_held() && client.try_lock(NAME).await?.is_none(), "renewals keep no lock");
    Ok(lock.release().await?)
}
