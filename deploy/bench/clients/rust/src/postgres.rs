//! The works with tokio-postgres. Each caller has a connection with prepared statements.

use crate::{BALANCE, SPAN, Setup, Store};
use anyhow::{Result, ensure};
use futures::future::try_join_all;
use tokio_postgres::{Client, NoTls, Statement};

const GET: &str = "SELECT balance, text FROM accounts WHERE id = $1";
const PUT: &str = "INSERT INTO accounts VALUES ($1, $2, $3) \
    ON CONFLICT (id) DO UPDATE SET balance = excluded.balance, text = excluded.text";
const LOCK: &str = "SELECT id, balance FROM accounts WHERE id IN ($1, $2) ORDER BY id FOR UPDATE";
const MOVE: &str = "UPDATE accounts SET balance = balance + CASE id WHEN $1 THEN -1 ELSE 1 END \
    WHERE id IN ($1, $2)";
const SCAN: &str = "SELECT id, balance, text FROM accounts WHERE id >= $1 ORDER BY id LIMIT 100";
const QUERY: &str = "SELECT count(*), sum(balance) FROM accounts WHERE id >= $1 AND id < $2";

pub struct Connection {
    client: Client,
    get: Statement,
    put: Statement,
    lock: Statement,
    update: Statement,
    scan: Statement,
    query: Statement,
}

pub async fn connect(setup: &Setup) -> Result<Vec<Connection>> {
    try_join_all((0..setup.callers_max).map(|_| connect_one(&setup.address))).await
}

async fn connect_one(address: &str) -> Result<Connection> {
    let (client, connection) = tokio_postgres::connect(address, NoTls).await?;
    tokio::spawn(connection);
    Ok(Connection {
        get: client.prepare(GET).await?,
        put: client.prepare(PUT).await?,
        lock: client.prepare(LOCK).await?,
        update: client.prepare(MOVE).await?,
        scan: client.prepare(SCAN).await?,
        query: client.prepare(QUERY).await?,
        client,
    })
}

impl Store for Connection {
    async fn get(&self, id: i64) -> Result<usize> {
        let row = self.client.query_one(&self.get, &[&id]).await?;
        Ok(row.try_get::<_, &str>(1)?.len())
    }

    async fn put(&self, id: i64, text: &str) -> Result<()> {
        self.client.execute(&self.put, &[&id, &BALANCE, &text]).await?;
        Ok(())
    }

    async fn transfer(&mut self, payer: i64, payee: i64) -> Result<()> {
        let txn = self.client.transaction().await?;
        ensure!(txn.query(&self.lock, &[&payer, &payee]).await?.len() == 2, "no account");
        txn.execute(&self.update, &[&payer, &payee]).await?;
        Ok(txn.commit().await?)
    }

    async fn scan(&self, first: i64) -> Result<usize> {
        Ok(self.client.query(&self.scan, &[&first]).await?.len())
    }

    async fn query(&self, first: i64) -> Result<i64> {
        Ok(self.client.query_one(&self.query, &[&first, &(first + SPAN)]).await?.try_get(0)?)
    }
}
