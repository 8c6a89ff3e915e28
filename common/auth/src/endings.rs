//! The credentials that have ended although a user with their name exists. Feature level 6.
//!
//! A certificate names only its user, so the time at which a user was deleted is kept, and earlier certificates are
//! refused. A token that was logged out is listed until it expires. At their limits both lists give way to a coarser
//! rule that ends more credentials, never fewer.

use crate::change::{Change, Rejection, put};
use crate::directory::{Directory, RecordChange};
use crate::records::{DELETED_USERS, LOGOUTS, USERS, UserRecord};

/// Not counting the names that are in use again.
const DELETED_USERS_MAX: usize = 1_000;
/// Has the last deletion among the names that were forgotten. It applies to users that are created afterwards.
const FORGOTTEN: &str = "*";
const LOGOUTS_MAX: usize = 10_000;
const LOGOUTS_OF_USER_MAX: usize = 100;

fn logout_name(user: &str, token_id: u64, expires_at: u64) -> String {
    format!("{user}/{expires_at}-{token_id:x}")
}

impl Directory {
    /// True if a user with this name was deleted after the certificate was issued.
    pub(crate) fn is_of_deleted_user(&self, user: &str, issued_at_ms: u64) -> bool {
        self.deleted_users.get(user).is_some_and(|deleted_at_ms| issued_at_ms <= *deleted_at_ms)
    }

    pub(crate) fn is_logged_out(&self, user: &str, token_id: u64, expires_at: u64) -> bool {
        !self.logouts.is_empty()
            && self.logouts.contains_key(&logout_name(user, token_id, expires_at))
    }

    /// Ends the certificates of a name up to a Unix time.
    pub(crate) fn end_certificates(&self, name: &str, at_ms: u64) -> Vec<RecordChange> {
        let later = |name: &str, at_ms: u64| {
            let known = self.deleted_users.get(name).copied().unwrap_or(0);
            put(DELETED_USERS, name, &at_ms.max(known))
        };
        let mut changes = vec![later(name, at_ms)];
        let is_unused = |it: &str| it != name && it != FORGOTTEN && self.user(it).is_none();
        let unused = self.deleted_users.iter().filter(|(it, _)| is_unused(it));
        if name != FORGOTTEN
            && unused.clone().count() >= DELETED_USERS_MAX
            && let Some((oldest, at_ms)) = unused.min_by_key(|(_, at_ms)| **at_ms)
        {
            changes.extend([(format!("{DELETED_USERS}{oldest}"), None), later(FORGOTTEN, *at_ms)]);
        }
        changes
    }

    /// For a new user, whose name may be one that was forgotten.
    pub(crate) fn end_forgotten_certificates(&self, name: &str) -> Option<RecordChange> {
        let at_ms = self.deleted_users.get(FORGOTTEN)?;
        (!self.deleted_users.contains_key(name)).then(|| put(DELETED_USERS, name, at_ms))
    }

    /// The deletions of `source` that this directory lacks, except for the names of its own users.
    pub fn missing_deletions(&self, source: &Self) -> Vec<Change> {
        let deletions = source.deleted_users.iter().filter(|(name, at_ms)| {
            self.user(name).is_none() && self.deleted_users.get(*name) < Some(*at_ms)
        });
        deletions
            .map(|(name, at_ms)| Change::EndCertificates { name: name.clone(), at_ms: *at_ms })
            .collect()
    }

    /// Ends one token, and forgets those that have expired by `now`. At a limit, all tokens of the user end.
    pub(crate) fn log_out(
        &self,
        name: &str,
        (token_id, expires_at): (u64, u64),
        now: u64,
        revision: u64,
    ) -> Result<Vec<RecordChange>, Rejection> {
        let user = self.user(name).ok_or_else(|| Rejection::UnknownUser(name.to_owned()))?;
        let is_own = |logout: &str| logout.split('/').next() == Some(name);
        let valid = self.logouts.iter().filter(|(_, expires_at)| **expires_at > now);
        let is_full = valid.clone().count() >= LOGOUTS_MAX
            || valid.filter(|(logout, _)| is_own(logout)).count() >= LOGOUTS_OF_USER_MAX;
        let own = logout_name(name, token_id, expires_at);
        let needless = self.logouts.iter().filter(|(logout, expires_at)| {
            **logout != own && (**expires_at <= now || (is_full && is_own(logout)))
        });
        let ending = if is_full {
            put(USERS, name, &UserRecord { generation: revision, ..user.clone() })
        } else {
            put(LOGOUTS, &own, &expires_at)
        };
        Ok(needless
            .map(|(logout, _)| (format!("{LOGOUTS}{logout}"), None))
            .chain([ending])
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::FeatureLevel;

    fn apply(directory: &mut Directory, changes: Vec<RecordChange>) {
        for (key, json) in changes {
            directory.update(&key, json.as_deref()).unwrap();
        }
    }

    fn create(directory: &mut Directory, name: &str) {
        let change = Change::PutUser {
            name: name.to_owned(),
            password_hash: None,
            roles: None,
            rate_limit: None,
            create: true,
            if_generation: None,
        };
        let changes = directory.decide(&change, 1, FeatureLevel::SIXTH).unwrap();
        apply(directory, changes);
    }

    #[test]
    fn the_certificates_of_a_forgotten_name_stay_invalid_also_after_a_restore() {
        let mut directory = Directory::default();
        create(&mut directory, "old");
        for number in 1..=DELETED_USERS_MAX as u64 + 5 {
            let changes = directory.end_certificates(&number.to_string(), number);
            apply(&mut directory, changes);
        }
        assert_eq!(directory.deleted_users.len(), DELETED_USERS_MAX + 1);
        let mut restored = Directory::default();
        for change in restored.missing_deletions(&directory) {
            let changes = restored.decide(&change, 1, FeatureLevel::SIXTH).unwrap();
            apply(&mut restored, changes);
        }
        assert_eq!(restored.deleted_users, directory.deleted_users);
        create(&mut directory, "2");
        assert!(directory.is_of_deleted_user("2", 2) && !directory.is_of_deleted_user("2", 6));
        assert!(!directory.is_of_deleted_user("old", 0));
    }

    #[test]
    fn too_many_logouts_end_all_tokens_of_the_user() {
        let mut directory = Directory::default();
        create(&mut directory, "ann");
        let mut log_out = |token, now| {
            let changes = directory.log_out("ann", token, now, 7).unwrap();
            apply(&mut directory, changes);
            (directory.logouts.len(), directory.user("ann").unwrap().generation)
        };
        assert_eq!(log_out((0, 10), 5), (1, 1));
        for id in 1..=LOGOUTS_OF_USER_MAX {
            assert_eq!(log_out((id as u64, 20), 10), (id, 1));
        }
        assert_eq!(log_out((0, 20), 10), (0, 7));
    }
}
