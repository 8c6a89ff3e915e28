//! Certificates and keys as Windows saves them, and as openssl makes them.

use super::SMALL;
use anyhow::{Context as _, Result, ensure};
use rangedb_tests::certificates::Certificates;
use rangedb_tests::child::{self, Child};
use rangedb_tests::{ProcessCluster, skip};
use std::fs;
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// UTF-16 with CRLF and lines of spaces.
fn as_from_windows(text: &str) -> Vec<u8> {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n  \r\n"));
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn save_again(folder: &Path) -> Result<()> {
    for entry in fs::read_dir(folder)?.collect::<Result<Vec<_>, _>>()? {
        let path = entry.path();
        fs::write(&path, as_from_windows(&fs::read_to_string(&path)?))?;
        fs::rename(&path, folder.join(entry.file_name().to_ascii_uppercase()))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_and_api_keys_are_read_as_windows_saves_them() -> Result<()> {
    let cluster = ProcessCluster::prepare(&SMALL)?;
    for kind in Certificates::KINDS {
        save_again(&cluster.secured()?.certificates.folder_of(kind))?;
    }
    let cluster = cluster.start_all().await?;
    let secured = cluster.secured()?;
    let (key, log) = (cluster.folder().join("key.txt"), cluster.folder().join("cli.log"));
    fs::write(&key, as_from_windows(&format!("{}\n", secured.admin_key())))?;
    save_again(&secured.client_folder)?;
    let environment =
        [("RANGEDB_API_KEY_FILE", &key), ("RANGEDB_CERTS_DIR", &secured.client_folder)]
            .map(|(name, path)| (name.to_owned(), path.display().to_string()));
    let put = ["--endpoints", &cluster.gateways[0].grpc, "--timeout", "1m", "put", "k", "v"];
    let mut cli =
        Child::spawn_in("rangedb-cli", &put.map(str::to_owned), &environment, None, &log)?;
    ensure!(cli.wait_for_exit(LIMIT).await?.success(), "{}", fs::read_to_string(&log)?);
    cluster.finish(rangedb_tests::logs::PEER_LOST).await
}

#[tokio::test]
async fn a_valid_key_that_cannot_be_used_is_refused_with_the_cause() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let certificates = Certificates::create(folder.path().join("certificates"), "cluster")?;
    let certs_dir = certificates.folder_of("gateway");
    let key = certs_dir.join("node.key").display().to_string();
    let arguments =
        ["--listen=127.0.0.1:0", "--http-listen=127.0.0.1:0", "--placement=127.0.0.1:9"];
    let mut arguments = arguments.map(str::to_owned).to_vec();
    arguments.push(format!("--certs-dir={}", certs_dir.display()));
    for (options, cause) in [
        ("-algorithm EC -pkeyopt ec_paramgen_curve:P-521", "not supported: ECDSA P-521"),
        ("-algorithm ed448", "not supported: Ed448"),
        ("-algorithm ed25519 -aes256 -pass pass:secret", "encrypted"),
        ("-algorithm ed25519 -outform DER", "binary"),
    ] {
        let options: Vec<_> =
            ["genpkey", "-out", &key].into_iter().chain(options.split(' ')).collect();
        let Some(made) = child::run_installed("openssl", &options, LIMIT).await? else {
            return skip("openssl is not installed");
        };
        made.code.filter(|code| *code == 0).with_context(|| made.stderr.clone())?;
        let line = child::expect_refusal("rangedb-gateway", &arguments).await?;
        ensure!(line.contains("node.key") && line.contains(cause), "{line}");
    }
    Ok(())
}
