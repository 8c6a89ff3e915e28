//! The works with RangeDB's client, which all callers share.

use crate::{BALANCE, SPAN, Setup, Store};
use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use rangedb_client::{Client, Entry, Query, RangeQuery, Row, TransactionOptions};
use serde::{Deserialize, Serialize};

const QUERY: &str = r#"SELECT count(*) AS n, sum(balance) AS total FROM "accounts/" WHERE _key >= $1 AND _key < $2"#;

#[derive(Deserialize, Serialize)]
struct Account<'a> {
    balance: i64,
    text: &'a str,
}

pub async fn connect(setup: &Setup) -> Result<Vec<Client>> {
    Ok(vec![Client::connect(setup.address.split(',')).await?; setup.callers_max])
}

fn key(id: i64) -> String {
    format!("accounts/{id:010}")
}

impl Store for Client {
    async fn get(&self, id: i64) -> Result<usize> {
        Ok(Client::get(self, key(id)).await?.context("no value")?.value.len())
    }

    async fn put(&self, id: i64, text: &str) -> Result<()> {
        let value = serde_json::to_vec(&Account { balance: BALANCE, text })?;
        Client::put(self, key(id), value).await?;
        Ok(())
    }

    async fn batch(&self, ids: &[i64], text: &str) -> Result<()> {
        let value = serde_json::to_vec(&Account { balance: BALANCE, text })?;
        let mut writes = Vec::with_capacity(ids.len());
        for id in ids {
            writes.push((key(*id).into(), Some(value.clone().into())));
        }
        Client::batch(self, writes).await?;
        Ok(())
    }

    async fn transfer(&mut self, payer: i64, payee: i64) -> Result<()> {
        self.transact(TransactionOptions::default(), move |txn| async move {
            let values = txn.get_many([key(payer), key(payee)]).await?;
            for ((id, change), value) in [(payer, -1), (payee, 1)].into_iter().zip(values) {
                let value = value.context("no account")?;
                let mut account: Account<'_> = serde_json::from_slice(&value)?;
                account.balance += change;
                txn.put(key(id), serde_json::to_vec(&account)?);
            }
            anyhow::Ok(())
        })
        .await
    }

    async fn scan(&self, first: i64) -> Result<usize> {
        let span = RangeQuery::between(key(first), key(first + SPAN)).limit(SPAN as u32);
        let entries: Vec<Entry> = self.range(span).await?.try_collect().await?;
        Ok(entries.len())
    }

    async fn query(&self, first: i64) -> Result<i64> {
        let query = Query::new(QUERY).bind(key(first)).bind(key(first + SPAN));
        let rows: Vec<Row> = Client::query(self, query).await?.try_collect().await?;
        Ok(rows.first().context("no row")?.get("n")?)
    }
}
