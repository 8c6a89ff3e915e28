//! A cache beside a database: rendering the page of a product takes long, so the pages are cached. A watch removes a
//! page when its product changes.
//!
//! ```sh
//! make run                                                   # in another terminal
//! cargo run --example cache_beside_database -- 127.0.0.1:8081 invalidate
//! target/release/rangedb-cli put products/7 teapot           # in a third terminal
//! cargo run --example cache_beside_database -- 127.0.0.1:8081 show 7
//! ```
//!
//! The cache is a key space with a byte limit and a default time to live. When it is full, the pages go that were not
//! used for the longest time.

use futures::TryStreamExt as _;
use rangedb_client::proto::{Eviction, Keyspace, SetKeyspaceRequest};
use rangedb_client::{ChangeKind, Client, Conditional, Error, Operations, RetryAdvice, WatchQuery};
use std::process::ExitCode;
use std::time::Duration;

/// The database.
const PRODUCTS: &str = "products/";
/// The cache: all keys from the first to the second one.
pub const PAGES: &str = "pages/";
const PAGES_END: &str = "pages0";
const CACHE_BYTES_MAX: u64 = 64 << 20;
const CACHE_TTL_MS: u64 = 3_600_000;
const RENDER_TIME: Duration = Duration::from_millis(200);

/// A page, and whether it was in the cache.
#[derive(Debug, PartialEq, Eq)]
pub struct Page {
    pub text: String,
    pub is_cached: bool,
}

/// Sets the rules of the cache.
#[allow(clippy::needless_update, reason = "later releases may add fields to these messages")]
pub async fn set_up(client: &Client) -> Result<(), Error> {
    let keyspace = Keyspace {
        prefix: PAGES.into(),
        bytes_max: CACHE_BYTES_MAX,
        eviction: Eviction::Lru.into(),
        ttl_default_ms: CACHE_TTL_MS,
        ..Default::default()
    };
    let request = SetKeyspaceRequest { keyspace: Some(keyspace), ..Default::default() };
    let set = client.admin().set_keyspace(request).await;
    set.map(|_| ()).map_err(|status| Error::Other(Box::new(status)))
}

/// The page of a product; `None` if there is no such product.
pub async fn page(client: &Client, product: &str) -> Result<Option<Page>, Error> {
    let (product_key, page_key) = (format!("{PRODUCTS}{product}"), format!("{PAGES}{product}"));
    if let Some(page) = client.get(page_key.clone()).await? {
        let text = String::from_utf8_lossy(&page.value).into_owned();
        return Ok(Some(Page { text, is_cached: true }));
    }
    let Some(found) = client.get(product_key.clone()).await? else { return Ok(None) };
    let text = render(&found.value).await;
    // If the product has changed in the meantime, the page is not stored.
    let store = Conditional::new()
        .version_is(product_key, found.version)
        .then(Operations::new().put(page_key, text.clone()));
    if let Err(error) = client.conditional(store).await {
        eprintln!("a page is not cached: {error}");
    }
    Ok(Some(Page { text, is_cached: false }))
}

async fn render(product: &[u8]) -> String {
    tokio::time::sleep(RENDER_TIME).await;
    format!("<h1>{}</h1>", String::from_utf8_lossy(product))
}

/// Removes the pages of changed products. Returns only after a final error.
pub async fn invalidate(client: &Client) -> Result<(), Error> {
    loop {
        match watch_products(client).await {
            // Changes may have been missed: begin again with an empty cache.
            Err(Error::VersionTooOld { .. }) => {}
            Err(error) if error.retry_advice() != RetryAdvice::Never => {
                eprintln!("clears the cache: {error}");
            }
            ended => return ended,
        }
    }
}

async fn watch_products(client: &Client) -> Result<(), Error> {
    let mut changes = client.watch(WatchQuery::prefix(PRODUCTS).keys_only()).await?;
    // Products may have changed before the watch began.
    client.delete_range(PAGES, PAGES_END).await?;
    while let Some(change) = changes.try_next().await? {
        if change.kind == ChangeKind::DeleteRange {
            client.delete_range(PAGES, PAGES_END).await?;
        } else {
            let product = &change.key[PRODUCTS.len()..];
            client.delete([PAGES.as_bytes(), product].concat()).await?;
        }
    }
    Ok(())
}

async fn run(endpoint: &str) -> Result<(), Error> {
    let client = Client::connect([endpoint]).await?;
    set_up(&client).await?;
    invalidate(&client).await
}

async fn show(endpoint: &str, product: &str) -> Result<(), Error> {
    let client = Client::connect([endpoint]).await?;
    match page(&client, product).await? {
        Some(Page { text, is_cached: true }) => println!("{text} (from the cache)"),
        Some(Page { text, is_cached: false }) => println!("{text}"),
        None => println!("there is no product {product}"),
    }
    Ok(())
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let ended = match &words[..] {
        [endpoint, "invalidate"] => run(endpoint).await,
        [endpoint, "show", product] => show(endpoint, product).await,
        _ => {
            eprintln!("usage: cache_beside_database HOST:PORT (invalidate | show PRODUCT)");
            return ExitCode::from(2);
        }
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
