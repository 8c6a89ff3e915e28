//! One flipped bit in the Raft log of a single server that has crashed (`docs/internals/damage.md`).

use crate::damage_cluster::files;
use anyhow::{Context as _, Result, ensure};
use rangedb_client::{Client, RangeQuery};
use rangedb_tests::server::Server;
use std::fs;
use std::path::{Path, PathBuf};

const KEYS: u64 = 20;

/// The newest file with this extension, and its content.
fn newest(folder: &Path, extension: &str) -> Result<(PathBuf, Vec<u8>)> {
    let mut logs = files(folder)?.into_iter();
    let path =
        logs.rfind(|it| it.extension().is_some_and(|it| it == extension)).context("a log")?;
    fs::read(&path).map(|content| (path, content)).map_err(Into::into)
}

fn position(file: &[u8], text: &[u8]) -> Result<usize> {
    file.windows(text.len()).position(|it| it == text).context("it is not stored")
}

/// The offset of a byte in the length of the batch of a Raft log that holds a text.
fn length_of_batch(log: &[u8], text: &[u8]) -> Result<usize> {
    let found = position(log, text)?;
    // Behind the header of the file, each batch begins with seven bytes of length.
    let mut start = 69;
    loop {
        let header = log[start..].first_chunk().context("the log has ended")?;
        let length = usize::try_from(u64::from_be_bytes(*header) >> 8)?;
        ensure!(length > 0, "the log has ended");
        if start + length > found {
            return Ok(start + 4);
        }
        start += length;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_does_not_start_without_writes_that_it_has_synced() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut server = Server::new(folder.path(), "--cluster-init")?;
    server.start()?;
    server.wait_until_ready().await?;
    let client = Client::connect([server.client.clone()]).await?;
    for number in 0..KEYS {
        client.put(format!("key/{number}"), format!("the value of key {number}")).await?;
    }
    server.child()?.kill()?;

    // As after a power cut before the engine's next sync, which may have come just before the kill.
    let node = server.data_dir().join("storage-node");
    fs::remove_file(node.join("engine/SYNCED"))?;
    let (path, content) = newest(&node.join("engine"), "log")?;
    fs::write(path, &content[..position(&content, b"the value of key 0")?])?;
    let (path, intact) = newest(&node.join("raft-log"), "raftlog")?;
    let mut damaged = intact.clone();
    damaged[length_of_batch(&intact, b"the value of key 2")?] ^= 1;
    fs::write(&path, damaged)?;
    server.expect_refusal("raftlog is damaged").await?;
    fs::write(&path, intact)?;
    server.start()?;
    server.wait_until_ready().await?;
    ensure!(client.count(RangeQuery::prefix("key/")).await? == KEYS);
    server.stop().await
}
