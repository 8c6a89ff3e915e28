//! The callers of these tests, and what they may do.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::WhoAmIRequest;
use rangedb_tests::secured::{ADMIN, ADMIN_PASSWORD, Caller};
use rangedb_tests::{ProcessCluster, wait};
use std::time::Duration;
use tonic::{Code, Status};

/// A key that only some callers may use.
pub const VAULT_KEY: &str = "vault/key";
const EXPIRY_LIMIT: Duration = Duration::from_secs(10);

/// What a call needs at least.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// Not even an identity.
    Nothing,
    /// Any identity.
    Identity,
    /// To read keys that `foreign_writer` must not.
    Read,
    /// To write these keys.
    Write,
    /// To administer the cluster.
    Admin,
}

/// A caller, and the calls that it may make.
pub struct Column {
    pub name: &'static str,
    pub caller: Caller,
    /// Calls that need one of these are permitted.
    pub may: &'static [Needs],
}

impl Column {
    /// True if its credentials are valid.
    pub fn has_identity(&self) -> bool {
        self.may.contains(&Needs::Identity)
    }
}

/// One caller of each kind.
pub async fn columns(cluster: &ProcessCluster) -> Result<Vec<Column>> {
    use Needs::{Admin, Identity, Nothing, Read, Write};
    let admin = cluster.caller(0).await?;
    admin.create_role("foreign-writer", &[("write", b"other/")]).await?;
    let (_, reader) = admin.create_api_key(&["reader"]).await?;
    let (_, writer) = admin.create_api_key(&["foreign-writer"]).await?;
    let expired = admin.with(&admin.login(ADMIN, ADMIN_PASSWORD, 1).await?);
    wait::until("a token expires", EXPIRY_LIMIT, async || {
        let answer = expired.auth().who_am_i(expired.request(WhoAmIRequest {})).await;
        ensure!(answer.is_err(), "it is still valid");
        Ok(())
    })
    .await?;
    let column = |name, caller, may: &'static [Needs]| Column { name, caller, may };
    Ok(vec![
        column("nobody", admin.anonymous(), &[Nothing]),
        column("expired token", expired, &[Nothing]),
        column("reader of everything", admin.with(&reader), &[Nothing, Identity, Read]),
        column("writer of another prefix", admin.with(&writer), &[Nothing, Identity]),
        column("administrator", admin, &[Nothing, Identity, Read, Write, Admin]),
    ])
}

/// A caller with an API key whose only role has these grants.
pub async fn limited(
    admin: &Caller,
    role: &str,
    grants: &[(&str, &'static [u8])],
) -> Result<Caller> {
    admin.create_role(role, grants).await?;
    let (_, key) = admin.create_api_key(&[role]).await?;
    Ok(admin.with(&key))
}

/// Fails unless a call was refused for lack of permission.
pub fn ensure_denied<T>(what: &str, result: Result<T, Status>) -> Result<()> {
    let status = result.err().with_context(|| format!("{what}: it was permitted"))?;
    ensure!(status.code() == Code::PermissionDenied, "{what}: {status:?}");
    Ok(())
}
