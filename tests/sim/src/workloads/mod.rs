//! What applications do with the clusters. Each workload has its own machine, prefix and checker.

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
mod overload;
mod transactions;
mod watches;

use crate::context::RunContext;
use crate::distances::new_application;
use crate::journal;
use crate::plan::Workload;
use futures::FutureExt as _;
use tokio::task::JoinHandle;

/// The task ends when the workload has been checked.
pub fn start(kind: Workload, context: &'static RunContext) -> JoinHandle<()> {
    let workload = match kind {
        Workload::Keys => keys::run(context).boxed_local(),
        Workload::Pipelines => keys::pipelines::run(context).boxed_local(),
        Workload::Increments => increments::run(context).boxed_local(),
        Workload::Transactions => transactions::run(context).boxed_local(),
        Workload::Watches => watches::run(context).boxed_local(),
        Workload::Expiry => expiry::run(context).boxed_local(),
        Workload::Locks => locks::run(context).boxed_local(),
        Workload::Indexes => indexes::run(context).boxed_local(),
        Workload::Backups => backups::run(context).boxed_local(),
        Workload::Links => links::run(context).boxed_local(),
        Workload::Overload => overload::run(context).boxed_local(),
        Workload::Etcd => etcd::run(context).boxed_local(),
    };
    let name: &str = kind.into();
    let machine = new_application(name);
    machine.start(std::future::pending());
    machine.spawn(async move {
        if let Err(error) = workload.await {
            journal::fail(name, &[], format_args!("{error:#}"));
        }
    })
}
