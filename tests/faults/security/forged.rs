//! Tokens that the cluster has not signed.

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use rangedb_auth::{ApiKey, Directory, Principals};
use rangedb_client::proto::WhoAmIRequest;
use rangedb_client::proto::error_detail::Kind;
use rangedb_client::proto::not_authenticated::Reason;
use rangedb_proto::error::detail_of;
use rangedb_tests::ProcessCluster;
use rangedb_tests::secured::{ADMIN, ADMIN_PASSWORD};
use serde_json::{Value, json};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tonic::Code;

fn decoded(part: &str) -> Result<Value> {
    Ok(serde_json::from_slice(&BASE64.decode(part)?)?)
}

fn encoded(part: &Value) -> String {
    BASE64.encode(part.to_string())
}

/// Issues a token for a user as another cluster would that has the same records, but an own signing key.
fn foreign_token(cluster: &str, key_id: &str, user: &str, generation: &Value) -> Result<String> {
    let key = json!({ "secret": "a secret of another cluster", "created_at": 0 }).to_string();
    let record = json!({ "password_hash": "", "roles": ["admin"], "generation": generation });
    let (key_path, user_path) =
        (format!("_/auth/signing_keys/{key_id}"), format!("_/auth/users/{user}"));
    let record = record.to_string();
    let records = [(key_path.as_str(), key.as_str()), (user_path.as_str(), record.as_str())];
    let principals = Principals::new(Directory::new(records)?, 1, cluster);
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let issued = principals.issue_token(user, 1, Duration::from_secs(600), now);
    Ok(issued.context("there is a key and a user")?.0)
}

/// Sends forged tokens and API keys. Each must be refused, and the refusal must say only that it is invalid.
pub async fn check(cluster: &ProcessCluster) -> Result<()> {
    let caller = cluster.caller(0).await?.anonymous();
    let token = caller.login(ADMIN, ADMIN_PASSWORD, 0).await?;
    let parts: Vec<&str> = token.split('.').collect();
    let [head, claims, signature] = parts[..] else { anyhow::bail!("a token has three parts") };
    let (header, content) = (decoded(head)?, decoded(claims)?);
    let text = |value: &Value| value.as_str().map(str::to_owned).context("a text");
    let (key_id, issuer) = (text(&header["kid"])?, text(&content["iss"])?);
    let with = |value: &Value, name: &str, new: Value| {
        let mut changed = value.clone();
        changed[name] = new;
        encoded(&changed)
    };
    let none = with(&header, "alg", json!("none"));
    let sha512 = with(&header, "alg", json!("HS512"));
    let later = with(&content, "exp", json!(u32::MAX));
    let generation = &content["gen"];
    let other = if signature.starts_with('A') { 'B' } else { 'A' };
    let forged = [
        ("without a signature", format!("{none}.{claims}.")),
        ("`none` with the signature", format!("{none}.{claims}.{signature}")),
        ("another algorithm", format!("{sha512}.{claims}.{signature}")),
        ("a later end", format!("{head}.{later}.{signature}")),
        ("with an empty signature", format!("{head}.{claims}.")),
        ("a changed signature", format!("{head}.{claims}.{other}{}", &signature[1..])),
        ("another cluster's", foreign_token("another", "1", ADMIN, generation)?),
        ("signed with another secret", foreign_token(&issuer, &key_id, ADMIN, generation)?),
        ("signed with a retired key", foreign_token(&issuer, "000000000001", ADMIN, generation)?),
        ("an unknown API key", ApiKey::new(1, [2, 3]).reveal().to_owned()),
        ("an API key with a wrong secret", wrong_secret(&cluster.secured()?.admin_key())?),
        ("no token", "x".to_owned()),
    ];
    for (what, bearer) in forged {
        let forger = caller.with(&bearer);
        let answer = forger.auth().who_am_i(forger.request(WhoAmIRequest {})).await;
        let status = answer.err().with_context(|| format!("{what}: it was accepted"))?;
        let kind = detail_of(&status).and_then(|detail| detail.kind);
        let Some(Kind::NotAuthenticated(detail)) = kind else {
            anyhow::bail!("{what}: {status:?}")
        };
        let is_right = status.code() == Code::Unauthenticated && detail.reason() == Reason::Invalid;
        ensure!(is_right, "{what}: {status:?}");
    }
    let own = caller.with(&token);
    own.auth()
        .who_am_i(own.request(WhoAmIRequest {}))
        .await
        .context("the token itself is valid")?;
    Ok(())
}

/// Connects with certificates of clients and of processes, and without other credentials. No certificate may be taken
/// for another identity.
pub async fn certificates(cluster: &ProcessCluster) -> Result<()> {
    let (secured, admin) = (cluster.secured()?, cluster.caller(0).await?);
    admin.create_user("certified", "", &["reader"]).await?;
    let certificates = &secured.certificates;
    let issued = |user: &str| certificates.clients.issue(&[&certificates.client_uri(user)]);
    let gateway = &cluster.gateways[0].grpc;
    let own = secured.connect(gateway, Some(&issued("certified")?)).await?;
    let known = own.auth().who_am_i(own.request(WhoAmIRequest {})).await?.into_inner();
    ensure!(known.identity == "user:certified", "{known:?}");
    let process = certificates.processes.issue(&[&certificates.process_uri("gateway")])?;
    for (what, identity) in [("an unknown user", issued("unknown")?), ("a process", process)] {
        let caller = secured.connect(gateway, Some(&identity)).await?;
        let answer = caller.auth().who_am_i(caller.request(WhoAmIRequest {})).await;
        let status = answer.err().with_context(|| format!("{what} was accepted"))?;
        ensure!(status.code() == Code::Unauthenticated, "{what}: {status:?}");
    }
    Ok(())
}

/// A well-formed key with the id of another one.
fn wrong_secret(key: &str) -> Result<String> {
    let id = ApiKey::parse(key).context("an API key")?.id().to_owned();
    let number = id.bytes().fold(0, |number, next| number * 62 + value_of_digit(next));
    let forged = ApiKey::new(number, [7, 7]);
    ensure!(forged.id() == id, "the id was not reproduced");
    Ok(forged.reveal().to_owned())
}

fn value_of_digit(digit: u8) -> u64 {
    let value = match digit {
        b'0'..=b'9' => digit - b'0',
        b'A'..=b'Z' => digit - b'A' + 10,
        _ => digit - b'a' + 36,
    };
    value.into()
}
