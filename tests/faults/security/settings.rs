//! Servers that would be open to everybody, or that have unusable certificates, refuse to start with one clear line.

use anyhow::{Result, ensure};
use rangedb_tests::certificates::{Certificates, Issued, write_pair};
use rangedb_tests::child::expect_refusal;
use rangedb_tests::processes::ServerProcess;
use rangedb_tests::{ProcessCluster, Topology};
use std::fs;

/// An error that fits on a few lines of a terminal.
const LINE_BYTES_MAX: usize = 600;

async fn ensure_refusal(server: &ServerProcess, words: &[&str]) -> Result<()> {
    let line = expect_refusal(server.kind.program(), &server.arguments).await?;
    eprintln!("{line}");
    ensure!(line.len() < LINE_BYTES_MAX, "too long for a line: {line}");
    let missing = words.iter().find(|word| !line.contains(*word));
    ensure!(missing.is_none(), "{missing:?} is not in: {line}");
    Ok(())
}

fn set(server: &mut ServerProcess, flag: &str, value: &str) {
    let at = server.arguments.iter().position(|argument| argument == flag);
    if let Some(argument) = at.and_then(|at| server.arguments.get_mut(at + 1)) {
        value.clone_into(argument);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_everybody_could_reach_needs_certificates() -> Result<()> {
    let mut cluster = ProcessCluster::prepare(&Topology { secure: false, ..super::SMALL })?;
    for server in cluster.servers() {
        for flag in ["--listen", "--http-listen"] {
            let before = server.arguments.clone();
            let port = if flag == "--listen" { &server.grpc } else { &server.http };
            let open = port.replace("127.0.0.1", "0.0.0.0");
            set(server, flag, &open);
            ensure_refusal(server, &["--certs-dir", "--insecure"]).await?;
            server.arguments = before;
        }
    }
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_certificates_are_named() -> Result<()> {
    let mut cluster = ProcessCluster::prepare(&super::SMALL)?;
    let certificates = Certificates::create(cluster.folder().join("others"), "others")?;
    for server in cluster.servers() {
        let kind = server.kind.certified_name();
        let (folder, uri) = (certificates.folder_of(kind), certificates.process_uri(kind));
        set(server, "--certs-dir", &folder.display().to_string());
        let good = certificates.processes.issue(&[&uri])?;
        let other = certificates.processes.issue(&[&uri])?;
        let expired = certificates.processes.issue_expired(&[&uri])?;
        let other_kind = if kind == "gateway" { "placement" } else { "gateway" };
        let foreign = certificates.processes.issue(&[&certificates.process_uri(other_kind)])?;
        let mixed = Issued { certificate: good.certificate.clone(), key: other.key };
        let broken = Issued { certificate: "no certificate".to_owned(), key: good.key.clone() };
        for (issued, words) in [
            (mixed, &["node.key", "node.crt"][..]),
            (expired, &["node.crt", "expired"]),
            (broken, &["node.crt"]),
            (foreign, &["not for a", kind]),
        ] {
            write_pair(&folder, "node", &issued)?;
            ensure_refusal(server, words).await?;
        }
        write_pair(&folder, "node", &good)?;
        fs::remove_file(folder.join("ca.crt"))?;
        ensure_refusal(server, &["ca.crt"]).await?;
        set(server, "--certs-dir", "nowhere");
        ensure_refusal(server, &["nowhere"]).await?;
    }
    cluster.finish(&[]).await
}
