//! `rangedb-operator`: scales, upgrades and repairs one cluster on Kubernetes (docs/operate/kubernetes.md).
//!
//! The `reconciler` has the `driver` read a `state`, computes a `plan` and a `status` from it, and has the driver carry
//! out one `action`.

mod action;
mod database;
mod driver;
mod kubernetes;
mod objects;
mod plan;
mod reconciler;
mod resource;
mod state;
mod status;

use anyhow::Context as _;
use clap::Parser;
use std::path::PathBuf;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

/// Scales, upgrades and repairs the cluster of one RangeDBCluster resource. The Helm chart starts it
#[derive(Parser)]
#[command(name = "rangedb-operator", version)]
struct Args {
    /// Name of the resource, in the namespace of this pod
    #[arg(long, value_name = "NAME")]
    cluster: String,

    /// The Service of the gateways
    #[arg(long, value_name = "HOST:PORT")]
    gateway: String,

    /// The ConfigMap from which the members of placement read their ids
    #[arg(long, value_name = "NAME")]
    members: String,

    /// The address of a member, after the name of its pod and a dot
    #[arg(long, value_name = "DOMAIN:PORT")]
    member_domain: String,

    /// Folder with ca.crt, and client.crt and client.key of an administrator; without it, no TLS
    #[arg(long, value_name = "DIR", env = "RANGEDB_CERTS_DIR")]
    certs_dir: Option<PathBuf>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let args = Args::parse();
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_target(false).init();
    let Err(error) = run(args).await else { return ExitCode::SUCCESS };
    eprintln!("rangedb-operator: {error:#}");
    ExitCode::FAILURE
}

async fn run(args: Args) -> anyhow::Result<()> {
    let Args { cluster, gateway, members, member_domain, certs_dir } = args;
    let mut terminated = signal(SignalKind::terminate())?;
    let endpoint = rangedb_grpc::endpoint(&gateway).context("--gateway")?;
    let client = kube::Client::try_default().await;
    let client =
        client.context("Kubernetes was not found; run the operator in a pod, or set KUBECONFIG")?;
    let driver = driver::Driver {
        kubernetes: kubernetes::Kubernetes(client),
        database: database::Database { address: gateway, endpoint, certs_dir },
        members,
        member_domain,
    };
    tracing::info!(cluster, namespace = driver.kubernetes.namespace(), "started");
    tokio::select! {
        () = reconciler::Reconciler::new(driver, cluster).run() => {}
        _ = terminated.recv() => {}
    }
    Ok(())
}
