//! The example of the README: sells one item in a transaction. The argument is the address of a gateway.

use rangedb_client::{Client, Error, TransactionOptions};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8081".to_owned());
    let db = Client::connect([address.as_str()]).await?;
    db.put("stock/apples", "3").await?;
    let sell = db.transact(TransactionOptions::default(), |txn| async move {
        let stock = txn.get("stock/apples").await?.unwrap_or_default();
        let left: u32 = String::from_utf8_lossy(&stock).parse().unwrap_or(0);
        if left > 0 {
            txn.put("stock/apples", (left - 1).to_string());
        }
        Ok::<_, Error>(left > 0)
    });
    println!("{}", if sell.await? { "sold" } else { "sold out" });
    Ok(())
}
