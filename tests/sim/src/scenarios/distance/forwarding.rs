//! The calls of a far client, which its gateway forwards: they are applied once if their answers are lost, keep the
//! permissions of their caller, and outlast a receiver that stops or is paused.

use super::etcd::{self, put};
use super::table::move_leaders;
use crate::cluster::Cluster;
use crate::distances::Distances;
use crate::leaders::{self, Group};
use crate::scenarios::setup::{self, until};
use crate::{counters, triggers};
use anyhow::{Context as _, Result, ensure};
use futures::FutureExt as _;
use futures::future::{join, join_all};
use rangedb_client::proto::conditional_operation::Operation;
use rangedb_client::proto::key_condition::{Absent, Predicate};
use rangedb_client::proto::transaction_write::{Increment, WriteOp};
use rangedb_client::proto::{
    ConditionalOperation, ConditionalRequest, KeyCondition, TransactionWrite,
};
use rangedb_client::{Client, TransactionOptions, Version};
use rangedb_etcd::wire::{
    self, auth_client::AuthClient, kv_client::KvClient, lease_client::LeaseClient,
};
use rangedb_sim_world::{Machine, network};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Request};

const ROUND_TRIP_MS: u64 = 40;
/// By then the receiver has a call, and its answer has not arrived.
const MIDDLE_OF_CALL: Duration = Duration::from_millis(ROUND_TRIP_MS * 3 / 4);
/// In this time a gateway finds the receiver again.
const RECONNECTING_TIME: Duration = Duration::from_secs(5);

struct FarClient {
    native: Client,
    etcd: Channel,
    gateway: Machine,
    receiver: Machine,
}

pub async fn run() -> Result<()> {
    let plan = super::plan(Distances { rtt_ms: vec![ROUND_TRIP_MS], mbit: None });
    let cluster = setup::start(&plan).await?;
    etcd::prepare(&cluster).await?;
    setup::split(&cluster.client(), "y/2").await?;
    let (far, _) = FarClient::new(&cluster).await?;
    far.lose_answers().await?;
    far.read_large_answer().await?;
    far.pause_receiver().await?;

    let (far, home) = FarClient::new(&cluster).await?;
    let (receiver, lost) = (&cluster.servers()[home], forwarded("lost"));
    let writes = (0..40).map(async |number| {
        sleep(number * MIDDLE_OF_CALL / 2).await;
        far.conditional(&format!("a/stop/{number}")).await
    });
    let stop = sleep(MIDDLE_OF_CALL).then(|()| receiver.stop());
    let codes = join(join_all(writes), stop).await.0;
    ensure!(codes.iter().all(|it| *it == Code::Ok), "while the receiver stops: {codes:?}");
    ensure!(forwarded("lost") == lost, "a receiver that stops has lost an answer");
    receiver.start();
    until("the server is back", async || cluster.check_ready()).await?;

    FarClient::new(&cluster).await?.0.check_permissions().await
}

fn forwarded(result: &str) -> u64 {
    counters::metric(&format!("rangedb_gateway_forwarded_calls_total {result}"))
}

/// Fails unless exactly one call of `work` is forwarded with this result.
async fn expect<T>(result: &str, work: impl Future<Output = T>) -> Result<T> {
    let (before, output) = (forwarded(result), work.await);
    let count = forwarded(result) - before;
    ensure!(count == 1, "{count} forwarded calls were {result}");
    Ok(output)
}

impl FarClient {
    /// Moves all leaders to the server of placement's leader, and also returns its index.
    async fn new(cluster: &Cluster) -> Result<(Self, usize)> {
        let (servers, receiver) = (cluster.servers(), leaders::latest(Group::Placement));
        let home =
            servers.iter().position(|it| Some(it.machine) == receiver).context("no leader")?;
        let far = (home + 1) % 3;
        move_leaders(cluster, far).await?;
        move_leaders(cluster, home).await?;
        let etcd = rangedb_grpc::endpoint(&cluster.etcd_endpoints()[far])?.connect_lazy();
        let (gateway, receiver) = (servers[far].machine, servers[home].machine);
        let client = Self { native: cluster.client_of(far), etcd, gateway, receiver };
        client.warm().await?;
        Ok((client, home))
    }

    /// Lets the gateway find all leaders.
    async fn warm(&self) -> Result<()> {
        sleep(RECONNECTING_TIME).await;
        self.native.batch_get(["a/", "etcd/k", "y/", "z/"]).await?;
        Ok(())
    }

    /// Increments a key by the gateway's own call, which has no id.
    async fn conditional(&self, key: &str) -> Code {
        let write_op = Some(WriteOp::Increment(Increment { delta: 1, check: false }));
        let write = TransactionWrite { key: key.to_owned().into(), write_op, ttl_ms: 0 };
        let predicate = Some(Predicate::Absent(Absent {}));
        let request = ConditionalRequest {
            conditions: vec![KeyCondition { key: format!("{key}/absent").into(), predicate }],
            then: vec![ConditionalOperation { operation: Some(Operation::Write(write)) }],
            otherwise: Vec::new(),
        };
        self.native.key_value().conditional(request).await.map_or_else(|it| it.code(), |_| Code::Ok)
    }

    async fn ensure_incremented_once(&self, key: &str) -> Result<()> {
        let sum = self.native.increment(key.to_owned(), 0).await?;
        ensure!(sum == 1, "{key} was incremented {sum} times");
        Ok(())
    }

    /// Causes a fault in the middle of a call, whose answer must get lost.
    async fn interrupt<T>(&self, call: impl Future<Output = T>, fault: impl FnOnce()) -> Result<T> {
        expect("lost", join(call, sleep(MIDDLE_OF_CALL).map(|()| fault()))).await.map(|it| it.0)
    }

    /// Interrupts a Commit in two phases, which must succeed.
    async fn interrupt_commit(&self, key: &'static str, fault: impl FnOnce()) -> Result<()> {
        let transaction = self.native.begin(TransactionOptions::default()).await?;
        transaction.get("z/read").await?;
        transaction.increment(key, 1)?;
        self.interrupt(transaction.commit(), fault).await.context(key)??;
        self.ensure_incremented_once(key).await
    }

    /// Interrupts a DeleteRange over several ranges. Its answer must name the version at which the keys have vanished.
    async fn interrupt_deletion(&self, fault: impl FnOnce()) -> Result<()> {
        let keys = ["y/1", "y/3"];
        for key in keys {
            self.native.put(key, "v").await?;
        }
        let deletion = self.native.delete_range("y/", "y0");
        let version = self.interrupt(deletion, fault).await.context("a deletion")??;
        self.warm().await?;
        for key in keys {
            let before = self.native.get_at(key, Version(version.0 - 1)).await?;
            ensure!(before.is_some(), "{key} was deleted twice");
            ensure!(self.native.get_at(key, version).await?.is_none(), "{key} was not deleted");
        }
        Ok(())
    }

    async fn lose_answers(&self) -> Result<()> {
        let reset = || network::reset_connections(self.gateway, self.receiver);
        let code = self.interrupt(self.conditional("a/conditional"), reset).await;
        self.warm().await?;
        self.ensure_incremented_once("a/conditional").await?;
        ensure!(matches!(code, Ok(Code::Unknown)), "a Conditional ends with {code:?}");

        let mut keys = KvClient::new(self.etcd.clone());
        let error = self.interrupt(keys.put(put("lost".into())), reset).await?.err();
        ensure!(
            error.is_some_and(|it| it.message().ends_with("timed out")),
            "a put has an outcome"
        );
        self.warm().await?;
        let read = wire::RangeRequest { key: "lost".into(), ..Default::default() };
        let found = self.interrupt(keys.range(read), reset).await??.into_inner().kvs;
        ensure!(found.iter().all(|it| it.version == 1), "a put was repeated: {found:?}");
        self.warm().await?;
        self.interrupt_commit("a/commit", reset).await?;
        self.warm().await?;
        self.interrupt_deletion(reset).await
    }

    async fn read_large_answer(&self) -> Result<()> {
        let mut keys = KvClient::new(self.etcd.clone());
        let value: bytes::Bytes = (0..100_000_u32).flat_map(u32::to_be_bytes).collect();
        let written = wire::PutRequest { value: value.clone(), ..put("large".into()) };
        let own = keys.put(written).await?.into_inner().header.context("no header")?;
        let read = wire::RangeRequest { key: "large".into(), ..Default::default() };
        let found = expect("answered", keys.range(read)).await??.into_inner();
        ensure!(found.kvs.first().is_some_and(|it| it.value == value), "the value has changed");
        ensure!(
            found.header.is_some_and(|it| it.member_id == own.member_id),
            "another member answers"
        );
        Ok(())
    }

    async fn pause_receiver(&self) -> Result<()> {
        self.interrupt_commit("a/paused", || self.receiver.pause()).await?;
        self.receiver.resume();
        self.warm().await?;
        self.ensure_incremented_once("a/paused").await
    }

    /// The refusal of the revocation depends on what the receiver reads.
    async fn check_permissions(&self) -> Result<()> {
        let (mut keys, mut leases) =
            (KvClient::new(self.etcd.clone()), LeaseClient::new(self.etcd.clone()));
        let id =
            leases.lease_grant(wire::LeaseGrantRequest { ttl: 600, id: 0 }).await?.into_inner().id;
        keys.put(wire::PutRequest { lease: id, ..put("foreign".into()) }).await?;
        let token = self.log_in_with_one_key("own").await?;
        expect("answered", keys.put(with_token(put("own".into()), &token))).await??;
        self.expect_refusal(keys.put(with_token(put("foreign".into()), &token))).await?;
        let revocation = with_token(wire::LeaseRevokeRequest { id }, &token);
        self.expect_refusal(leases.lease_revoke(revocation)).await
    }

    async fn expect_refusal<T>(&self, call: impl Future<Output = tonic::Result<T>>) -> Result<()> {
        let audit = timeout(RECONNECTING_TIME, triggers::next_line("audit"));
        let (auditor, answer) = join(audit, expect("declined", call)).await;
        let code = answer.context("a call without the permission")?.err().map(|it| it.code());
        ensure!(
            code == Some(Code::PermissionDenied),
            "a call without the permission gets {code:?}"
        );
        ensure!(
            auditor == Ok(Some(self.gateway)),
            "the caller's gateway is not the first to audit it"
        );
        Ok(())
    }

    /// Enables logins, and returns the token of a user that may use only this key.
    async fn log_in_with_one_key(&self, key: &'static str) -> Result<String> {
        let (mut auth, password) =
            (AuthClient::new(self.etcd.clone()), "a long password".to_owned());
        for name in ["root", key].map(str::to_owned) {
            let user = wire::AuthUserAddRequest {
                name: name.clone(),
                password: password.clone(),
                ..Default::default()
            };
            auth.user_add(user).await?;
            auth.role_add(wire::AuthNameRequest { name: name.clone() }).await?;
            auth.user_grant_role(wire::AuthUserGrantRoleRequest { user: name.clone(), role: name })
                .await?;
        }
        let perm_type = wire::permission::Type::Readwrite.into();
        let perm = Some(wire::Permission { perm_type, key: key.into(), ..Default::default() });
        auth.role_grant_permission(wire::AuthRoleGrantPermissionRequest { name: key.into(), perm })
            .await?;
        auth.auth_enable(wire::AuthEmptyRequest {}).await?;
        let login = wire::AuthenticateRequest { name: key.into(), password };
        Ok(auth.authenticate(login).await?.into_inner().token)
    }
}

fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().expect("a token is ASCII"));
    request
}
