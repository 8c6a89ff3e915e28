//! Makes servers measure a high use of their processors, so that what depends on it runs amid the faults.

use crate::context::RunContext;
use rangedb_sim_world::{Machine, random};
use tokio::time::sleep;

/// Returns after `faults_end` at the latest, with all servers idle.
pub async fn run(context: &RunContext) {
    if !random::one_in(3) {
        return;
    }
    let vary = async {
        loop {
            for server in context.cluster().servers() {
                server.machine.set_busy_percent(*random::pick(&[5, 30, 70, 95, 100]));
            }
            sleep(random::millis(5_000..=40_000)).await;
        }
    };
    context.faults_end.run_until_cancelled(vary).await;
    Machine::all().for_each(|machine| machine.set_busy_percent(0));
}
