//! Traces reach from the application through gateway and storage node to placement, if they are sampled.

use super::LIMIT;
use super::collector::{APPLICATION_SPAN, Collector};
use anyhow::{Result, ensure};
use rangedb_client::proto::pipeline_operation::Operation;
use rangedb_client::proto::{IncrementRequest, PipelineOperation, PipelineRequest};
use rangedb_client::{Client, Condition, with_traceparent};
use rangedb_tests::{ProcessCluster, Topology, admin, http, logs, ports, wait};

const KEY: &str = "confidential-key";
const VALUE: &str = "confidential-value";
const ATTEMPT: &str = "gateway:attempt";
const PUT: &str = "application > gateway:rangedb.v1.KeyValue/Put";
const TIMESTAMP: &str = "storage-node:put > storage-node:timestamp > placement:allocate_timestamps";
/// On a busy machine an export may time out.
const EXPORT_FAILED: &[&str] = &["cannot send traces"];

fn traceparent(trace: u128, is_sampled: bool) -> String {
    format!("00-{trace:032x}-{APPLICATION_SPAN:016x}-0{}", u8::from(is_sampled))
}

fn traced<F: Future>(trace: u128, call: F) -> impl Future<Output = F::Output> {
    with_traceparent(&traceparent(trace, true), call)
}

async fn start(collector: &str, one_in: u64) -> Result<(ProcessCluster, Client)> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::prepare(&topology)?;
    for server in cluster.servers() {
        server.arguments.extend(["--otlp-endpoint".to_owned(), format!("http://{collector}")]);
        server.environment.push(("RANGEDB_LOG__TRACE_ONE_IN".to_owned(), one_in.to_string()));
    }
    let cluster = cluster.start_all().await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    Ok((cluster, client))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_trace_of_an_application_continues_through_all_processes() -> Result<()> {
    let address = ports::free_address()?;
    let collector = Collector::start(&address).await?;
    let (cluster, client) = start(&address, 0).await?;
    // These share the streams with the traced put.
    let others = futures::future::try_join_all((0..20).map(|_| client.put("other", VALUE)));
    tokio::try_join!(traced(1, client.put(KEY, VALUE)), others)?;
    traced(2, client.get(KEY)).await?;
    traced(3, client.batch([(KEY.into(), Some(VALUE.into()))])).await?;
    traced(4, admin::nodes(&client)).await?;
    let header = traceparent(5, true);
    let (gateway, request) = (&cluster.gateways[0].http, format!("PUT /keys/{KEY}"));
    http::send(gateway, &request, &[("traceparent", &header)], VALUE.as_bytes()).await?;
    let refused = traced(6, client.put_if(KEY, VALUE, Condition::Absent)).await;
    ensure!(refused.is_err(), "{refused:?}");
    with_traceparent("00-malformed", client.put(KEY, VALUE)).await?;

    collector.expect(Some(1), &[PUT, ATTEMPT, TIMESTAMP]).await?;
    collector.expect(Some(1), &[PUT, ATTEMPT, "storage-node:put > storage-node:replicate"]).await?;
    let get = "application > gateway:rangedb.v1.KeyValue/Get";
    collector
        .expect(Some(2), &[get, ATTEMPT, "storage-node:get > storage-node:engine_read"])
        .await?;
    let commit = "application > gateway:rangedb.v1.Transactions/Commit";
    let step = "storage-node:transaction_step > storage-node:replicate";
    collector.expect(Some(3), &[commit, ATTEMPT, step]).await?;
    let list = "application > gateway:rangedb.v1.Admin/ListNodes";
    let forwarded = "placement:rangedb.internal.v1.PlacementAdmin/ListNodes";
    collector.expect(Some(4), &[list, forwarded]).await?;
    collector.expect(Some(5), &["application > gateway:PUT /keys", ATTEMPT, TIMESTAMP]).await?;
    collector.expect(Some(6), &[PUT, ATTEMPT, "storage-node:put"]).await?;

    // Processes send their last spans when they stop.
    cluster.finish(&[logs::PEER_LOST, EXPORT_FAILED].concat()).await?;
    let spans = collector.spans();
    for span in &spans {
        ensure!((1..=6_u128).any(|id| span.trace_id == id.to_be_bytes()), "unsampled: {span:?}");
        ensure!(!format!("{span:?}").contains("confidential"), "{span:?}");
    }
    let mut errors = spans.iter().filter_map(|span| span.status.as_ref());
    ensure!(errors.any(|error| error.message == "condition_failed"), "{spans:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_begins_traces_and_serves_while_its_collector_is_away() -> Result<()> {
    let address = ports::free_address()?;
    let (cluster, client) = start(&address, 1).await?;
    client.put(KEY, VALUE).await?;
    wait::until("the lost spans are counted", LIMIT, async || {
        let failed = r#"rangedb_process_trace_spans_total{result="failed"}"#;
        http::metric(&cluster.gateways[0].http, failed).await
    })
    .await?;

    let collector = Collector::start(&address).await?;
    with_traceparent(&traceparent(1, false), client.delete(KEY)).await?;
    client.put(KEY, VALUE).await?;
    let operation =
        Some(Operation::Increment(IncrementRequest { key: "sum".into(), ..Default::default() }));
    let operations = vec![PipelineOperation { operation, ..Default::default() }];
    client.key_value().share(PipelineRequest { operations }).await?.into_inner().message().await?;
    collector.expect(None, &["gateway:rangedb.v1.KeyValue/Put", ATTEMPT, TIMESTAMP]).await?;
    collector.expect(None, &["gateway:rangedb.v1.KeyValue/Increment", ATTEMPT]).await?;

    cluster.finish(&[logs::PEER_LOST, EXPORT_FAILED].concat()).await?;
    let deletion = collector.spans().into_iter().find(|it| it.name.ends_with("/Delete"));
    ensure!(deletion.is_none(), "the application decided against a trace: {deletion:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_variables_of_opentelemetry_are_followed() -> Result<()> {
    let address = ports::free_address()?;
    let collector = Collector::start(&address).await?;
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::prepare(&topology)?;
    let variable = |name: &str, value: &str| (format!("OTEL_{name}"), value.to_owned());
    cluster.gateways[0].environment.extend([
        variable("EXPORTER_OTLP_ENDPOINT", &format!("http://{address}")),
        variable("SERVICE_NAME", "front"),
        variable("TRACES_SAMPLER", "always_on"),
    ]);
    // A collector that cannot be used stops no server.
    let unusable = variable("EXPORTER_OTLP_ENDPOINT", &format!("https://{address}"));
    cluster.nodes[0].environment.push(unusable);
    let cluster = cluster.start_all().await?;
    cluster.client().await?.with_timeout(LIMIT).put(KEY, VALUE).await?;
    collector.expect(None, &["front:rangedb.v1.KeyValue/Put", "front:attempt"]).await?;
    cluster.finish(&[logs::PEER_LOST, EXPORT_FAILED, &["no traces are sent"]].concat()).await
}
