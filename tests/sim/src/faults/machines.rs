//! Faults of processes, clocks and disks.

use super::victims::{Fault, names};
use crate::clock_errors;
use crate::cluster::{Claim, Role};
use crate::excuses::Cause;
use crate::plan::FaultKind;
use futures::future::join_all;
use rangedb_sim_world::{Machine, network, now, random};
use std::time::UNIX_EPOCH;

/// In either direction. Leases allow that two clocks differ in rate by a fifth.
const DRIFT_PPM_MAX: u64 = 100_000;
const DAY_MS: u64 = 86_400_000;

/// Runs a fault on all of its victims at the same time.
async fn inject(fault: &Fault, victims: Vec<Claim>, effect: impl AsyncFn(Claim)) {
    if !victims.is_empty() {
        let names = names(victims.iter().map(|server| server.machine));
        let effects = join_all(victims.into_iter().map(|server| effect(server)));
        fault.during(names, async { drop(effects.await) }).await;
    }
}

pub async fn end_processes(fault: &Fault) {
    let victims = fault.claim_victims();
    let is_brief = victims.len() > 2;
    let end = async |server: &Claim| match fault.kind {
        FaultKind::Restart => server.stop().await,
        FaultKind::PowerCut => server.power_off(),
        _ => server.kill(),
    };
    let restart = async |server: Claim| {
        end(&server).await;
        if is_brief {
            fault.wait(random::millis(5..=1000)).await
        } else {
            fault.outage().await
        }
        server.start();
        if random::one_in(6) {
            // Once more, during its recovery.
            let longest = *random::pick(&[20, 500]);
            fault.wait(random::millis(0..=longest)).await;
            end(&server).await;
            server.start();
        }
    };
    inject(fault, victims, restart).await;
}

pub async fn pause(fault: &Fault) {
    let stop = if fault.kind == FaultKind::Suspension { Machine::suspend } else { Machine::pause };
    let pause = async |server: Claim| {
        stop(server.machine);
        fault.outage().await;
        server.machine.resume();
    };
    inject(fault, fault.claim_victims(), pause).await;
}

/// A pause that the victim's clocks miss. Its links to other servers often return a little later than it does, so that it
/// does not learn of a successor first. Its wall clock is corrected afterwards.
pub async fn stop_clocks(fault: &Fault) {
    let stop = async |server: Claim| {
        let (machine, began) = (server.machine, now());
        let mut others: Vec<_> = fault.cluster.servers().iter().map(|it| it.machine).collect();
        others.retain(|other| *other != machine && !random::one_in(4));
        let links = || others.iter().flat_map(|other| [(machine, *other), (*other, machine)]);
        machine.stop_with_clocks();
        links().for_each(|(from, to)| network::cut(from, to));
        fault.outage().await;
        let (missed, correction) = (now().saturating_sub(began), random::millis(0..=2000));
        if server.role != Role::Node && server.role != Role::Member {
            clock_errors::add_stopped_gateway(missed);
        }
        if server.role != Role::Node && server.role != Role::Gateway {
            let members = fault.cluster.installation.members.borrow().len();
            clock_errors::add_jump(-(missed.as_millis() as i64 + 1), correction, members);
        }
        machine.resume();
        fault.wait(random::millis(0..=500)).await;
        links().for_each(|(from, to)| network::repair(from, to));
        fault.wait(correction).await;
        set_clock_error(machine, 0);
    };
    inject(fault, fault.claim_victims(), stop).await;
}

/// Kills a member, mostly the leader, and slows the disk of another one at about the time of the election.
pub async fn stall_election(fault: &Fault) {
    let mut others = fault.cluster.servers_of(Role::Member);
    let Some(victim) = fault.victim_of(Role::Member).try_claim().filter(|_| others.len() >= 3)
    else {
        return;
    };
    others.retain(|member| member.machine != victim.machine);
    let (survivor, sync_time) = (random::pick(&others), random::millis(100..=900));
    let effect = async {
        victim.kill();
        fault.wait(random::millis(600..=1400)).await;
        survivor.disk().set_sync_time(Some(sync_time));
        fault.wait(random::millis(300..=2500)).await;
        survivor.disk().set_sync_time(None);
        fault.outage().await;
        victim.start();
    };
    fault.during(format!("{}, and {survivor} by {sync_time:?}", victim.machine), effect).await;
}

/// The victim's clocks drift against those of all other servers.
pub async fn drift_clocks(fault: &Fault) {
    let (victim, servers) = (fault.victim().machine, fault.cluster.servers());
    let drift_ppm = signed(*random::pick(&[DRIFT_PPM_MAX / 10, DRIFT_PPM_MAX]));
    servers.iter().for_each(|server| server.machine.set_drift_ppm(-drift_ppm));
    victim.set_drift_ppm(drift_ppm);
    let victims = format!("{victim} by {drift_ppm} ppm, the others by {}", -drift_ppm);
    let time = random::millis(4000..=15_000);
    clock_errors::add_drift(drift_ppm, time);
    fault.during(victims, fault.wait(time)).await;
    for server in servers {
        server.machine.set_drift_ppm(0);
        set_clock_error(server.machine, 0);
    }
}

pub async fn jump_clock(fault: &Fault) {
    let victim = if random::one_in(3) { fault.victim() } else { fault.victim_of(Role::Member) };
    // Without a majority of correct clocks, the cluster's time may follow the jump, and then needs long to return.
    let members = fault.cluster.installation.members.borrow().len();
    let is_outvoted = victim.role != Role::Member || members >= 3;
    let longest = *random::pick(&[1000, 5000, if is_outvoted { DAY_MS } else { 10_000 }]);
    let error_ms = signed(random::number(1..=longest));
    set_clock_error(victim.machine, error_ms);
    let time = random::millis(1000..=12_000);
    if !matches!(victim.role, Role::Node | Role::Gateway) {
        clock_errors::add_jump(error_ms, time, members);
    }
    fault.during(format!("{victim} by {error_ms} ms"), fault.wait(time)).await;
    set_clock_error(victim.machine, 0);
}

/// Sets a wall clock by that of the driver, which is correct.
fn set_clock_error(machine: Machine, error_ms: i64) {
    let millis = |machine: Machine| {
        machine.wall_time().duration_since(UNIX_EPOCH).expect("it is after 1970").as_millis() as i64
    };
    machine.set_wall_offset_ms(0);
    machine.set_wall_offset_ms(millis(Machine::current()) - millis(machine) + error_ms);
}

fn signed(amount: u64) -> i64 {
    amount as i64 * random::pick(&[-1_i64, 1])
}

pub async fn slow_disks(fault: &Fault) {
    let (victims, longest) = if random::one_in(3) {
        (fault.cluster.servers_of(Role::Node), 50)
    } else {
        (vec![fault.victim_with_folder()], *random::pick(&[50, 400, 3000]))
    };
    let delay = random::millis(5..=longest);
    victims.iter().for_each(|server| server.disk().set_slow(Some(delay)));
    let names = names(victims.iter().map(|server| server.machine));
    fault.during(format!("{names} by {delay:?}"), fault.wait(random::millis(2000..=8000))).await;
    victims.iter().for_each(|server| server.disk().set_slow(None));
}

/// Spares processes that are starting, because these may exit on a full disk.
pub async fn fill_disks(fault: &Fault) {
    let mut victims = fault.claim_victims();
    victims.retain(|server| server.role != Role::Gateway && server.is_ready());
    let fill = async |server: Claim| {
        let _full = Cause::FullDisk.begin();
        server.disk().set_full(true);
        fault.outage().await;
        server.disk().set_full(false);
        if random::one_in(5) {
            // Before the writes that wait for space are repeated.
            server.kill();
            server.start();
        }
    };
    inject(fault, victims, fill).await;
}
