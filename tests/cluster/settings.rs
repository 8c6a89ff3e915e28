//! Runtime settings take effect without a restart.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::{GetConfigRequest, ListConfigRequest, SetConfigRequest};
use rangedb_tests::{InProcessCluster, admin};
use tonic::Code;

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_changes_at_runtime_and_nonsense_is_refused() -> Result<()> {
    let mut cluster = InProcessCluster::start(1, 1, 1).await?;
    let client = cluster.client().await?;
    let set = |name: &str, value: &str, expected_version| SetConfigRequest {
        name: name.to_owned(),
        value: value.to_owned(),
        expected_version,
    };
    let mut admin = client.admin();
    let changed = admin.set_config(set("replication_factor", "1", 0)).await?.into_inner();
    ensure!(changed.value == "1" && changed.version > 0, "{changed:?}");
    ensure!(!changed.warning.is_empty(), "a replication factor of 1 causes a warning");
    let get = GetConfigRequest { name: "replication_factor".to_owned() };
    ensure!(admin.get_config(get).await?.into_inner().value == "1");

    // With the old setting, two more nodes would lead to three replicas.
    cluster.add_node().await?;
    cluster.add_node().await?;
    let changed = admin
        .set_config(set("replication_factor", "3", changed.version))
        .await
        .context("the version is the current one")?
        .into_inner();
    admin::wait_until_replicated(&client, 3).await?;

    let stale = admin.set_config(set("replication_factor", "5", changed.version - 1)).await;
    ensure!(
        stale.as_ref().is_err_and(|error| error.code() == Code::FailedPrecondition),
        "{stale:?}"
    );
    for value in ["0", "many", ""] {
        let bad = admin.set_config(set("replication_factor", value, 0)).await;
        ensure!(bad.as_ref().is_err_and(|error| error.code() == Code::InvalidArgument), "{bad:?}");
    }
    // Sizes and durations are written as in settings files.
    for (name, value, stored) in [
        ("range_merge_size", "10MB", "10000000B"),
        ("range_merge_size", " 2 mib ", "2MiB"),
        ("range_merge_size", "0", "0B"),
        ("gc_retention", "1h 30min", "90m"),
        ("gc_retention", "120s", "120s"),
    ] {
        let changed = admin.set_config(set(name, value, 0)).await.context(value)?.into_inner();
        ensure!(changed.value == stored, "{changed:?}");
    }
    let unknown = admin.set_config(set("no_such_setting", "1", 0)).await;
    ensure!(unknown.as_ref().is_err_and(|error| error.code() == Code::NotFound), "{unknown:?}");
    let all = admin.list_config(ListConfigRequest {}).await?.into_inner().settings;
    ensure!(all.len() >= 4 && all.iter().all(|setting| !setting.description.is_empty()));
    cluster.finish(&[]).await
}
