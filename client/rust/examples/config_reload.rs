//! Settings that are reloaded when they change. Settings that are written in one transaction change together.
//!
//! ```sh
//! make run                                                   # in another terminal
//! cargo run --example config_reload -- 127.0.0.1:8081
//! target/release/rangedb-cli put config/colour blue          # in a third terminal
//! ```

use bytes::Bytes;
use futures::TryStreamExt as _;
use rangedb_client::{ChangeKind, Client, CommittedVersion, Error, RangeQuery, WatchQuery};
use std::collections::BTreeMap;
use std::process::ExitCode;
use tokio::sync::watch::Sender;

/// The keys of all settings begin with it.
const PREFIX: &str = "config/";

/// Settings by key.
pub type Settings = BTreeMap<Bytes, Bytes>;

/// Reads the settings and keeps `current` up to date. Returns only after an error.
pub async fn follow(client: &Client, current: &Sender<Settings>) -> Result<(), Error> {
    loop {
        match read_and_watch(client, current).await {
            // The application was suspended for longer than changes are kept: read the settings again.
            Err(Error::VersionTooOld { .. }) => {}
            ended => return ended,
        }
    }
}

async fn read_and_watch(client: &Client, current: &Sender<Settings>) -> Result<(), Error> {
    let entries = client.range(RangeQuery::prefix(PREFIX)).await?;
    // The watch begins where the read ends, so that no change is missed.
    let changes = WatchQuery::prefix(PREFIX).after(entries.version());
    let settings: Settings = entries.map_ok(|entry| (entry.key, entry.value)).try_collect().await?;
    current.send_replace(settings);
    let mut versions = client.watch_versions(changes).await?;
    while let Some(committed) = versions.try_next().await? {
        current.send_modify(|settings| apply(settings, committed));
    }
    Ok(())
}

fn apply(settings: &mut Settings, committed: CommittedVersion) {
    for change in committed.changes {
        settings.retain(|key, _| !change.affects(key));
        if change.kind == ChangeKind::Put {
            settings.insert(change.key, change.value);
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let Some(endpoint) = std::env::args().nth(1) else {
        eprintln!("usage: config_reload HOST:PORT");
        return ExitCode::from(2);
    };
    let (current, mut settings) = tokio::sync::watch::channel(Settings::new());
    // The application: it uses the present settings whenever it needs them.
    tokio::spawn(async move {
        while settings.changed().await.is_ok() {
            println!("{:?}", *settings.borrow_and_update());
        }
    });
    let ended = match Client::connect([endpoint]).await {
        Ok(client) => follow(&client, &current).await,
        Err(error) => Err(error),
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
