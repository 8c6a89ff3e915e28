//! Data folders that are lost, moved or copied, within what `docs/internals/copied-folders.md` promises.

use super::victims::Fault;
use crate::administrator::Administrator;
use crate::cluster::{Claim, Exit, Role, Server, admin};
use crate::excuses::Cause;
use crate::journal;
use crate::plan::FaultKind;
use rangedb_sim_world::{network, random};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::MutexGuard;
use tokio::time::{sleep, timeout};

const CALL_LIMIT: Duration = Duration::from_secs(2);
const MEMBERSHIP_WAIT_MAX: Duration = Duration::from_secs(5);
/// After this time the peers have seen that the original has advanced beyond its copy.
pub const COPY_AGE: Duration = Duration::from_secs(3);
const REFUSAL_LIMIT: Duration = Duration::from_secs(20);

/// Claims a node, or a member without which placement keeps its majority. `None` if that is not possible now.
async fn claim(fault: &Fault) -> Option<(MutexGuard<'static, ()>, Claim)> {
    let locking = timeout(MEMBERSHIP_WAIT_MAX, fault.cluster.membership.lock());
    let membership = fault.context.faults_end.run_until_cancelled(locking).await?.ok()?;
    let is_member = fault.machines_of(Role::Member).len() >= 3 && random::one_in(3);
    let victim = fault.victim_of(if is_member { Role::Member } else { Role::Node }).try_claim()?;
    // The simulation lacks the seats by which whole servers are replaced.
    let is_possible = victim.role != Role::Whole || fault.kind != FaultKind::LostFolder;
    (is_possible && victim.is_ready()).then_some((membership, victim))
}

/// The administrator replaces the server, which may take until after the end of the faults.
pub async fn lose(fault: &Fault) {
    let Some((membership, victim)) = claim(fault).await else { return };
    let (server, client) = (Rc::clone(&victim), fault.cluster.client());
    let id = async {
        if server.role == Role::Node {
            anyhow::ensure!(fault.cluster.replicas >= 3, "the data would be lost");
            admin::check_voters(&client, fault.cluster.replicas).await?;
            admin::node_id(&client, &server).await
        } else {
            Ok(server.number)
        }
    };
    let Ok(Ok(id)) = timeout(CALL_LIMIT, id).await else { return };
    victim.power_off();
    victim.disk().wipe();
    fault.during(&server, fault.outage()).await;
    let administrator = Administrator::new(fault.context, fault.cluster);
    let lost = Cause::Fault.begin();
    tokio::task::spawn_local(async move {
        if let Err(error) = administrator.replace_lost(victim, id).await {
            journal::fail("administrator", &[], format_args!("{error:#}"));
        }
        drop((membership, lost));
    });
}

/// The server continues on another machine. It takes its name along, as a pod does; a node may also get a new one.
pub async fn relocate(fault: &Fault) {
    let Some((_membership, original)) = claim(fault).await else { return };
    let name = original.machine.name();
    let relocation = async {
        if random::one_in(3) {
            original.kill()
        } else {
            original.stop().await
        }
        fault.wait(random::millis(0..=1000)).await;
        let mut moved = fault.cluster.copy(&original);
        if moved.role != Role::Node || random::one_in(2) {
            moved.host = original.host;
            network::set_name(moved.host, Some(moved.machine));
        }
        journal::announce(format_args!("{name} continues on {moved}, named {}", moved.host));
        fault.cluster.retire(original);
        fault.cluster.adopt(moved).start();
    };
    fault.during(name, relocation).await;
}

/// An outdated copy starts beside its original, or in its place, and must end. That is only promised while it reaches
/// peers that know the original, so no other fault may run.
pub async fn start_copy(fault: &Fault) {
    let Some((_membership, original)) = claim(fault).await else { return };
    let copy = Rc::new(fault.cluster.copy(&original));
    sleep(COPY_AGE).await;
    if fault.cluster.check_ready().is_err() {
        return;
    }
    if random::one_in(2) {
        fault.during(format!("{copy} starts beside {}", *original), expect_refusal(&copy)).await;
    } else {
        original.stop().await;
        fault
            .during(format!("{copy} starts instead of {}", *original), expect_refusal(&copy))
            .await;
        original.start();
    }
}

pub async fn expect_refusal(copy: &Rc<Server>) {
    let is_refusal =
        |reason: &str| reason.contains("is an outdated copy") || reason.contains("is a copy of");
    match timeout(REFUSAL_LIMIT, copy.start_unsupervised()).await {
        Ok(Exit::Failed(reason)) if is_refusal(&reason) => {}
        exit => {
            journal::fail("server", &[], format_args!("the copy {copy} is not refused: {exit:?}"))
        }
    }
}
