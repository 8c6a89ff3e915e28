//! What refusals tell their callers, and under which names they and changes are audited.

use super::{ATTACKED, Report, SMALL};
use anyhow::{Context as _, Result, ensure};
use prost::Message;
use rangedb_proto::v1::replication_source_client::ReplicationSourceClient;
use rangedb_proto::v1::{
    AllowReplicationRequest, BeginRequest, DeleteApiKeyRequest, DescribeExportRequest,
    ExportReader, GetRequest, HoldExportRequest, RangeRequest, RenewRequest, WatchRequest,
};
use rangedb_tests::secured::Caller;
use rangedb_tests::{ProcessCluster, queries, wait};
use rangedb_types::ClusterId;
use serde_json::Value;
use std::time::Duration;
use tonic::{Code, Status};

const LIMIT: Duration = Duration::from_secs(30);

struct Bed<'a> {
    cluster: &'a ProcessCluster,
    admin: Caller,
    /// May read `own/`.
    tenant: Caller,
}

async fn call(caller: &Caller, method: &str, message: &impl Message) -> Result<(), Status> {
    caller
        .attempt_within(&format!("rangedb.v1.{method}"), message.encode_to_vec().into(), LIMIT)
        .await
}

async fn refusal(caller: &Caller, method: &str, message: &impl Message) -> Result<Status> {
    call(caller, method, message).await.err().with_context(|| format!("{method} was served"))
}

fn reader(cluster: u128) -> ExportReader {
    let (name, target_cluster_id) = ("link".to_owned(), ClusterId(cluster).to_string());
    ExportReader { name, protocol: 1, target_cluster_id, ..ExportReader::default() }
}

impl Bed<'_> {
    /// The details of the lines of a call.
    fn details(&self, file: &str, call: &str) -> Result<Vec<String>> {
        let text = std::fs::read_to_string(self.cluster.folder().join(file))?;
        let lines: Vec<Value> = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        Ok(lines
            .iter()
            .filter(|it| it["call"] == call)
            .map(|it| it["detail"].to_string())
            .collect())
    }

    async fn expect_refusal(&self, call: &str, detail: &str) -> Result<()> {
        wait::until("the refusal is audited", LIMIT, async || {
            let details = self.details("audit.refused", call)?;
            ensure!(details.iter().any(|it| it.contains(detail)), "{call}: {details:?}");
            Ok(())
        })
        .await
    }

    async fn forbidden_export(&self) -> Result<()> {
        // All these requests begin with the reader.
        let message = DescribeExportRequest { reader: Some(reader(1)), ..Default::default() };
        for name in [
            "DescribeExport",
            "HoldExport",
            "ReadExportPages",
            "ReadExportChanges",
            "ChecksumExport",
        ] {
            let status =
                refusal(&self.tenant, &format!("ReplicationSource/{name}"), &message).await?;
            let told = format!("{} {}", status.message(), status.details().escape_ascii());
            ensure!(
                status.code() == Code::PermissionDenied && !told.contains("payroll"),
                "{name}: {told}"
            );
            self.expect_refusal(name, "payroll/").await?;
        }
        Ok(())
    }

    async fn holds(&self) -> Result<()> {
        let mut rpc = ReplicationSourceClient::new(self.admin.channel.clone());
        let hold = |cluster, version| {
            self.admin.request(HoldExportRequest { reader: Some(reader(cluster)), version })
        };
        let held = rpc.hold_export(hold(1, 0)).await?.into_inner().version;
        rpc.hold_export(hold(1, held)).await?;
        let taken = self.details("audit", "HoldExport")?;
        ensure!(taken.len() == 1 && taken[0].contains(&reader(1).target_cluster_id), "{taken:?}");
        rpc.hold_export(hold(1, held - 1)).await?;
        ensure!(self.details("audit", "HoldExport")?.len() == 2, "a hold was moved back");
        ensure!(rpc.hold_export(hold(2, 0)).await.is_err());
        self.expect_refusal("HoldExport", "uses the export").await
    }

    async fn blamed_keys(&self) -> Result<()> {
        for (condition, key) in [
            ("_key IN ('own/1', 'payroll/1')", "`payroll/1`"),
            ("_key = 'own/1' OR _key = 'a'", "`a`"),
            ("_key LIKE 'own/%' OR _key LIKE 'z/%'", "`z/`"),
            ("_key >= 'own/1'", "`own0`"),
        ] {
            let query = queries::request(&format!("SELECT * FROM '' WHERE {condition}"));
            let status = refusal(&self.tenant, "Queries/Query", &query).await?;
            ensure!(status.message().contains(key), "{condition}: {}", status.message());
        }
        let range = RangeRequest { start: "own/1".into(), ..RangeRequest::default() };
        let status = refusal(&self.tenant, "KeyValue/Range", &range).await?;
        ensure!(status.message().contains("`own0`"), "{}", status.message());
        Ok(())
    }

    async fn foreign_transaction(&self) -> Result<()> {
        let begin = self.admin.request(BeginRequest::default());
        let token = self.admin.transactions().begin(begin).await?.into_inner().token;
        refusal(&self.tenant, "Transactions/Renew", &RenewRequest { token }).await?;
        self.expect_refusal("Renew", "another caller").await
    }

    async fn reserved_keys(&self) -> Result<()> {
        let get = GetRequest { key: "_/auth".into(), context: None };
        refusal(&self.admin, "KeyValue/Get", &get).await?;
        self.expect_refusal("Get", "_/").await?;
        let (https, address) = (self.cluster.secured()?.https()?, &self.cluster.gateways[0].http);
        ensure!(self.admin.http(&https, address, "PUT /keys/_/auth", "1").await?.status == 403);
        self.expect_refusal("Put", "_/").await
    }

    async fn revoked_stream(&self) -> Result<()> {
        let (id, key) = self.admin.create_api_key(&["reader"]).await?;
        let caller = self.admin.with(&key);
        let _open = caller.key_value().watch(caller.request(WatchRequest::default())).await?;
        self.admin.auth().delete_api_key(self.admin.request(DeleteApiKeyRequest { id })).await?;
        self.expect_refusal("Watch", "").await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_name_the_right_key_and_are_audited_under_their_calls() -> Result<()> {
    let mut cluster = ProcessCluster::prepare(&SMALL)?;
    let path = cluster.folder().join("audit").display().to_string();
    cluster.gateways[0].arguments.extend(["--audit-log".to_owned(), path]);
    let cluster = cluster.start_all().await?;
    let admin = cluster.caller(0).await?;
    admin.create_role("own", &[("read", b"own/")]).await?;
    let allow = AllowReplicationRequest {
        name: "link".to_owned(),
        prefix: "payroll/".into(),
        ..Default::default()
    };
    wait::until("the export exists", LIMIT, async || {
        Ok(call(&admin, "Replication/AllowReplication", &allow).await?)
    })
    .await?;
    let tenant = admin.with(&admin.create_api_key(&["own"]).await?.1);
    let (bed, mut report) = (Bed { cluster: &cluster, admin, tenant }, Report::default());
    report.add("an export without the permission", bed.forbidden_export().await);
    report.add("holds of an export", bed.holds().await);
    report.add("the keys that refusals name", bed.blamed_keys().await);
    report.add("a transaction of another caller", bed.foreign_transaction().await);
    report.add("reserved keys", bed.reserved_keys().await);
    report.add("a stream of a revoked key", bed.revoked_stream().await);
    report.finish()?;
    drop(bed);
    cluster.finish(ATTACKED).await
}
