//! The gateway's own cost: a fake node that answers immediately, and the client, share the processors. Every run checks
//! that each of many concurrent clients gets its own answers. With `RANGEDB_TEST_SPEED=1` it runs longer, and checks
//! that concurrency pays; `RANGEDB_MEASURE_MS` sets the length of each measurement.

use crate::fake::{Fake, client};
use futures::future::join_all;
use rangedb_client::{Client, Pipeline, Value, Version};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const SHORT_MS: u64 = 60;
const MEASURED_MS: u64 = 3_000;
const VALUE_BYTES: usize = 256;
/// The rate of 64 clients of one stream, relative to that of one client.
const SPEEDUP_MIN: f64 = 2.0;

fn is_speed_checked() -> bool {
    std::env::var_os("RANGEDB_TEST_SPEED").is_some_and(|value| value == "1")
}

#[derive(Clone)]
enum Caller {
    Stream(Pipeline),
    Unary(Client),
}

impl Caller {
    async fn put(&self, key: String, value: Vec<u8>) -> Version {
        match self {
            Self::Stream(pipeline) => pipeline.put(key, value).await.unwrap(),
            Self::Unary(client) => client.put(key, value).await.unwrap(),
        }
    }

    async fn get(&self, key: String) -> Option<Value> {
        match self {
            Self::Stream(pipeline) => pipeline.get(key).await.unwrap(),
            Self::Unary(client) => client.get(key).await.unwrap(),
        }
    }
}

fn key(worker: usize) -> String {
    format!("key/{worker:06}")
}

fn value(worker: usize, count: usize) -> Vec<u8> {
    format!("{:VALUE_BYTES$}", format!("{worker}/{count}")).into_bytes()
}

/// Lets each client overwrite its key, and then read it, at least once each. Returns puts and gets per second.
async fn rates(caller: &Caller, clients: usize) -> (f64, f64) {
    let millis = std::env::var("RANGEDB_MEASURE_MS").ok().and_then(|text| text.parse().ok());
    let default = if is_speed_checked() { MEASURED_MS } else { SHORT_MS };
    let length = Duration::from_millis(millis.unwrap_or(default));

    let began = Instant::now();
    let writers = (0..clients).map(|worker| {
        let caller = caller.clone();
        tokio::spawn(async move {
            let (mut count, mut last) = (0, Version(0));
            while count == 0 || began.elapsed() < length {
                count += 1;
                let version = caller.put(key(worker), value(worker, count)).await;
                assert!(version > last, "client {worker}: {version} after {last}");
                last = version;
            }
            (count, last)
        })
    });
    let written: Vec<_> = join_all(writers).await.into_iter().map(Result::unwrap).collect();
    let puts: usize = written.iter().map(|(count, _)| count).sum();
    let puts = puts as f64 / began.elapsed().as_secs_f64();

    let began = Instant::now();
    let readers = written.into_iter().enumerate().map(|(worker, (count, version))| {
        let (caller, expected) = (caller.clone(), value(worker, count));
        tokio::spawn(async move {
            let mut gets = 0_usize;
            while gets == 0 || began.elapsed() < length {
                let found = caller.get(key(worker)).await.expect("it was written");
                assert!(found.version == version && found.value == expected, "{worker}: {found:?}");
                gets += 1;
            }
            gets
        })
    });
    let gets: usize = join_all(readers).await.into_iter().map(Result::unwrap).sum();
    (puts, gets as f64 / began.elapsed().as_secs_f64())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn throughput_with_a_fake_node() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    fake.store.keeps_requests.store(false, Ordering::Relaxed);
    let client = client(&server).await.with_timeout(Duration::from_secs(60));
    let (stream, unary) = (Caller::Stream(client.pipeline()), Caller::Unary(client));
    let mut streamed = Vec::new();
    for clients in [1, 64, 256, 1024] {
        let (puts, gets) = rates(&stream, clients).await;
        println!("stream {clients:>5} clients: {puts:>8.0} puts/s {gets:>8.0} gets/s");
        streamed.push(puts.min(gets));
    }
    for clients in [1, 64, 256] {
        let (puts, gets) = rates(&unary, clients).await;
        println!("unary  {clients:>5} clients: {puts:>8.0} puts/s {gets:>8.0} gets/s");
    }
    if is_speed_checked() {
        assert!(streamed[1] >= SPEEDUP_MIN * streamed[0], "{streamed:?} a second");
    }
    server.shutdown().await.unwrap();
}
