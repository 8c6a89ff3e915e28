//! Recognises callers by their credentials, and knows what they may do.
//!
//! Invariant: the answer depends only on the present records, so a revoked user or key is unknown as soon as the
//! records are.

use crate::token::{CredentialError, Tokens};
use crate::{API_KEY_PREFIX, Action, ApiKey, Directory, Grant, Identity, Permissions};
use rangedb_types::Span;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct Principal {
    pub roles: Vec<String>,
    pub permissions: Permissions,
    pub rate_limit: u32,
    pub generation: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Credential {
    Token { generation: u64, id: u64 },
    ApiKey,
    Certificate { issued_at_ms: u64 },
    None,
}

/// A recognised caller.
#[derive(Clone, Debug)]
pub struct Session {
    pub(crate) identity: Identity,
    pub(crate) credential: Credential,
    pub(crate) expires_at: u64,
    pub(crate) principal: Arc<Principal>,
}

impl Session {
    /// A caller that may do everything, for a server that requires no identity.
    pub fn anonymous() -> Self {
        let everything = Grant { action: Action::Admin, prefix: Vec::new() };
        Self::without_credential(Identity::Anonymous, Permissions::new([&everything]))
    }

    /// A caller that another gateway has recognised, with exactly these permissions. That gateway applies its rate limit.
    pub fn forwarded(name: String, allowed: impl IntoIterator<Item = (Action, Span)>) -> Self {
        Self::without_credential(Identity::User(name), Permissions::of_spans(allowed))
    }

    fn without_credential(identity: Identity, permissions: Permissions) -> Self {
        let principal = Arc::new(Principal { permissions, ..Principal::default() });
        Self { identity, credential: Credential::None, expires_at: 0, principal }
    }

    pub const fn identity(&self) -> &Identity {
        &self.identity
    }

    pub fn roles(&self) -> &[String] {
        &self.principal.roles
    }

    pub fn permissions(&self) -> &Permissions {
        &self.principal.permissions
    }

    /// Changes when the user's password or tokens do; always 0 for an API key.
    pub fn generation(&self) -> u64 {
        self.principal.generation
    }

    /// `None` for other credentials than a token.
    pub const fn token_id(&self) -> Option<u64> {
        match self.credential {
            Credential::Token { id, .. } => Some(id),
            _ => None,
        }
    }

    /// Units a second; 0 means no limit.
    pub fn rate_limit(&self) -> u32 {
        self.principal.rate_limit
    }

    /// Unix time in seconds; 0 means never.
    pub const fn expires_at(&self) -> u64 {
        self.expires_at
    }
}

/// All callers that a cluster knows, prepared for fast checks.
pub struct Principals {
    directory: Directory,
    /// The revision of the records.
    revision: u64,
    tokens: Tokens,
    users: HashMap<String, Arc<Principal>>,
    api_keys: HashMap<String, Arc<Principal>>,
    first_admin_key: Option<String>,
}

impl Principals {
    /// `revision` is that of the records; `cluster` is the name of the cluster in its tokens.
    pub fn new(directory: Directory, revision: u64, cluster: &str) -> Self {
        let principal = |roles: &[String], rate_limit, generation| {
            let grants: Vec<Grant> =
                roles.iter().flat_map(|role| directory.grants_of(role)).collect();
            let (roles, permissions) = (roles.to_vec(), Permissions::new(&grants));
            Arc::new(Principal { roles, permissions, rate_limit, generation })
        };
        let users = directory.users().map(|(name, user)| {
            (name.to_owned(), principal(&user.roles, user.rate_limit, user.generation))
        });
        let api_keys = directory
            .api_keys()
            .map(|(id, key)| (id.to_owned(), principal(&key.roles, key.rate_limit, 0)));
        let (users, api_keys) = (users.collect(), api_keys.collect());
        let tokens = Tokens::new(cluster, directory.signing_keys());
        let first_admin_key = directory.first_admin_key().map(str::to_owned);
        Self { directory, revision, tokens, users, api_keys, first_admin_key }
    }

    pub const fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Checks the token or API key of an `Authorization: Bearer` header. `now` is in Unix seconds.
    pub fn bearer(&self, text: &str, now: u64) -> Result<Session, CredentialError> {
        if !text.starts_with(API_KEY_PREFIX) {
            let claims = self.tokens.verify(text, now)?;
            let credential = Credential::Token { generation: claims.generation, id: claims.id };
            return self.session(Identity::User(claims.sub), credential, claims.exp, now);
        }
        let key = ApiKey::parse(text).ok_or(CredentialError::Invalid)?;
        let record = self.directory.api_key(key.id()).ok_or(CredentialError::Invalid)?;
        // The time of the comparison tells at most a part of the hash, from which no key can be computed.
        if record.secret_hash.0 != key.hash() {
            return Err(CredentialError::Invalid);
        }
        let identity = Identity::ApiKey(key.id().to_owned());
        self.session(identity, Credential::ApiKey, record.expires_at, now)
    }

    /// The session of a user with a client certificate, which the TLS layer has verified. Fails with `Invalid` if the
    /// user does not exist.
    pub fn certificate(&self, user: &str, issued_at_ms: u64) -> Result<Session, CredentialError> {
        self.session(
            Identity::User(user.to_owned()),
            Credential::Certificate { issued_at_ms },
            0,
            0,
        )
    }

    /// True if the first admin key still exists, and this caller has another key that administers the cluster for good.
    pub fn replaces_first_key(&self, session: &Session) -> bool {
        let (Some(first), Identity::ApiKey(id)) = (&self.first_admin_key, &session.identity) else {
            return false;
        };
        id != first && session.expires_at == 0 && self.directory.is_admin(session.roles())
    }

    /// The same session by the present records, for calls that last longer than these stay the same. Fails with
    /// `Invalid` if the credential was revoked, or with `Expired`.
    pub fn renew(&self, session: &Session, now: u64) -> Result<Session, CredentialError> {
        if session.credential == Credential::None {
            return Ok(session.clone());
        }
        self.session(session.identity.clone(), session.credential, session.expires_at, now)
    }

    fn session(
        &self,
        identity: Identity,
        credential: Credential,
        expires_at: u64,
        now: u64,
    ) -> Result<Session, CredentialError> {
        let principal = match &identity {
            Identity::User(name) => self.users.get(name),
            Identity::ApiKey(id) => self.api_keys.get(id),
            Identity::Anonymous | Identity::OfStore { .. } => None,
        };
        // The user may have been created or changed since the records were made.
        if matches!(credential, Credential::Token { generation, .. } if generation > self.revision)
        {
            return Err(CredentialError::TooNew);
        }
        let principal = Arc::clone(principal.ok_or(CredentialError::Invalid)?);
        match (credential, &identity) {
            (Credential::Token { generation, id }, Identity::User(name))
                if generation != principal.generation
                    || self.directory.is_logged_out(name, id, expires_at) =>
            {
                return Err(CredentialError::Invalid);
            }
            (Credential::Certificate { issued_at_ms }, Identity::User(name))
                if self.directory.is_of_deleted_user(name, issued_at_ms) =>
            {
                return Err(CredentialError::OfDeletedUser);
            }
            _ => {}
        }
        if expires_at != 0 && expires_at <= now {
            return Err(CredentialError::Expired);
        }
        Ok(Session { identity, credential, expires_at, principal })
    }

    /// A token for a user whose password was verified, and when it expires. `None` if the user does not exist, or the
    /// cluster has no signing key yet. `id` is random.
    pub fn issue_token(
        &self,
        user: &str,
        id: u64,
        lifetime: Duration,
        now: u64,
    ) -> Option<(String, u64)> {
        let generation = self.users.get(user)?.generation;
        let expires_at = now + lifetime.min(crate::TOKEN_LIFETIME_MAX).as_secs().max(1);
        let token = self.tokens.issue(user, generation, id, now, expires_at)?;
        Some((token, expires_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ApiKeyRecord, Change, Secret};
    use rangedb_types::FeatureLevel;

    const NOW: u64 = 1_000_000;

    fn directory(changes: &[Change]) -> Directory {
        let mut directory = Directory::default();
        for (revision, change) in (1..).zip(changes) {
            for (key, json) in directory.decide(change, revision, FeatureLevel::SIXTH).unwrap() {
                directory.update(&key, json.as_deref()).unwrap();
            }
        }
        directory
    }

    fn put_user(name: &str) -> Change {
        Change::PutUser {
            name: name.to_owned(),
            password_hash: Some(Secret("hash".to_owned())),
            roles: Some(vec!["reader".to_owned()]),
            rate_limit: Some(5),
            create: true,
            if_generation: None,
        }
    }

    fn signing_key(id: &str, secret: &str, now: u64) -> Change {
        Change::AddSigningKey { id: id.to_owned(), secret: Secret(secret.to_owned()), now }
    }

    #[test]
    fn a_token_is_valid_until_it_expires_or_is_revoked() {
        let changes = [signing_key("1", "secret", 0), put_user("alice")];
        let principals = Principals::new(directory(&changes), 9, "7");
        let (token, expires_at) =
            principals.issue_token("alice", 1, Duration::from_secs(60), NOW).unwrap();
        assert_eq!(expires_at, NOW + 60);
        let session = principals.bearer(&token, NOW + 59).unwrap();
        assert_eq!(session.identity().to_string(), "user:alice");
        assert!(session.permissions().allows_all(Action::Read) && session.rate_limit() == 5);
        assert_eq!(principals.bearer(&token, NOW + 60).unwrap_err(), CredentialError::Expired);
        assert_eq!(principals.renew(&session, NOW + 60).unwrap_err(), CredentialError::Expired);

        let revoke = Change::RevokeTokens { name: "alice".to_owned() };
        let again = [changes.as_slice(), &[revoke]].concat();
        let revoked = Principals::new(directory(&again), 9, "7");
        assert_eq!(revoked.bearer(&token, NOW).unwrap_err(), CredentialError::Invalid);
        assert_eq!(revoked.renew(&session, NOW).unwrap_err(), CredentialError::Invalid);
        let delete = Change::DeleteUser { name: "alice".to_owned(), at_ms: None };
        let again = [changes.as_slice(), &[delete, put_user("alice")]].concat();
        let recreated = Principals::new(directory(&again), 9, "7");
        assert_eq!(recreated.bearer(&token, NOW).unwrap_err(), CredentialError::Invalid);
    }

    #[test]
    fn forged_and_foreign_tokens_are_refused() {
        let records = |secret| directory(&[signing_key("1", secret, 0), put_user("alice")]);
        let own = Principals::new(records("secret"), 9, "7");
        let issue = |from: &Principals| from.issue_token("alice", 1, Duration::MAX, NOW).unwrap().0;
        let token = issue(&own);
        assert!(own.bearer(&token, NOW).is_ok());
        let refused = |token: &str| own.bearer(token, NOW).unwrap_err() == CredentialError::Invalid;
        assert!(refused(&issue(&Principals::new(records("other"), 9, "7"))), "a retired key");
        assert!(refused(&issue(&Principals::new(records("secret"), 9, "8"))), "another cluster");
        let parts: Vec<&str> = token.split('.').collect();
        // {"alg":"none","kid":"1"} and {"typ":"JWT","alg":"HS512","kid":"1"}
        for header in [
            "eyJhbGciOiJub25lIiwia2lkIjoiMSJ9",
            "eyJ0eXAiOiJKV1QiLCJhbGciOiJIUzUxMiIsImtpZCI6IjEifQ",
        ] {
            assert!(refused(&format!("{header}.{}.", parts[1])));
            assert!(refused(&format!("{header}.{}.{}", parts[1], parts[2])));
        }
        let behind = Principals::new(records("secret"), 1, "7");
        assert_eq!(behind.bearer(&token, NOW).unwrap_err(), CredentialError::TooNew);
        assert!(refused("") && refused("a.b.c") && refused(&token[..token.len() - 1]));
        assert!(own.issue_token("bob", 1, Duration::MAX, NOW).is_none());
    }

    #[test]
    fn api_keys_and_certificates_are_recognised() {
        let key = ApiKey::new(1, [2, 3]);
        let record = ApiKeyRecord {
            secret_hash: Secret(key.hash()),
            roles: vec!["writer".to_owned()],
            description: String::new(),
            created_at: 0,
            expires_at: NOW,
            rate_limit: 0,
            first_admin: None,
        };
        let create = Change::CreateApiKey { id: key.id().to_owned(), key: record };
        let principals = Principals::new(directory(&[create, put_user("alice")]), 9, "7");
        let session = principals.bearer(key.reveal(), NOW - 1).unwrap();
        assert!(session.permissions().allows_all(Action::Write));
        assert_eq!(principals.bearer(key.reveal(), NOW).unwrap_err(), CredentialError::Expired);
        let forged = ApiKey::new(1, [2, 4]);
        assert_eq!(principals.bearer(forged.reveal(), 1).unwrap_err(), CredentialError::Invalid);
        assert!(
            principals.certificate("alice", 0).is_ok() && principals.certificate("bob", 0).is_err()
        );
    }
}
