//! What applications do with the clusters. Each kind of work has its own machine, prefix and judge.

mod answers;
mod backups;
mod callers;
mod chain;
mod etcd;
mod expiry;
mod increments;
mod indexes;
pub mod keys;
mod links;
mod locks;
mod transactions;
mod watches;

use crate::journal;
use crate::plan::Work;
use crate::scene::Scene;
use futures::FutureExt as _;
use rangedb_sim_world::Machine;
use tokio::task::JoinHandle;

/// The task ends when the work has been judged.
pub fn start(kind: Work, scene: &'static Scene) -> JoinHandle<()> {
    let work = match kind {
        Work::Keys => keys::run(scene).boxed_local(),
        Work::Increments => increments::run(scene).boxed_local(),
        Work::Transactions => transactions::run(scene).boxed_local(),
        Work::Watches => watches::run(scene).boxed_local(),
        Work::Expiry => expiry::run(scene).boxed_local(),
        Work::Locks => locks::run(scene).boxed_local(),
        Work::Indexes => indexes::run(scene).boxed_local(),
        Work::Backups => backups::run(scene).boxed_local(),
        Work::Links => links::run(scene).boxed_local(),
        Work::Etcd => etcd::run(scene).boxed_local(),
    };
    let name: &str = kind.into();
    let machine = Machine::new(format!("app-{name}"));
    machine.start(std::future::pending());
    machine.spawn(async move {
        if let Err(error) = work.await {
            journal::fail(name, &[], format_args!("{error:#}"));
        }
    })
}
