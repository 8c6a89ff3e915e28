//! Every transport passes the same queues (`docs/internals/overload.md`).
//!
//! Calls whose requests never arrive fill the queues. All other calls are invalid, because one proper answer would show
//! the gateway that it is not stalled. So a call that starts fails, and one that is refused says so.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream;
use prost::Message as _;
use rangedb_client::proto::{GetRequest, RequestContext};
use rangedb_etcd::encoding::{Method, ROUTES};
use rangedb_tests::bytes_codec::BytesCodec;
use rangedb_tests::http::HttpClient;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, etcd, wait};
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

/// For each queue: more than it lets run without an answer.
const IDLE_CALLS: usize = 300;
/// A stalled queue still starts a call now and then, so each route gets several at once.
const COPIES: usize = 16;
const LIMIT: Duration = Duration::from_secs(60);
const NO_MESSAGE: Bytes = Bytes::from_static(b"\xff");

const NEW_OVER_GRPC: [&str; 13] = [
    "KeyValue/Get",
    "KeyValue/BatchGet",
    "KeyValue/Range",
    "KeyValue/Put",
    "KeyValue/Delete",
    "KeyValue/Increment",
    "KeyValue/DeleteRange",
    "KeyValue/Batch",
    "KeyValue/Conditional",
    "Queries/Query",
    "Queries/Execute",
    "Transactions/Begin",
    "Transactions/BeginAgain",
];
const NEW_OVER_REST: [&str; 10] = [
    "GET /keys/a?",
    "GET /keys?",
    "PUT /keys/a?",
    "PATCH /keys/a?",
    "DELETE /keys/a?",
    "DELETE /keys?",
    "POST /increment/a?",
    "POST /batch?",
    "POST /query?",
    "POST /transactions?",
];
const NEW_OF_ETCD: [Method; 5] =
    [Method::Range, Method::Put, Method::DeleteRange, Method::Txn, Method::LeaseGrant];
const LATER_OVER_GRPC: [&str; 5] = ["Commit", "Acquire", "TakeSnapshot", "Renew", "Rollback"];
const LATER_OVER_REST: [&str; 4] = [
    "GET /keys/a?at=1&",
    "GET /keys?at=1&",
    "POST /transactions/commit?",
    "POST /transactions/rollback?",
];

#[derive(Debug)]
enum Route {
    Grpc(Channel, String, Bytes),
    /// The address, and the method with the path.
    Http(String, String),
}

impl Route {
    async fn is_refused(&self) -> Result<bool> {
        match self {
            Self::Grpc(channel, path, message) => {
                let mut request = Request::new(stream::iter([message.clone()]));
                request.set_timeout(Duration::from_millis(500));
                let mut rpc = Grpc::new(channel.clone());
                rpc.ready().await?;
                let answer =
                    rpc.streaming(request, PathAndQuery::try_from(path.clone())?, BytesCodec).await;
                Ok(answer.is_err_and(|status| status.code() == Code::ResourceExhausted))
            }
            Self::Http(address, line) => {
                let name = if line.contains("/v3/") {
                    ("Grpc-Timeout", "500m")
                } else {
                    ("Timeout-Ms", "500")
                };
                let client = HttpClient::default().with_timeout(LIMIT);
                let response = client.send(address, line, &[name], b"{").await?;
                Ok(response.status == 429 || response.json()?["code"] == "overloaded")
            }
        }
    }

    async fn count_refusals(&self) -> Result<usize> {
        let refused = try_join_all((0..COPIES).map(|_| self.is_refused())).await?;
        Ok(refused.into_iter().filter(|it| *it).count())
    }

    async fn wait_for_refusal(&self) -> Result<()> {
        wait::until("a call is refused", LIMIT, async || {
            ensure!(self.count_refusals().await? > 0, "{self:?} passes the queue");
            Ok(())
        })
        .await
    }
}

/// The gateway ends such a call after a while, so it is made again.
async fn keep_idle(channel: Channel, path: &'static str) {
    let mut rpc = Grpc::new(channel);
    while rpc.ready().await.is_ok() {
        let request = Request::new(stream::pending::<Bytes>());
        let _ended = rpc.streaming(request, PathAndQuery::from_static(path), BytesCodec).await;
        wait::pause().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_queue_refuses_new_work_over_every_transport_and_no_later_step() -> Result<()> {
    let node_settings = String::new();
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, node_settings, secure: false };
    let mut cluster = ProcessCluster::start(topology).await?;
    let etcd_channel = etcd::serve(&mut cluster).await?.remove(0).channel;
    let gateway = &cluster.gateways[0];
    let mut arguments = gateway.arguments.iter().skip_while(|it| *it != "--etcd-listen");
    let etcd_address = arguments.nth(1).context("no etcd port")?;
    let endpoint = Endpoint::from_shared(format!("http://{}", gateway.grpc))?;
    let mut idle = JoinSet::new();
    for path in ["/rangedb.v1.KeyValue/Get", "/rangedb.v1.KeyValue/Put"] {
        let channel = endpoint.connect().await?;
        for _ in 0..IDLE_CALLS {
            idle.spawn(keep_idle(channel.clone(), path));
        }
    }
    let channel = endpoint.connect().await?;
    let grpc =
        |call: &str, message| Route::Grpc(channel.clone(), format!("/rangedb.v1.{call}"), message);
    let rest = |line: &str| Route::Http(gateway.http.clone(), format!("{line}invalid"));

    let mut new = Vec::from(NEW_OVER_GRPC.map(|call| grpc(call, NO_MESSAGE)));
    new.extend(NEW_OVER_REST.map(rest));
    for route in NEW_OF_ETCD.map(|method| &ROUTES[method as usize]) {
        new.push(Route::Grpc(etcd_channel.clone(), route.grpc_path.to_owned(), NO_MESSAGE));
        new.push(Route::Http(etcd_address.clone(), format!("POST /v3/{}", route.json_path)));
    }
    for routes in new.chunks(4) {
        try_join_all(routes.iter().map(Route::wait_for_refusal)).await?;
    }

    let context = Some(RequestContext { transaction: "token".into(), ..Default::default() });
    let get = GetRequest { key: Bytes::new(), context }.encode_to_vec();
    let mut later = vec![grpc("KeyValue/Get", get.into())];
    later.extend(LATER_OVER_GRPC.map(|call| grpc(&format!("Transactions/{call}"), NO_MESSAGE)));
    later.extend(LATER_OVER_REST.map(rest));
    for route in &later {
        ensure!(route.count_refusals().await? == 0, "{route:?} was refused");
    }
    idle.shutdown().await;
    cluster.client().await?.batch([(Bytes::from("key"), Some(Bytes::from("value")))]).await?;
    cluster.finish(PEER_LOST).await
}
