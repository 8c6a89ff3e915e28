//! Recognises the callers that belong to one etcd store.
//!
//! Invariant: their sessions permit no key outside the store, and never `Action::Admin`. Their tokens are signed with
//! the store's own key, so neither the cluster nor another store accepts them.

use crate::principals::{Credential, Principal, Session};
use crate::store::{Author, GrantedKeys, ROOT, StoreGrant, StoreUsers};
use crate::token::{CredentialError, TOKEN_LIFETIME_MAX, Tokens};
use crate::{Action, Identity, Permissions, SigningKeyRecord, UserRecord};
use rangedb_types::Span;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

/// The store that a gateway serves.
#[derive(Clone, Debug)]
pub struct ServedStore {
    pub prefix: Vec<u8>,
    /// Precedes the keys of its clients in native keys.
    pub keys_prefix: Vec<u8>,
    /// Without them, a store that a release before 0.3.0 has restored without its users requires no login.
    pub has_cluster_users: bool,
}

/// The users of a store, prepared for fast checks.
pub struct StorePrincipals {
    served: ServedStore,
    name: Arc<str>,
    records: StoreUsers,
    revision: u64,
    tokens: Tokens,
    /// Made at their first call, because every change of the cluster's records replaces all of them.
    users: HashMap<String, OnceLock<Arc<Principal>>>,
    guest: Arc<Principal>,
}

impl ServedStore {
    fn span(&self, GrantedKeys { key, range_end }: &GrantedKeys) -> Span {
        let native = |key: &[u8]| [&self.keys_prefix[..], key].concat();
        let end = match range_end[..] {
            [] => [native(key), vec![0]].concat(),
            [0] => Span::of_prefix(&self.keys_prefix).end,
            _ => native(range_end),
        };
        // No key is empty, so a zero byte is the first one.
        Span { start: native(if key[..] == [0] { &[] } else { key }), end }
    }

    fn permissions<'a>(&self, grants: impl Iterator<Item = &'a StoreGrant>) -> Permissions {
        Permissions::of_spans(grants.flat_map(|grant| {
            let actions =
                [grant.reads.then_some(Action::Read), grant.writes.then_some(Action::Write)];
            actions.into_iter().flatten().map(|action| (action, self.span(&grant.keys)))
        }))
    }
}

impl StorePrincipals {
    /// `revision` is that of the records.
    pub fn new(served: ServedStore, records: StoreUsers, revision: u64) -> Self {
        let name: Arc<str> = served.prefix.escape_ascii().to_string().into();
        let key =
            records.signing_key.clone().map(|secret| SigningKeyRecord { secret, created_at: 0 });
        let tokens = Tokens::new(&name, key.iter().map(|key| ("store", key)));
        let users = records.users.keys().map(|name| (name.clone(), OnceLock::new())).collect();
        let all =
            [Action::Read, Action::Write].map(|it| (it, Span::of_prefix(&served.keys_prefix)));
        let guest =
            Arc::new(Principal { permissions: Permissions::of_spans(all), ..Principal::default() });
        Self { served, name, records, revision, tokens, users, guest }
    }

    pub const fn records(&self) -> &StoreUsers {
        &self.records
    }

    pub fn prefix(&self) -> &[u8] {
        &self.served.prefix
    }

    pub const fn requires_login(&self) -> bool {
        let records = &self.records;
        records.requires_login
            && (self.served.has_cluster_users
                || records.signing_key.is_some()
                || records.awaits_users)
    }

    pub fn identity(&self, user: &str) -> Identity {
        Identity::OfStore { store: Arc::clone(&self.name), user: user.to_owned() }
    }

    /// The session of a caller that the port has admitted without a token. `common_name` is that of its verified
    /// certificate, or empty. As in etcd, a name that is no user's is recognised, and has no permissions.
    ///
    /// If the store requires a login, a caller without a name gets `Invalid`.
    pub fn without_token(&self, common_name: &str) -> Result<Session, CredentialError> {
        let principal = match (self.requires_login(), common_name) {
            (false, _) => Arc::clone(&self.guest),
            (true, "") => return Err(CredentialError::Invalid),
            (true, name) => self.principal(name).unwrap_or_default(),
        };
        // As in etcd, the common name alone decides.
        let credential = Credential::Certificate { issued_at_ms: 0 };
        let identity = self.identity(common_name);
        Ok(Session { identity, credential, expires_at: 0, principal })
    }

    /// Checks a token. `now` is in Unix seconds. Credentials of the cluster are `Invalid` here.
    pub fn bearer(&self, token: &str, now: u64) -> Result<Session, CredentialError> {
        if self.records.signing_key.is_none() {
            return Err(CredentialError::Invalid);
        }
        let claims = self.tokens.verify(token, now)?;
        self.with_token(&claims.sub, claims.generation, claims.exp)
    }

    /// The same session by the present records. Fails with `Invalid` if the credential was revoked, or with `Expired`.
    pub fn renew(&self, session: &Session, now: u64) -> Result<Session, CredentialError> {
        let user = session.identity.store_user().ok_or(CredentialError::Invalid)?;
        match session.credential {
            Credential::Token { .. } if session.expires_at <= now => Err(CredentialError::Expired),
            Credential::Token { generation, .. } => {
                self.with_token(user, generation, session.expires_at)
            }
            _ => self.without_token(user),
        }
    }

    /// A token for a user whose password was verified against these records. etcd's tokens last as long as they are used,
    /// so it has the longest lifetime.
    pub fn issue_token(&self, user: &str, now: u64) -> Option<String> {
        let generation = self.records.users.get(user)?.generation;
        self.tokens.issue(user, generation, 0, now, now + TOKEN_LIFETIME_MAX.as_secs())
    }

    /// As whom a caller may administer the store; `None` if it may not.
    pub fn author(&self, session: &Session) -> Option<Author> {
        let Some(name) = session.identity.store_user() else {
            return session.permissions().allows_all(Action::Admin).then_some(Author::Cluster);
        };
        if !self.requires_login() && matches!(session.credential, Credential::Certificate { .. }) {
            return Some(Author::Guest);
        }
        let is_root = session.roles().iter().any(|role| role == ROOT);
        is_root.then(|| Author::Root { name: name.to_owned(), generation: session.generation() })
    }

    fn with_token(
        &self,
        user: &str,
        generation: u64,
        expires_at: u64,
    ) -> Result<Session, CredentialError> {
        if generation > self.revision {
            return Err(CredentialError::TooNew);
        }
        let principal = self.principal(user).filter(|it| it.generation == generation);
        let principal = principal.ok_or(CredentialError::Invalid)?;
        let (identity, credential) = (self.identity(user), Credential::Token { generation, id: 0 });
        Ok(Session { identity, credential, expires_at, principal })
    }

    fn principal(&self, name: &str) -> Option<Arc<Principal>> {
        let make = || {
            let UserRecord { roles, generation, rate_limit, .. } = self.records.users[name].clone();
            let permissions = if self.records.has_role(name, ROOT) {
                self.guest.permissions.clone()
            } else {
                let grants = roles.iter().filter_map(|role| self.records.roles.get(role));
                self.served.permissions(grants.flatten())
            };
            Arc::new(Principal { roles, permissions, rate_limit, generation })
        };
        Some(Arc::clone(self.users.get(name)?.get_or_init(make)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Change, Directory, Principals, Rejection, Secret, StoreChange, StoreRejection};
    use rangedb_types::FeatureLevel;

    const LEVEL: FeatureLevel = FeatureLevel::SIXTH;

    fn apply(
        directory: &mut Directory,
        author: Author,
        change: StoreChange,
    ) -> Result<(), Rejection> {
        let change = Change::OfStore { prefix: b"e/".to_vec(), author, change };
        for (key, json) in directory.decide(&change, 5, LEVEL)? {
            directory.update(&key, json.as_deref()).unwrap();
        }
        Ok(())
    }

    fn with_root() -> Directory {
        let mut directory = Directory::default();
        for change in [
            StoreChange::AddUser {
                name: ROOT.into(),
                password_hash: Secret("hash".into()),
                etcd_hash: None,
            },
            StoreChange::GrantRole { user: ROOT.into(), role: ROOT.into() },
            StoreChange::Enable { signing_key: Secret("key".into()) },
        ] {
            apply(&mut directory, Author::Guest, change).unwrap();
        }
        directory
    }

    #[test]
    fn root_has_only_the_keys_of_its_store_and_ends_with_it() {
        let mut directory = with_root();
        let served =
            ServedStore { prefix: "e/".into(), keys_prefix: "e/k".into(), has_cluster_users: true };
        let store = StorePrincipals::new(served, directory.store(b"e/"), 5);
        let token = store.issue_token(ROOT, 1).unwrap();
        let root = store.bearer(&token, 2).unwrap();
        assert_eq!(*root.permissions(), Permissions::new([&"write:e/k".parse().unwrap()]));
        assert_eq!(store.renew(&root, root.expires_at()).unwrap_err(), CredentialError::Expired);
        let cluster = Principals::new(directory.clone(), 5, "e/");
        assert!(cluster.bearer(&token, 2).is_err() && cluster.renew(&root, 2).is_err());
        assert!(!directory.has_admin(LEVEL) && Directory::default().imports(&directory).is_empty());
        for (key, json) in directory.store_removal(b"e/") {
            directory.update(&key, json.as_deref()).unwrap();
        }
        assert_eq!(directory, Directory::default());
    }

    #[test]
    fn a_gateway_with_old_records_cannot_authorise_a_change() {
        let root = |generation| Author::Root { name: ROOT.into(), generation };
        let disable = |author| apply(&mut with_root(), author, StoreChange::Disable);
        for author in [Author::Guest, root(4)] {
            assert_eq!(disable(author), Err(Rejection::OfStore(StoreRejection::Superseded)));
        }
        assert_eq!(disable(root(5)), Ok(()));
    }

    #[test]
    fn the_records_of_a_store_are_limited() {
        let mut directory = with_root();
        let refusal = (0..10).find_map(|number| {
            let (name, password_hash) = (format!("{number}"), Secret("x".repeat(50_000)));
            apply(
                &mut directory,
                Author::Cluster,
                StoreChange::AddUser { name, password_hash, etcd_hash: None },
            )
            .err()
        });
        assert!(matches!(refusal, Some(Rejection::TooMany { .. })));
        apply(&mut directory, Author::Cluster, StoreChange::DeleteUser { name: "0".into() })
            .unwrap();
    }
}
