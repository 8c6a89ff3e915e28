//! A server under the memory limits of a control group. It reads them from files in a mount namespace of its own, so the
//! machine's control groups may be of either version.

use anyhow::{Result, ensure};
use rangedb_tests::processes::READY_LIMIT;
use rangedb_tests::server::Server;
use rangedb_tests::{child, http, skip, wait};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

const MIB: u64 = 1 << 20;
const UNSHARE: &str = "unshare --map-root-user --mount";
const MOUNT: &str = "mount -t tmpfs none /sys/fs/cgroup";
/// The gateway reports its share of the server's limit.
const GATEWAY_LIMIT: &str = r#"rangedb_process_memory_limit_bytes{server="gateway"}"#;
const GATEWAY_PERCENT: u64 = 25;

/// Starts a server whose topmost control group has `bytes` in `file`, with or without a `memory_limit` of 2 GiB. It must
/// plan with `planned_bytes`, and log the message.
async fn expect_plan(
    (file, bytes): (&str, u64),
    has_setting: bool,
    planned_bytes: u64,
    message: &str,
) -> Result<()> {
    if !Command::new("sh").args(["-c", &format!("{UNSHARE} {MOUNT}")]).status()?.success() {
        return skip("this user cannot mount a file system in a namespace");
    }
    let folder = tempfile::tempdir()?;
    let (program, wrapper) = (child::program("rangedb-cli")?, folder.path().join("rangedb-cli"));
    let setting =
        if has_setting { "export RANGEDB_MEMORY_LIMIT=2GiB" } else { "unset RANGEDB_MEMORY_LIMIT" };
    let inside = format!(r#"{MOUNT} && echo {bytes} > /sys/fs/cgroup/{file} && exec "$0" "$@""#);
    let line = format!(r#"exec {UNSHARE} sh -c '{inside}' '{}' "$@""#, program.display());
    fs::write(&wrapper, format!("#!/bin/sh\n{setting}\n{line}\n"))?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;

    let mut server = Server::new(folder.path(), "--cluster-init")?;
    server.program_dir = Some(folder.path().to_owned());
    server.start()?;
    let address = server.wait_until_ready().await?;
    let report = async || http::metric(&address, GATEWAY_LIMIT).await;
    let reported = wait::until("the limit is reported", READY_LIMIT, report).await? as u64;
    ensure!(reported == planned_bytes / 100 * GATEWAY_PERCENT, "the gateway has {reported} bytes");
    let log = server.log()?;
    let said: Vec<_> = log.lines().filter(|line| line.contains(message)).collect();
    ensure!(matches!(said[..], [line] if line.contains(file)), "{log}");
    server.stop().await
}

/// Regression: it planned with half of the machine's memory.
#[tokio::test(flavor = "multi_thread")]
async fn the_default_limit_is_a_share_of_memory_high() -> Result<()> {
    expect_plan(("memory.high", 1536 * MIB), false, 768 * MIB, "the default of memory_limit").await
}

/// Regression: it planned with the setting, and the kernel ended it.
#[tokio::test(flavor = "multi_thread")]
async fn a_memory_limit_above_that_of_the_container_is_lowered() -> Result<()> {
    expect_plan(("memory.max", 768 * MIB), true, 768 * MIB, "planning with the lower limit").await
}
