//! Without logins, no port answers a browser that uses an unknown host name: a page may have let its own name point there.

use anyhow::{Context as _, Result, ensure};
use rangedb_tests::http::HttpClient;
use rangedb_tests::{ProcessCluster, Topology, ports};

/// What remains of a browser if its page replaces every header that it may.
const BROWSER: &str =
    "User-Agent: node\r\nAccept-Language: *\r\nAccept-Encoding: gzip, deflate\r\n";
const PROGRAM: &str = "User-Agent: curl/8.14.1\r\nAccept: */*\r\n";

async fn status(address: &str, request: &str, host: &str, headers: &str) -> Result<u16> {
    let head =
        format!("{request} HTTP/1.0\r\nHost: {host}:8080\r\n{headers}Content-Length: 0\r\n\r\n");
    Ok(HttpClient::default().exchange(address, head.as_bytes()).await?.status)
}

#[tokio::test(flavor = "multi_thread")]
async fn without_logins_browsers_may_use_only_known_host_names_and_programs_any() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::prepare(&topology)?;
    let (http, etcd) = (cluster.gateways[0].http.clone(), ports::free_address()?);
    let everywhere = |address: &str| address.replace("127.0.0.1", "0.0.0.0");
    let arguments = &mut cluster.gateways[0].arguments;
    *arguments.iter_mut().find(|it| **it == http).context("it has an HTTP port")? =
        everywhere(&http);
    arguments.extend(["--insecure", "--etcd-listen", &everywhere(&etcd)].map(str::to_owned));
    arguments.extend(["--etcd-advertise", &etcd].map(str::to_owned));
    let mut cluster = cluster.start_all().await?;
    let (member, node) = (cluster.placement[0].http.clone(), cluster.nodes[0].http.clone());
    let requests = [
        (&http, "PUT /keys/a"),
        (&http, "GET /keys/a"),
        (&http, "GET /metrics"),
        (&http, "GET /console/"),
        (&etcd, "GET /version"),
        (&member, "GET /metrics"),
        (&node, "PUT /log?filter="),
    ];
    for (address, request) in requests {
        for (host, headers, expected) in [
            ("rangedb.default.svc", PROGRAM, 200),
            ("localhost", BROWSER, 200),
            ("10.0.0.1", BROWSER, 200),
            ("page.example", BROWSER, 421),
        ] {
            let found = status(address, request, host, headers).await?;
            ensure!(found == expected, "{request} for {host}: {found}");
        }
    }

    let gateway = &mut cluster.gateways[0];
    gateway.stop().await?;
    gateway.arguments.extend(["--http-hosts", "db.example,db"].map(str::to_owned));
    gateway.start()?;
    gateway.wait_until_ready().await?;
    for (address, request) in &requests[..5] {
        for (host, expected) in [("db.example", 200), ("page.example", 421)] {
            let found = status(address, request, host, BROWSER).await?;
            ensure!(found == expected, "{request} for {host}: {found}");
        }
    }
    cluster.finish(&["without certificates"]).await
}
