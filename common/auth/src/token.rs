//! The tokens of users: JSON Web Tokens (RFC 7519) signed with HMAC-SHA256.
//!
//! Invariants: only tokens of this cluster with this one algorithm are accepted. A token names the generation of its
//! user, so that revoking all of them needs no list.

use crate::SigningKeyRecord;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The lifetime of a token whose login asked for none.
pub const TOKEN_LIFETIME: Duration = Duration::from_secs(15 * 60);
pub const TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(12 * 3600);
/// A new signing key is used after this time. Gateways that have not received it by then refuse all
/// tokens that it has signed.
pub const KEY_DELAY: Duration = Duration::from_secs(15 * 60);

/// Why a credential was refused. The error does not say whether a user exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CredentialError {
    #[error("the credentials are not valid: they are unknown, revoked, or of another cluster")]
    Invalid,
    #[error("the credentials have expired; log in again")]
    Expired,
    #[error(
        "the certificate may be that of a deleted user with the same name; create a new one with `rangedb-cli cert create-client`"
    )]
    OfDeletedUser,
    /// The records are older than the credentials.
    #[error("this gateway does not know these new credentials yet; try again")]
    TooNew,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Claims {
    /// The cluster.
    iss: String,
    pub sub: String,
    /// The generation of the user.
    #[serde(rename = "gen")]
    pub generation: u64,
    /// Tells the tokens of a user apart; 0 in those of etcd stores, and of 0.4.0.
    #[serde(default)]
    pub id: u64,
    iat: u64,
    /// Unix time in seconds.
    pub exp: u64,
}

/// Signs and verifies the tokens of a cluster.
pub struct Tokens {
    cluster: String,
    /// With their ids, oldest first.
    keys: Vec<(String, SigningKeyRecord)>,
    validation: Validation,
}

impl Tokens {
    pub fn new<'a>(
        cluster: &str,
        keys: impl Iterator<Item = (&'a str, &'a SigningKeyRecord)>,
    ) -> Self {
        let mut validation = Validation::new(Algorithm::HS256);
        // The library would use the clock of this machine.
        validation.validate_exp = false;
        validation.validate_aud = false;
        validation.required_spec_claims.clear();
        let mut keys: Vec<_> = keys.map(|(id, key)| (id.to_owned(), key.clone())).collect();
        keys.sort_by_key(|(_, key)| key.created_at);
        Self { cluster: cluster.to_owned(), keys, validation }
    }

    /// A token; `None` if the cluster has no signing key yet.
    pub fn issue(
        &self,
        user: &str,
        generation: u64,
        id: u64,
        now: u64,
        exp: u64,
    ) -> Option<String> {
        let is_known = |created_at: u64| created_at + KEY_DELAY.as_secs() <= now;
        let newest = self.keys.iter().rfind(|(_, key)| is_known(key.created_at));
        let (key_id, key) = newest.or_else(|| self.keys.first())?;
        let claims = Claims {
            iss: self.cluster.clone(),
            sub: user.to_owned(),
            generation,
            id,
            iat: now,
            exp,
        };
        let header = Header { kid: Some(key_id.clone()), ..Header::new(Algorithm::HS256) };
        jsonwebtoken::encode(&header, &claims, &EncodingKey::from_secret(key.secret.0.as_bytes()))
            .ok()
    }

    pub fn verify(&self, token: &str, now: u64) -> Result<Claims, CredentialError> {
        let id = jsonwebtoken::decode_header(token).ok().and_then(|header| header.kid);
        let key = id.and_then(|id| self.keys.iter().find(|(known, _)| *known == id));
        let (_, key) = key.ok_or(CredentialError::Invalid)?;
        let key = DecodingKey::from_secret(key.secret.0.as_bytes());
        let decoded = jsonwebtoken::decode::<Claims>(token, &key, &self.validation);
        let claims = decoded.map_err(|_| CredentialError::Invalid)?.claims;
        if claims.iss != self.cluster {
            return Err(CredentialError::Invalid);
        }
        if claims.exp <= now { Err(CredentialError::Expired) } else { Ok(claims) }
    }
}
