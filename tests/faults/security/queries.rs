//! A query tells nothing about keys that its caller may not read: not by rows, counts, plans or errors.

use super::users::ensure_denied;
use anyhow::{Result, ensure};
use rangedb_client::proto::{PutRequest, QueryRequest};
use rangedb_tests::ProcessCluster;
use rangedb_tests::queries::{request, run};

const PERMITTED: [&str; 5] = [
    "SELECT * FROM 'shop/a/'",
    "SELECT count(*), sum(n) FROM 'shop/' WHERE _key LIKE 'shop/a/%'",
    "SELECT n FROM '' WHERE _key >= 'shop/a/' AND _key < 'shop/a0' ORDER BY n DESC LIMIT 1",
    "SELECT count(*) FROM 'shop/a/' WHERE _key = 'shop/b/1' OR n = 7",
    "EXPLAIN SELECT * FROM 'shop/a/' WHERE n = 7",
];
const REFUSED: [&str; 7] = [
    "SELECT count(*) FROM ''",
    "SELECT count(*) FROM 'shop/a'",
    "SELECT * FROM 'shop/b/' LIMIT 0",
    "SELECT * FROM 'shop/' WHERE _key LIKE 'shop/a/%' OR n = 7",
    "SELECT * FROM 'shop/' WHERE _key BETWEEN 'shop/a/' AND 'shop/a0'",
    "SELECT * FROM 'shop/' WHERE NOT _key < 'shop/a/'",
    "EXPLAIN SELECT * FROM 'shop/' WHERE n = 7",
];

/// Compares all that a reader of `shop/a/` gets before and after other keys are written. The results must be equal, and
/// a query beyond the prefix must be refused.
pub async fn check(cluster: &ProcessCluster) -> Result<()> {
    let admin = cluster.caller(0).await?;
    admin.create_role("shop-a", &[("read", b"shop/a/")]).await?;
    let user = admin.with(&admin.create_api_key(&["shop-a"]).await?.1);
    let mut seen = Vec::new();
    for keys in [["shop/a/1", "shop/a/2", "shop/a/3"], ["shop/a", "shop/a0", "shop/b/1"]] {
        for key in keys {
            let put =
                PutRequest { key: key.into(), value: "{\"n\":7}".into(), ..PutRequest::default() };
            admin.key_value().put(admin.request(put)).await?;
        }
        let mut answers = Vec::new();
        for sql in PERMITTED {
            let result = run(&user.channel, user.request(request(sql))).await?;
            answers.push(format!("{:?} {:?}", result.rows, result.statistics));
        }
        for sql in REFUSED {
            let result = run(&user.channel, user.request(request(sql))).await;
            answers.push(format!("{:?}", result.as_ref().err().map(tonic::Status::message)));
            ensure_denied(sql, result)?;
        }
        seen.push(answers);
    }
    ensure!(seen[0] == seen[1] && seen[0][1].starts_with("[\"3,21\"]"), "{seen:#?}");
    let query =
        QueryRequest { parameters: vec!["\"shop/\"".to_owned()], ..request("SELECT * FROM $1") };
    ensure_denied("a prefix as a parameter", run(&user.channel, user.request(query)).await)?;
    let system = run(&admin.channel, admin.request(request("SELECT count(*) FROM '_/'"))).await?;
    ensure!(system.rows == ["0"], "{system:?}");
    Ok(())
}
