//! Finds free ports on loopback.

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::collections::HashSet;
use std::net::TcpListener;
use std::ops::Range;

/// Below the ports that the kernel assigns to outgoing connections, so that a port stays free while its process is
/// down. The scripts that run meanwhile have those from 15,000 (`tests/support/launcher.py`), and `rangedb-cli dev`
/// those from 20,000.
const PORTS: Range<u16> = 10_000..15_000;
/// At least as many as tests run at the same time (`.config/nextest.toml`).
const SLOTS: u16 = 4;
const ATTEMPTS_MAX: usize = 1000;

static TAKEN: Mutex<Option<HashSet<u16>>> = Mutex::new(None);

/// The ports of this process. Tests that run at the same time have different ones, so that none takes the port of a
/// server that another one has stopped.
fn own_ports() -> Range<u16> {
    let slot = std::env::var("NEXTEST_TEST_GLOBAL_SLOT").ok().and_then(|it| it.parse::<u16>().ok());
    let Some(slot) = slot else { return PORTS };
    let count = (PORTS.end - PORTS.start) / SLOTS;
    let start = PORTS.start + slot % SLOTS * count;
    start..start + count
}

/// Returns a free port; no port is returned twice by this process.
pub fn free() -> Result<u16> {
    let mut taken = TAKEN.lock();
    let taken = taken.get_or_insert_default();
    (0..ATTEMPTS_MAX)
        .map(|_| rand::rng().random_range(own_ports()))
        .find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok() && taken.insert(*port))
        .with_context(|| format!("no free port on 127.0.0.1 in {:?}", own_ports()))
}

/// Returns a free address.
pub fn free_address() -> Result<String> {
    Ok(format!("127.0.0.1:{}", free()?))
}
