//! Requests that a proxy repeats unchanged: each write is applied once, and every copy gets its result.

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use futures::stream;
use rangedb_client::{Client, Error, TransactionOptions};
use rangedb_proto::v1::transaction_write::{Increment, WriteOp};
use rangedb_proto::v1::transactions_client::TransactionsClient;
use rangedb_proto::v1::{self, pipeline_operation, pipeline_result};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, admin, http, wait};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
/// A key of each of the two ranges.
const SIDES: [&str; 2] = ["a", "z"];

#[derive(Clone, Debug)]
enum Write {
    Put(v1::PutRequest),
    Delete(v1::DeleteRequest),
    Increment(v1::IncrementRequest),
    DeleteRange(v1::DeleteRangeRequest),
    Pipelined(v1::PutRequest),
    Commit(v1::CommitRequest),
    Rest { request: String, header: (&'static str, String), body: String },
}

struct Gateway {
    client: Client,
    http: String,
}

async fn start() -> Result<(ProcessCluster, Vec<Gateway>)> {
    let cluster = ProcessCluster::start(Topology { placement: 1, ..Topology::default() }).await?;
    let mut gateways = Vec::new();
    for (number, process) in cluster.gateways.iter().enumerate() {
        gateways
            .push(Gateway { client: cluster.client_of(number).await?, http: process.http.clone() });
    }
    admin::set_config(&gateways[0].client, "range_merge_size", "0B").await?;
    admin::split_at(&gateways[0].client, b"m").await?;
    Ok((cluster, gateways))
}

impl Gateway {
    /// Returns the whole answer as text.
    async fn send(&self, write: &Write) -> Result<String> {
        let mut rpc = self.client.key_value();
        Ok(match write.clone() {
            Write::Put(it) => format!("{:?}", rpc.put(it).await?.get_ref()),
            Write::Delete(it) => format!("{:?}", rpc.delete(it).await?.get_ref()),
            Write::Increment(it) => format!("{:?}", rpc.increment(it).await?.get_ref()),
            Write::DeleteRange(it) => format!("{:?}", rpc.delete_range(it).await?.get_ref()),
            Write::Pipelined(put) => {
                let operation = Some(pipeline_operation::Operation::Put(put));
                let operations = vec![v1::PipelineOperation { operation, ..Default::default() }];
                let answers = rpc.pipeline(stream::iter([v1::PipelineRequest { operations }]));
                let answer = answers.await?.into_inner().message().await?;
                match answer.and_then(|mut it| it.results.pop()?.result) {
                    Some(pipeline_result::Result::Put(put)) => format!("{put:?}"),
                    other => bail!("{other:?}"),
                }
            }
            Write::Commit(it) => {
                let mut rpc = TransactionsClient::new(self.client.channel());
                format!("{:?}", rpc.commit(stream::iter([it])).await?.get_ref())
            }
            Write::Rest { request, header: (name, value), body } => {
                let client = http::HttpClient::default().with_timeout(LIMIT);
                let answer =
                    client.send(&self.http, &request, &[(name, &value)], body.as_bytes()).await?;
                ensure!(answer.status == 200, "{}", answer.json()?);
                answer.json()?.to_string()
            }
        })
    }

    /// Of a first attempt, whose seen version is above the last write of every range.
    async fn context(&self) -> Result<Option<v1::RequestContext>> {
        self.client.put("a", "").await?;
        let seen_version = self.client.put("z", "").await?.0;
        let request_id = rand::random::<[u8; 16]>().to_vec().into();
        Ok(Some(v1::RequestContext { request_id, seen_version, ..Default::default() }))
    }

    async fn put(&self, key: &str) -> Result<v1::PutRequest> {
        let (key, value, context) = (key.to_owned().into(), "1".into(), self.context().await?);
        Ok(v1::PutRequest { key, value, context, ..Default::default() })
    }

    async fn commit(
        &self,
        keys: &[&str],
        op: WriteOp,
        timeout_ms: u64,
    ) -> Result<v1::CommitRequest> {
        let begin = v1::BeginRequest { timeout_ms, ..Default::default() };
        let token =
            TransactionsClient::new(self.client.channel()).begin(begin).await?.into_inner().token;
        let write = |key: &&str| v1::TransactionWrite {
            key: (*key).to_owned().into(),
            write_op: Some(op.clone()),
            ttl_ms: 0,
        };
        let writes = keys.iter().map(write).collect();
        let reads = Some(v1::TransactionReads::default());
        Ok(v1::CommitRequest { token, writes, reads, first_attempt: true })
    }

    /// Every kind of write that has an id, each with a key that it changes.
    async fn grpc_writes(&self) -> Result<Vec<(&'static str, Write)>> {
        let condition = Some(rangedb_client::Condition::Absent.into());
        self.client.put("a/renewed", "1").await?;
        let renewal =
            v1::PutRequest { keep_value: true, value: "".into(), ..self.put("a/renewed").await? };
        let delete = v1::DeleteRequest {
            key: "a/deleted".into(),
            condition: None,
            context: self.context().await?,
        };
        let (key, context) = ("z/counter".into(), self.context().await?);
        let increment = v1::IncrementRequest { key, context, ..Default::default() };
        let mut writes = vec![
            ("z/put", Write::Put(self.put("z/put").await?)),
            ("a/new", Write::Put(v1::PutRequest { condition, ..self.put("a/new").await? })),
            ("a/renewed", Write::Put(renewal)),
            ("a/pipelined", Write::Pipelined(self.put("a/pipelined").await?)),
            ("a/deleted", Write::Delete(delete)),
            ("z/counter", Write::Increment(increment)),
        ];
        for (start, key, end) in [("c", "d", "e"), ("l", "m", "n")] {
            let (start, end, context) = (start.into(), end.into(), self.context().await?);
            writes.push((
                key,
                Write::DeleteRange(v1::DeleteRangeRequest {
                    start,
                    end,
                    context,
                    ..Default::default()
                }),
            ));
        }
        let add = || WriteOp::Increment(Increment { delta: 1, check: false });
        let reads =
            Some(v1::TransactionReads { keys: vec!["a/two-phase-read".into()], spans: Vec::new() });
        let two_phase =
            v1::CommitRequest { reads, ..self.commit(&["z/two-phase"], add(), 0).await? };
        writes.extend([
            ("a/one-phase", Write::Commit(self.commit(&["a/one-phase"], add(), 0).await?)),
            ("z/async", Write::Commit(self.commit(&["a/async", "z/async"], add(), 0).await?)),
            ("z/two-phase", Write::Commit(two_phase)),
        ]);
        Ok(writes)
    }

    async fn rest_writes(&self) -> Result<Vec<(&'static str, Write)>> {
        let keyed = |request: &str, body: &str| {
            let header = ("Idempotency-Key", rand::random::<u64>().to_string());
            Write::Rest { request: request.to_owned(), header, body: body.to_owned() }
        };
        self.client.put("y/renewed", "1").await?;
        let token = &http::send(&self.http, "POST /transactions", &[], b"").await?.json()?["token"];
        let writes = serde_json::json!([{"op": "increment", "key": "y/sum", "by": 1}]);
        let body = serde_json::json!({"token": token, "reads": [], "writes": writes, "first_attempt": true});
        let header = ("Content-Type", "application/json".to_owned());
        let request = "POST /transactions/commit".to_owned();
        Ok(vec![
            ("y/put", keyed("PUT /keys/y/put", "1")),
            ("y/renewed", keyed("PATCH /keys/y/renewed?ttl=1h", "")),
            ("y/deleted", keyed("DELETE /keys/y/deleted", "")),
            ("y/counter", keyed("POST /increment/y/counter", "")),
            ("x/1", keyed("DELETE /keys?prefix=x/", "")),
            ("y/sum", Write::Rest { request, header, body: body.to_string() }),
        ])
    }
}

/// Sends four copies at once, and returns their common answer.
async fn send_copies(gateways: &[Gateway], write: &Write) -> Result<String> {
    let copies = gateways.iter().chain(gateways).map(|gateway| gateway.send(write));
    let mut answers = try_join_all(copies).await.with_context(|| format!("{write:?}"))?;
    answers.dedup();
    ensure!(answers.len() == 1, "{write:?} got {answers:?}");
    Ok(answers.remove(0))
}

async fn merge_all(client: &Client) -> Result<()> {
    wait::until("one range is left", LIMIT, async || {
        let [first, _, ..] = &admin::ranges(client).await?[..] else { return Ok(()) };
        let request = v1::MergeRangeRequest { range_id: first.range_id, ..Default::default() };
        client.admin().merge_range(request).await?;
        bail!("a merge has begun")
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_of_every_write_get_its_result_across_elections_merges_and_splits() -> Result<()> {
    let (cluster, gateways) = start().await?;
    let (first, mut applied) = (&gateways[0], Vec::new());
    let client = &first.client.with_timeout(LIMIT);
    for (key, write) in [first.grpc_writes().await?, first.rest_writes().await?].concat() {
        let answer = send_copies(&gateways, &write).await?;
        let value = client.get(key).await?;
        ensure!(value.as_ref().is_none_or(|it| it.value == "1"), "{key}: {value:?}");
        applied.push((key, write, answer, client.put(key, "100").await?));
    }
    let repeat_all = async |after: &str| {
        try_join_all(SIDES.map(|key| client.put(key, after.to_owned()))).await?;
        for (key, write, answer, later) in &applied {
            let again = send_copies(&gateways, write).await.context(after.to_owned())?;
            ensure!(again == *answer, "after {after}, {write:?} got {again} and not {answer}");
            let version = client.get(*key).await?.map(|it| it.version);
            ensure!(version == Some(*later), "after {after}, {write:?} was applied again");
        }
        Ok(())
    };
    repeat_all("later writes").await?;
    admin::transfer_leader_of_first_range(client).await?;
    repeat_all("an election").await?;
    merge_all(client).await?;
    repeat_all("a merge").await?;
    admin::split_at(client, b"d").await?;
    repeat_all("a split").await?;
    cluster.finish(UNDER_FAULTS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_gets_its_result_where_a_new_write_is_refused() -> Result<()> {
    const TIMEOUT_MS: u64 = 4000;
    let (cluster, gateways) = start().await?;
    let (gateway, large) = (&gateways[0], bytes::Bytes::from(vec![b'1'; 200 << 10]));
    let put = async |key| {
        anyhow::Ok(Write::Put(v1::PutRequest { value: large.clone(), ..gateway.put(key).await? }))
    };
    let commit = async |key, timeout_ms| {
        gateway.commit(&[key], WriteOp::Put(large.clone()), timeout_ms).await.map(Write::Commit)
    };
    let writes = [
        put("full/put").await?,
        commit("full/commit", 600_000).await?,
        commit("brief", TIMEOUT_MS).await?,
    ];
    let answers = try_join_all(writes.iter().map(|write| gateway.send(write))).await?;
    let unused = commit("unused", TIMEOUT_MS).await?;
    let keyspace =
        Some(v1::Keyspace { prefix: "full/".into(), bytes_max: 1 << 20, ..Default::default() });
    gateway
        .client
        .admin()
        .set_keyspace(v1::SetKeyspaceRequest { keyspace, replace: false, remove_history: false })
        .await?;
    wait::let_run(Duration::from_millis(TIMEOUT_MS + 500)).await;
    wait::until("the key space is full", LIMIT, async || {
        let key = format!("full/{}", rand::random::<u64>());
        let refusal = gateway.client.put(key, large.clone()).await.err().context("it has room")?;
        ensure!(matches!(refusal, Error::KeyspaceFull { .. }), "{refusal}");
        Ok(())
    })
    .await?;
    let expired = gateway.send(&unused).await.err().context("the transaction has not expired")?;
    ensure!(expired.downcast::<tonic::Status>()?.code() == tonic::Code::Aborted);
    let mut again = Vec::new();
    for write in &writes {
        again.push(gateway.send(write).await.unwrap_or_else(|error| error.to_string()));
    }
    ensure!(again == answers, "{again:#?} and not {answers:?}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_commit_that_is_not_atomic_writes_nothing_and_is_unknown() -> Result<()> {
    let (cluster, gateways) = start().await?;
    let client = &gateways[0].client;
    let mut rpc = TransactionsClient::new(client.channel());
    let begin =
        v1::BeginRequest { isolation: v1::Isolation::Snapshot.into(), ..Default::default() };
    let token = rpc.begin(begin).await?.into_inner().token;
    let commit = v1::CommitRequest {
        token,
        ..gateways[0].commit(&SIDES, WriteOp::Put("1".into()), 0).await?
    };
    let [first, copy] = [commit.clone(), commit].map(|message| {
        let mut request = tonic::Request::new(stream::iter([message]));
        request.metadata_mut().insert("rangedb-non-atomic", "true".parse().unwrap());
        request
    });
    rpc.commit(first).await?;
    let later = client.put("z", "later").await?;
    let answer = rpc.commit(copy).await;
    ensure!(answer.as_ref().is_err_and(|it| it.code() == tonic::Code::Unknown), "{answer:?}");
    ensure!(client.get("z").await?.is_some_and(|it| it.version == later));
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_copy_of_a_commit_that_has_found_a_key_locked_is_refused() -> Result<()> {
    let (cluster, gateways) = start().await?;
    let client = &gateways[0].client;
    let holder = client.begin_pessimistic(TransactionOptions::default()).await?;
    holder.put("a", "held").await?;
    let impatient = client.with_timeout(Duration::from_secs(1));
    let txn = impatient.begin(TransactionOptions::default()).await?;
    txn.put("a", "late");
    let copy = client.resume(txn.save());
    let refused = txn.commit().await;
    ensure!(matches!(refused, Err(Error::Conflict { .. })), "{refused:?}");
    holder.rollback().await?;
    let late = copy.commit().await;
    ensure!(late.is_err() && client.get("a").await?.is_none(), "{late:?}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_deletion_beyond_the_kept_versions_is_unknown() -> Result<()> {
    let (cluster, gateways) = start().await?;
    let (gateway, client) = (&gateways[0], &gateways[0].client);
    try_join_all(["l", "m"].map(|key| client.put(key, "earlier"))).await?;
    let context = gateway.context().await?;
    let deletion = Write::DeleteRange(v1::DeleteRangeRequest {
        start: "l".into(),
        end: "n".into(),
        context,
        ..Default::default()
    });
    // The first copy is left out, because a reclaim would keep its tombstone.
    let later = try_join_all(["l", "m"].map(|key| client.put(key, "later"))).await?;
    for prefix in ["l", "m"] {
        client
            .admin()
            .reclaim(v1::ReclaimRequest { prefix: prefix.into(), all_keys: false })
            .await?;
    }
    let failure = gateway.send(&deletion).await.err().context("the copy has succeeded")?;
    let status = failure.downcast::<tonic::Status>()?;
    ensure!(status.code() == tonic::Code::Unknown, "{status}");
    for (key, version) in ["l", "m"].into_iter().zip(later) {
        ensure!(client.get(key).await?.is_some_and(|it| it.version == version));
    }
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_id_that_is_reused_for_another_key_stays_fenced_after_a_split() -> Result<()> {
    let (cluster, gateways) = start().await?;
    let (gateway, client) = (&gateways[0], &gateways[0].client);
    let version = client.put("p", "1").await?;
    let delete = |start: &'static str, context| {
        let (start, end) = (start.into(), "q".into());
        Write::DeleteRange(v1::DeleteRangeRequest { start, end, context, ..Default::default() })
    };
    let writes = |context: Option<v1::RequestContext>| {
        let put =
            v1::PutRequest { key: "p".into(), context: context.clone(), ..Default::default() };
        let add = v1::IncrementRequest {
            key: "p".into(),
            context: context.clone(),
            ..Default::default()
        };
        [Write::Put(put), Write::Increment(add), delete("p", context.clone()), delete("l", context)]
    };
    let check_fenced = async |write: &Write| {
        let answer = gateway.send(write).await;
        let is_fenced = answer.as_ref().is_err_and(|it| it.to_string().contains("was fenced"));
        ensure!(is_fenced, "{write:?} got {answer:?}");
        anyhow::Ok(())
    };
    let mut delayed = Vec::new();
    for number in 0..writes(None).len() {
        let first = gateway.context().await?.context("no context")?;
        let other_key = v1::CommitStatusRequest {
            key: "y".into(),
            request_id: first.request_id.clone(),
            seen_version: first.seen_version,
            transaction_id: 0,
        };
        ensure!(!client.key_value().commit_status(other_key).await?.get_ref().committed);
        let retry = v1::RequestContext { retry: true, ..first.clone() };
        check_fenced(&writes(Some(retry))[number]).await?;
        delayed.push(writes(Some(first))[number].clone());
    }
    admin::split_at(client, b"x").await?;
    for write in &delayed {
        check_fenced(write).await?;
    }
    ensure!(client.get("p").await?.is_some_and(|it| it.version == version));
    cluster.finish(&[]).await
}
