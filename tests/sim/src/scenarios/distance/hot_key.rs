//! Writers at all three sites put one key through the etcd ports, and a watcher checks each put.
//!
//! In etcd a put takes one round trip beside the leader, and two elsewhere. The writers must reach half of that rate, also
//! while the leaders of the range and of placement are apart.

use super::etcd::{self, grant};
use super::table::move_leaders;
use crate::distances::Distances;
use crate::faults::points;
use crate::leaders::{self, Group};
use crate::scenarios::conclude;
use crate::scenarios::setup::{self, SETTLING_TIME, timed};
use anyhow::{Context as _, Result, ensure};
use futures::future::{try_join, try_join_all};
use futures::{StreamExt as _, stream};
use rangedb_etcd::wire::{self, kv_client::KvClient, lease_client::LeaseClient};
use rangedb_etcd::wire::{watch_client::WatchClient, watch_request::RequestUnion};
use rangedb_sim_world::{now, random};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

const ROUND_TRIP_MS: u64 = 40;
const ROUND_TRIP: Duration = Duration::from_millis(ROUND_TRIP_MS);
const WRITERS: usize = 16;
const PUTS_PER_WRITER: usize = 8;
/// Puts in a round trip, with six of the writers beside the leader.
const RATE_OF_ETCD: f64 = 6.0 + 10.0 / 2.0;
const TIME_LIMIT: Duration = Duration::from_secs(60);

pub async fn run() -> Result<()> {
    let plan = super::plan(Distances { rtt_ms: vec![ROUND_TRIP_MS], mbit: None });
    let cluster = setup::start(&plan).await?;
    etcd::prepare(&cluster).await?;
    let leader = leaders::latest(Group::Placement);
    let home = cluster.servers().iter().position(|server| Some(server.machine) == leader);
    let home = home.context("placement has no leader")?;
    // Balancing spares only the leaders that an administrator has really moved.
    move_leaders(&cluster, (home + 1) % 3).await?;
    let (mut findings, mut rates) = (Vec::new(), Vec::new());
    for (leaders, distance) in [("together", 0), ("apart", 1)] {
        move_leaders(&cluster, (home + distance) % 3).await?;
        let connect = |address: &String| Ok(rangedb_grpc::endpoint(address)?.connect_lazy());
        let mut ports: Vec<Channel> =
            cluster.etcd_endpoints().iter().map(connect).collect::<Result<_>>()?;
        ports.rotate_left((home + distance) % 3);
        let mut lease = 0;
        // Every gateway learns the new leader.
        for port in &ports {
            lease = grant(port).await?;
        }
        sleep(SETTLING_TIME).await;
        for (kind, lease, prev_kv) in [("plain", 0, false), ("lease and prev_kv", lease, true)] {
            let name = format!("{leaders}, {kind}");
            let key = name.clone().into();
            let put = wire::PutRequest { key, lease, prev_kv, ..Default::default() };
            let creation = timed(KvClient::new(ports[0].clone()).put(put.clone())).await?;
            if distance == 0 && creation > ROUND_TRIP * 3 / 2 {
                findings.push(format!("{name}: the first put takes {creation:?}"));
            }
            let rate = timeout(TIME_LIMIT, write_and_watch(&ports, &put)).await??;
            findings.extend((rate < RATE_OF_ETCD / 2.0).then(|| format!("{name} is slow")));
            rates.push(format!("{name} {:.2}", rate / RATE_OF_ETCD));
            if lease != 0 {
                check_revocation(&ports[0], put).await?;
            } else if distance == 0 {
                timeout(TIME_LIMIT, try_join(write_and_watch(&ports, &put), refuse_one()))
                    .await??;
            }
        }
    }
    conclude(&findings, format!("of etcd's rate: {}", rates.join("; ")))
}

/// Refuses the proposal of one put while all writers are busy.
async fn refuse_one() -> Result<()> {
    sleep(6 * ROUND_TRIP).await;
    points::stall_next("a chained put is refused", Duration::ZERO).await?;
    Ok(())
}

/// Returns the puts in a round trip. The key must exist.
async fn write_and_watch(ports: &[Channel], put: &wire::PutRequest) -> Result<f64> {
    let create =
        wire::WatchCreateRequest { key: put.key.clone(), prev_kv: true, ..Default::default() };
    let request = wire::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut watch = WatchClient::new(ports[1].clone()).watch(requests).await?.into_inner();
    ensure!(watch.message().await?.is_some_and(|it| it.created), "the watch is not created");
    let writers = (0..WRITERS).map(|writer| write(&ports[writer % 3], put, writer));
    let written = try_join_all(writers).await?;
    let rate = written.iter().map(|(rate, _)| rate).sum();

    let mut answers: Vec<_> = written.into_iter().flat_map(|(_, answers)| answers).collect();
    answers.sort_by_key(|answer| answer.revision);
    let mut events = Vec::new();
    while events.len() < answers.len() {
        events.extend(watch.message().await?.context("the watch has ended")?.events);
    }
    let mut previous = events[0].prev_kv.clone().context("the first put is lost")?;
    for (answer, event) in answers.into_iter().zip(events) {
        let expected = wire::KeyValue {
            mod_revision: answer.revision,
            version: previous.version + 1,
            value: answer.value.clone().into(),
            ..previous.clone()
        };
        ensure!(event.kv.as_ref() == Some(&expected), "{event:?} should be {expected:?}");
        let follows = answer.revision > previous.mod_revision
            && answer.previous.as_ref() == put.prev_kv.then_some(&previous);
        ensure!(follows, "{answer:?} cannot follow {previous:?}");
        previous = expected;
    }
    Ok(rate)
}

#[derive(Debug)]
struct AnsweredPut {
    value: String,
    revision: i64,
    previous: Option<wire::KeyValue>,
}

/// Returns this writer's puts in a round trip, and their answers.
async fn write(
    port: &Channel,
    put: &wire::PutRequest,
    writer: usize,
) -> Result<(f64, Vec<AnsweredPut>)> {
    sleep(random::millis(0..=ROUND_TRIP_MS)).await;
    let (mut keys, mut answers, began) = (KvClient::new(port.clone()), Vec::new(), now());
    for number in 0..PUTS_PER_WRITER {
        let value = format!("{writer}/{number}");
        let request = wire::PutRequest { value: value.clone().into(), ..put.clone() };
        let answer = keys.put(request).await?.into_inner();
        let revision = answer.header.context("an answer has no header")?.revision;
        answers.push(AnsweredPut { value, revision, previous: answer.prev_kv });
    }
    let round_trips = now().saturating_sub(began).div_duration_f64(ROUND_TRIP);
    Ok((PUTS_PER_WRITER as f64 / round_trips, answers))
}

async fn check_revocation(port: &Channel, put: wire::PutRequest) -> Result<()> {
    LeaseClient::new(port.clone()).lease_revoke(wire::LeaseRevokeRequest { id: put.lease }).await?;
    let range = wire::RangeRequest { key: put.key, ..Default::default() };
    let left = KvClient::new(port.clone()).range(range).await?.into_inner().kvs;
    ensure!(left.is_empty(), "a key outlasts its lease: {left:?}");
    Ok(())
}
