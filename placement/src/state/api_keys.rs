//! Keeps expired API keys from using up the limit of keys. Belongs to feature level 5.
//!
//! An expired key stays while there is room, so that its caller is told why it is refused.

use super::State;
use rangedb_auth::{Change, RecordChange, Rejection};
use rangedb_types::FeatureLevel;

impl State {
    /// Decides a change of the directory. At the limit, a new API key replaces the one that expired first.
    pub(super) fn decide_auth(&self, change: &Change) -> Result<Vec<RecordChange>, Rejection> {
        let (revision, level) = (self.revision() + 1, self.levels.active);
        let decided = self.auth.decide(change, revision, level);
        let (Change::CreateApiKey { key, .. }, Err(Rejection::TooMany { .. })) = (change, &decided)
        else {
            return decided;
        };
        let expired =
            self.auth.api_keys().filter(|(_, it)| (1..=key.created_at).contains(&it.expires_at));
        let first = expired.min_by_key(|(_, it)| it.expires_at);
        let Some((id, _)) = first.filter(|_| level >= FeatureLevel::FIFTH) else {
            return decided;
        };
        let mut changes =
            self.auth.decide(&Change::DeleteApiKey { id: id.to_owned() }, revision, level)?;
        let mut rest = self.auth.clone();
        for (name, record) in &changes {
            rest.update(name, record.as_deref()).expect("the directory can read what it wrote");
        }
        changes.extend(rest.decide(change, revision, level)?);
        Ok(changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_auth::{ApiKeyRecord, Secret};

    fn record(created_at: u64, expires_at: u64) -> ApiKeyRecord {
        ApiKeyRecord {
            secret_hash: Secret(String::new()),
            roles: vec!["reader".to_owned()],
            description: String::new(),
            created_at,
            expires_at,
            rate_limit: 0,
            first_admin: None,
        }
    }

    #[test]
    fn expired_api_keys_do_not_use_up_the_limit() {
        let mut state = State::default();
        // The first key never expires.
        for number in 0..10_000 {
            let json = serde_json::to_string(&record(0, number * 10)).unwrap();
            state.auth.update(&format!("_/auth/api_keys/k{number}"), Some(&json)).unwrap();
        }
        let create = |now| Change::CreateApiKey { id: "new".to_owned(), key: record(now, 0) };
        state.levels.active = FeatureLevel::FOURTH;
        assert!(state.change_auth(&create(500)).is_err(), "older members refuse it");
        state.levels.active = FeatureLevel::FIFTH;
        assert!(state.change_auth(&create(9)).is_err(), "no key has expired");
        let changes = state.change_auth(&create(500)).unwrap();
        let kept: Vec<_> = changes.iter().map(|it| (it.0.as_str(), it.1.is_some())).collect();
        assert_eq!(kept, [("_/auth/api_keys/k1", false), ("_/auth/api_keys/new", true)]);
    }
}
