//! Watches, leases, locks and elections of the etcd API. `tests/ecosystem/etcd` has the tests with outside programs.

mod endings;
mod leases;
mod locks;
mod messages;
mod sizes;
mod watches;

use anyhow::{Result, ensure};
use rangedb_etcd::wire::event::EventType;
use rangedb_etcd::wire::{Event, WatchResponse};
use rangedb_tests::etcd::{self, EtcdClient};
use rangedb_tests::{ProcessCluster, Topology};
use std::fmt::Debug;
use tonic::{Code, Status};

/// One process of each kind.
async fn start(secure: bool) -> Result<(ProcessCluster, EtcdClient)> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, secure, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    let client = etcd::serve(&mut cluster).await?.remove(0);
    Ok((cluster, client))
}

fn refused<T: Debug>(answer: Result<T, Status>, code: Code, message: &str) -> Result<()> {
    let is_right = answer.as_ref().is_err_and(|it| (it.code(), it.message()) == (code, message));
    ensure!(is_right, "expected {code:?} with `{message}`: {answer:?}");
    Ok(())
}

/// The events of one watch, each as `key=value` or `-key`, with the previous value in brackets, and its revision.
fn events_of(responses: &[WatchResponse], watch_id: i64) -> Vec<(String, i64)> {
    let describe = |event: &Event| {
        let kv = event.kv.clone().unwrap_or_default();
        let text = match event.r#type() {
            EventType::Put => format!("{}={}", kv.key.escape_ascii(), kv.value.escape_ascii()),
            EventType::Delete => format!("-{}", kv.key.escape_ascii()),
        };
        let previous = event.prev_kv.as_ref().map(|it| format!("({})", it.value.escape_ascii()));
        (text + &previous.unwrap_or_default(), kv.mod_revision)
    };
    let own = responses.iter().filter(|response| response.watch_id == watch_id);
    own.flat_map(|response| &response.events).map(describe).collect()
}

fn expect_events(responses: &[WatchResponse], id: i64, expected: &[(&str, i64)]) -> Result<()> {
    let events = events_of(responses, id);
    let found = events.iter().map(|(text, revision)| (text.as_str(), *revision));
    ensure!(found.eq(expected.iter().copied()), "watch {id} got {events:?}, not {expected:?}");
    Ok(())
}
