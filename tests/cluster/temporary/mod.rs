//! The manual's fixture for Rust. `tests/ecosystem/python/test_temporary.py` has the other tests of `dev --temporary`.

mod fixture;

use anyhow::{Context as _, Result, ensure};
use fixture::Database;
use rangedb_client::Client;
use rangedb_tests::child;

#[tokio::test]
async fn the_fixture_of_the_manual_gives_each_test_its_own_database() -> Result<()> {
    let (_, code) = include_str!("fixture.rs").split_once("\n\n").context("it has a comment")?;
    ensure!(include_str!("../../../docs/develop/testing.md").contains(code));
    let program = child::program("rangedb-cli")?.display().to_string();
    for database in [Database::start(&program)?, Database::start(&program)?] {
        let client = Client::connect([database.address.as_str()]).await?;
        ensure!(client.get("stock").await?.is_none());
        client.put("stock", "3").await?;
    }
    Ok(())
}
