//! Clients that want to learn names, or to keep others from being served.

use super::users::limited;
use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use futures::stream::{self, StreamExt as _};
use rangedb_client::proto::{GetRequest, PipelineRequest};
use rangedb_tests::bytes_codec::BytesCodec;
use rangedb_tests::secured::{ADMIN, ADMIN_PASSWORD, Caller};
use rangedb_tests::{ProcessCluster, speed, wait};
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;

/// Failed logins of each kind.
const LOGINS: usize = 7;
/// Medians that differ by less do not tell kinds of failures apart on a busy machine.
const RATIO_MAX: f64 = 1.8;
/// A real difference shows in every measurement, and noise does not.
const MEASUREMENTS_MAX: usize = 3;
/// Limit for the refusal of a login that never ends: less than the time after which any stalled call is ended.
const LOGIN_END_LIMIT: Duration = Duration::from_secs(10);
const STALLED: usize = 300;
/// More streams than the memory of the gateway allows, and how many of them share a connection.
const IDLE_STREAMS: usize = 5_000;
const STREAMS_PER_CONNECTION: usize = 500;
const ATTACKERS: usize = 32;
const ATTACK: Duration = Duration::from_secs(3);
/// The longest accepted latency of another client's call: well below the timeout of a stalled handshake.
const SLOWEST_MAX: Duration = Duration::from_secs(2);
/// That client goes on until it has made this many calls.
const CALLS_MIN: usize = 6;
const LOGIN_LIMIT: Duration = Duration::from_secs(60);

/// Compares failed logins of a user, of a user without a password, and of an unknown name. Neither the answer nor its
/// time may tell whether a user exists.
pub async fn failed_logins(cluster: &ProcessCluster) -> Result<()> {
    let admin = cluster.caller(0).await?;
    admin.create_user("no-password", "", &["reader"]).await?;
    let mut medians = Vec::new();
    for _ in 0..MEASUREMENTS_MAX {
        let [fastest, _, slowest] = login_medians(&admin.anonymous()).await?;
        medians.push((fastest, slowest));
        if slowest < RATIO_MAX * fastest || !speed::is_checked() {
            break;
        }
    }
    let is_equal = medians.iter().any(|(fastest, slowest)| *slowest < RATIO_MAX * fastest);
    speed::check(
        is_equal,
        format!("the fastest and the slowest kind of failed login: {medians:?} s"),
    )
}

/// The median seconds of each kind of failed login, in ascending order. Fails if the answers differ.
async fn login_medians(caller: &Caller) -> Result<[f64; 3]> {
    let names = [ADMIN, "no-password", "nobody"];
    let mut times: [Vec<f64>; 3] = Default::default();
    let mut answers = Vec::new();
    for attempt in 0..LOGINS {
        for (name, times) in names.iter().zip(&mut times) {
            let began = Instant::now();
            let result = caller.login(name, &format!("a wrong password {attempt}"), 0).await;
            times.push(began.elapsed().as_secs_f64());
            let status = result.err().with_context(|| format!("{name} logged in"))?;
            ensure!(status.code() == Code::Unauthenticated, "{name}: {status:?}");
            answers.push((status.message().to_owned(), status.details().to_vec()));
        }
    }
    ensure!(answers.windows(2).all(|pair| pair[0] == pair[1]), "different answers: {answers:?}");
    let mut medians = times.map(|mut times| {
        times.sort_by(f64::total_cmp);
        times[LOGINS / 2]
    });
    eprintln!("medians of failed logins: {medians:?} s");
    medians.sort_by(f64::total_cmp);
    Ok(medians)
}

/// Makes calls until `stop`, and returns the longest latency. Each call has a connection of its own if `reconnect`.
async fn slowest_call(
    cluster: &ProcessCluster,
    stop: &CancellationToken,
    reconnect: bool,
) -> Result<Duration> {
    let (mut caller, mut slowest, mut calls) = (cluster.caller(0).await?, Duration::ZERO, 0);
    while !stop.is_cancelled() || calls < CALLS_MIN {
        let began = Instant::now();
        if reconnect {
            caller = cluster.caller(0).await?;
        }
        let get = GetRequest { key: "anything".into(), context: None };
        caller.key_value().get(caller.request(get)).await?;
        slowest = slowest.max(began.elapsed());
        calls += 1;
        wait::pause().await;
    }
    Ok(slowest)
}

/// Opens connections that begin a handshake and send nothing more, and a request whose body never arrives. Other
/// clients must not have to wait for them.
pub async fn stalled_handshakes(cluster: &ProcessCluster) -> Result<()> {
    let gateway = &cluster.gateways[0];
    let mut stalled = Vec::new();
    for number in 0..STALLED {
        let address = if number % 2 == 0 { &gateway.grpc } else { &gateway.http };
        let mut stream = TcpStream::connect(address).await?;
        // The head of a TLS record with a client's hello of 512 bytes.
        stream.write_all(&[22, 3, 1, 2, 0, 1]).await?;
        stalled.push(stream);
    }
    let stop = CancellationToken::new();
    let (slowest, ready, ()) =
        tokio::join!(slowest_call(cluster, &stop, true), refused_upload(cluster), async {
            wait::let_run(ATTACK).await;
            stop.cancel();
        });
    ready?;
    speed::at_most(
        format!("a call beside {} stalled handshakes", stalled.len()),
        slowest?,
        SLOWEST_MAX,
    )
}

/// A request without credentials is refused before its body has arrived.
async fn refused_upload(cluster: &ProcessCluster) -> Result<()> {
    let gateway = &cluster.gateways[0];
    let head = format!(
        "PUT /keys/upload HTTP/1.0\r\nHost: {}\r\nContent-Length: 8000000\r\n\r\nshort",
        gateway.http
    );
    let began = Instant::now();
    let response = gateway.http_client.exchange(&gateway.http, head.as_bytes()).await?;
    ensure!(response.status == 401, "{response:?}");
    speed::at_most("the refusal of an upload", began.elapsed(), SLOWEST_MAX)
}

async fn log_in_until(caller: Caller, stop: CancellationToken) -> usize {
    let mut attempts = 0;
    while !stop.is_cancelled() {
        // Most of them are refused as overload.
        let _refused = caller.login(ADMIN, "a wrong password of the flood", 0).await;
        attempts += 1;
        wait::pause().await;
    }
    attempts
}

/// Many clients log in with wrong passwords, each of which costs the gateway much work. Other calls must not wait for
/// these logins, and logins must work afterwards.
pub async fn login_flood(cluster: &ProcessCluster) -> Result<()> {
    let stop = CancellationToken::new();
    let mut attackers = Vec::new();
    for _ in 0..ATTACKERS {
        let caller = cluster.caller(0).await?.anonymous();
        attackers.push(tokio::spawn(log_in_until(caller, stop.clone())));
    }
    let (slowest, ()) = tokio::join!(slowest_call(cluster, &stop, false), async {
        wait::let_run(ATTACK).await;
        stop.cancel();
    });
    let attempts = join_all(attackers).await.into_iter().sum::<Result<usize, _>>()?;
    speed::at_most(format!("a call beside {attempts} logins"), slowest?, SLOWEST_MAX)?;
    let caller = cluster.caller(0).await?.anonymous();
    wait::until("an administrator can log in", LOGIN_LIMIT, async || {
        Ok(caller.login(ADMIN, ADMIN_PASSWORD, 0).await?)
    })
    .await?;
    Ok(())
}

/// An application opens as many idle streams as it can. The application must be limited, and other callers still
/// served.
pub async fn idle_streams(cluster: &ProcessCluster) -> Result<()> {
    let admin = cluster.caller(0).await?;
    let greedy = limited(&admin, "greedy", &[("read", b"greedy/")]).await?;
    let mut streams = Vec::new();
    for _ in 0..IDLE_STREAMS / STREAMS_PER_CONNECTION {
        let connection = cluster.caller(0).await?;
        let open = async |_| {
            let request = greedy.request(stream::pending::<PipelineRequest>());
            connection.key_value().pipeline(request).await
        };
        streams
            .extend(stream::iter(0..STREAMS_PER_CONNECTION).then(open).collect::<Vec<_>>().await);
    }
    let refused = streams.iter().filter_map(|opened| opened.as_ref().err());
    let refused = refused.filter(|status| status.code() == Code::ResourceExhausted).count();
    ensure!((1..IDLE_STREAMS / 2).contains(&refused), "{refused} streams were refused");
    let get = GetRequest { key: "anything".into(), context: None };
    admin.key_value().get(admin.request(get)).await.context("another caller reads")?;
    admin.anonymous().login(ADMIN, ADMIN_PASSWORD, 0).await.context("a user logs in")?;
    Ok(())
}

/// An outsider sends a login that never ends, or that goes on with more messages. The gateway must end the call.
pub async fn endless_logins(cluster: &ProcessCluster) -> Result<()> {
    let channel = cluster.caller(0).await?.channel;
    for message_bytes in [0, 64 << 10] {
        let mut rpc = Grpc::new(channel.clone());
        rpc.ready().await?;
        let messages = [bytes::Bytes::new(), vec![0; message_bytes].into()];
        let request = tonic::Request::new(stream::iter(messages).chain(stream::pending()));
        let path = PathAndQuery::from_static("/rangedb.v1.Auth/Login");
        let ended =
            tokio::time::timeout(LOGIN_END_LIMIT, rpc.client_streaming(request, path, BytesCodec));
        ensure!(ended.await.context("the login is still open")?.is_err(), "it was accepted");
    }
    Ok(())
}
