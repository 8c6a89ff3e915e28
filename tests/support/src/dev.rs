//! A process of `rangedb-cli dev`.

use crate::child::Child;
use crate::processes::READY_LIMIT;
use crate::{ports, wait};
use anyhow::{Result, ensure};
use std::path::Path;

/// A setting with which the state of the disk does not depend on how full the machine's disk is.
pub const OWN_DISK: (&str, &str) = ("RANGEDB_STORAGE_NODE__DISK_CAPACITY", "16GiB");

/// Starts `dev` on free ports, with its log in `<data>.log`. Returns it with its gRPC address once it is ready.
pub async fn start(
    program: &str,
    data: &Path,
    flags: &[&str],
    environment: &[(&str, &str)],
) -> Result<(Child, String)> {
    let (grpc, http) = (ports::free_address()?, ports::free_address()?);
    let (folder, log) = (data.display().to_string(), data.with_extension("log"));
    let own = ["dev", "--data-dir", &folder, "--listen", &grpc, "--http-listen", &http];
    let arguments: Vec<_> = own.iter().chain(flags).map(|word| (*word).to_owned()).collect();
    let environment: Vec<_> = environment.iter().map(|it| (it.0.into(), it.1.into())).collect();
    let mut child = Child::spawn_in(program, &arguments, &environment, None, &log)?;
    wait::until("dev is ready", READY_LIMIT, async || {
        let printed = std::fs::read_to_string(&log)?;
        ensure!(printed.contains(&format!("ready grpc={grpc}")), "{printed}");
        child.is_running()
    })
    .await?;
    Ok((child, grpc))
}
