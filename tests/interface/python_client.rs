//! The public items of the Python client, as `python_client.py` lists them.

use crate::record::{self, in_repository};
use anyhow::{Context as _, Result, ensure};
use std::process::Command;

#[test]
fn no_item_of_the_python_client_disappears() -> Result<()> {
    let mut python = Command::new("python3");
    python
        .args(["tests/interface/python_client.py", "client/python/src/rangedb"].map(in_repository));
    let listed = python.output().context("this test needs python3")?;
    ensure!(listed.status.success(), "{}", String::from_utf8_lossy(&listed.stderr));
    let items = String::from_utf8(listed.stdout)?.lines().map(str::to_owned).collect();
    record::check("python-client", &items)
}
