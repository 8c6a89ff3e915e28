//! Access control: who calls, and whether the caller may do what a request asks for.
//!
//! It also has logins, the rate limits of callers, and the audit log. Invariants: a service gets a request only as
//! [`Authorized`]; the answer depends on records that placement has confirmed within `auth_staleness_max`; nothing is
//! filtered: a request is allowed as a whole or refused as a whole.

mod audit;
mod audit_file;
mod authorized;
mod caller;
mod needs;
mod passwords;
mod rate_limit;
mod records;
mod store;

pub use audit::{AuditEvent, AuditLog, Outcome};
pub use authorized::{Authorized, OpenCall, caller_of};
pub use caller::Caller;
pub use needs::Protected;
pub use records::{AuthRecords, RecordWatch};
pub use store::StoreAccess;

use passwords::Passwords;
use rangedb_auth::{InvalidPassword, Secret, Session, verify_password};
use rangedb_gateway_core::cluster::Cluster;
use rangedb_gateway_core::errors::Failure;
use rangedb_host::SystemRandom;
use rangedb_service::security::expiry::report_credentials;
use rangedb_types::Random as _;
use rate_limit::RateLimiter;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::time::Instant;

/// The parts of access control that all calls of a gateway share.
pub struct Auth {
    /// `None` if the gateway requires no identity.
    pub records: Option<Arc<AuthRecords>>,
    /// `None` without an etcd port.
    pub store: Option<StoreAccess>,
    pub audit: AuditLog,
    pub cluster: Arc<Cluster>,
    /// The session of all callers of a gateway that requires no identity.
    anonymous: Arc<Session>,
    limiter: RateLimiter,
    passwords: Passwords,
}

impl Auth {
    pub fn new(
        records: Option<Arc<AuthRecords>>,
        store: Option<StoreAccess>,
        audit: AuditLog,
        cluster: Arc<Cluster>,
    ) -> Arc<Self> {
        if let Some(records) = &records {
            report_credentials(records, AuthRecords::used_keys);
        }
        let (limiter, passwords) = (RateLimiter::default(), Passwords::default());
        let anonymous = Arc::new(Session::anonymous());
        Arc::new(Self { records, store, audit, cluster, anonymous, limiter, passwords })
    }

    /// Checks a password that a client at `address` sent. `stored` is the hash of the user's password; `None` if there is no such user.
    pub async fn verify_password(
        &self,
        (address, deadline): (Option<IpAddr>, Instant),
        password: String,
        stored: Option<String>,
    ) -> Result<bool, Failure> {
        let verify = move || verify_password(&password, stored.as_deref());
        self.passwords.run(address, deadline, verify).await
    }

    /// The text to store for a new password.
    pub async fn hash_password(
        &self,
        deadline: Instant,
        password: String,
        hash: fn(&str, u128) -> Result<String, InvalidPassword>,
    ) -> Result<Secret, Failure> {
        let hash = move || hash(&password, SystemRandom.next_id());
        let hash = self.passwords.run(None, deadline, hash);
        let hash = hash.await?.map_err(|error| Failure::invalid("password", error.to_string()))?;
        Ok(Secret(hash))
    }
}
