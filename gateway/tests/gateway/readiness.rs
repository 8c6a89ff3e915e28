//! When a gateway reports that it is ready.

use crate::fake::{Fake, client, until};
use crate::http::send;
use rangedb_gateway::Settings;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// The response of `/health/ready`; empty if the server has stopped.
async fn health_response(address: SocketAddr) -> String {
    let Ok(mut stream) = TcpStream::connect(address).await else { return String::new() };
    let request = b"GET /health/ready HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_gateway_is_ready_though_the_first_range_is_down() {
    let fake = Fake::start(2).await;
    fake.store.split(&["m"]);
    fake.store.set_leader(1, 0);
    let server = fake.gateway(fake.settings()).await;
    client(&server).await.put("z", "served").await.unwrap();
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_is_not_ready_when_no_range_is_served_any_more() {
    let fake = Fake::start(2).await;
    fake.store.split(&["m"]);
    let server = fake.gateway(fake.settings()).await;
    fake.store.set_leader(1, 0);
    fake.store.set_leader(2, 0);
    until("it is not ready, because no range has a leader", async || {
        server.not_ready_reason().is_some_and(|reason| reason.contains("leader"))
    })
    .await;
    fake.store.set_leader(2, 1);
    until("it is ready again", async || server.is_ready()).await;
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_gateway_is_unready_before_it_refuses_calls() {
    let fake = Fake::start(1).await;
    let delay = Duration::from_secs(3);
    let settings = Settings { drain_delay: Some(delay.into()), ..fake.settings() };
    let server = fake.gateway(settings).await;
    let (client, http) = (client(&server).await, server.http_address());
    assert!(health_response(http).await.starts_with("HTTP/1.1 200"));
    let stopping = tokio::spawn(server.shutdown());
    until("it reports that it is stopping", async || {
        health_response(http).await.contains("stopping")
    })
    .await;
    assert!(health_response(http).await.starts_with("HTTP/1.1 503"));
    client.put("k", "still served").await.unwrap();
    assert!(!stopping.is_finished());
    stopping.await.unwrap().unwrap();
    assert_eq!(health_response(http).await, "", "nothing listens any more");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_gateway_serves_no_key_and_is_not_healthy_until_it_knows_the_closed_prefixes() {
    let fake = Fake::start(1).await;
    check_closed_during(&fake, &fake.store.jobs_down).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_gateway_serves_no_key_until_it_knows_the_feature_level() {
    let fake = Fake::start(1).await;
    check_closed_during(&fake, &fake.store.levels_down).await;
}

async fn check_closed_during(fake: &Fake, outage: &AtomicBool) {
    outage.store(true, Ordering::SeqCst);
    let server = rangedb_gateway::start(fake.settings()).await.unwrap();
    let address = format!("http://{}", server.grpc_address());
    let channel = tonic::transport::Endpoint::from_shared(address).unwrap().connect().await;
    let health = HealthClient::new(channel.unwrap());
    let status = async |service: &str| {
        let request = HealthCheckRequest { service: service.to_owned() };
        health.clone().check(request).await.unwrap().into_inner().status()
    };
    for service in ["", "rangedb.v1.KeyValue"] {
        assert_eq!(status(service).await, ServingStatus::NotServing);
    }
    until("only the jobs are missing", async || {
        server.not_ready_reason().is_some_and(|reason| reason.contains("running restores"))
    })
    .await;
    for request in ["PUT /keys/k", "GET /keys/k", "DELETE /keys/k", "GET /keys?prefix=k"] {
        let answer = send(&server, request, &[], b"").await;
        assert_eq!(answer.status, 503, "{request}: {}", answer.text());
    }
    outage.store(false, Ordering::SeqCst);
    for service in ["", "rangedb.v1.KeyValue"] {
        until("it is healthy", async || status(service).await == ServingStatus::Serving).await;
    }
    assert_eq!(send(&server, "GET /keys/k", &[], b"").await.status, 404);
    server.shutdown().await.unwrap();
}
