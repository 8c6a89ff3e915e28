//! The file with the tokens of logins. Invariants: only its owner can read the file; a token is only used for the
//! gateways that were named at the login.

use crate::support::clock::unix_now;
use crate::support::exit::{Exit, Failure};
use crate::support::files::{self, Access};
use crate::support::user_file::own_folder;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// A token of one gateway.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    pub user: String,
    pub token: String,
    /// Unix time in seconds.
    pub expires_at: u64,
}

/// The file with all logins, by the address of the gateway.
pub struct LoginFile {
    path: PathBuf,
    pub logins: BTreeMap<String, Login>,
}

impl LoginFile {
    /// Opens the file of the user who runs the command.
    pub fn open() -> Result<Self, Failure> {
        let message = "no folder for the login; set HOME or XDG_CONFIG_HOME";
        Self::at(path().ok_or_else(|| Failure::usage(message))?)
    }

    fn at(path: PathBuf) -> Result<Self, Failure> {
        let logins = match std::fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text).map_err(|_| {
                Failure::other(format!("{} is damaged; delete it and log in", path.display()))
            })?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => {
                return Err(Failure::other(format!("cannot read {}: {error}", path.display())));
            }
        };
        Ok(Self { path, logins })
    }

    pub fn find(&self, gateways: &[String]) -> Option<&Login> {
        gateways.iter().find_map(|gateway| self.logins.get(gateway))
    }

    /// The token for these gateways.
    pub fn token(&self, gateways: &[String], now: u64) -> Result<Option<&str>, Failure> {
        match self.find(gateways) {
            Some(Login { user, expires_at, .. }) if *expires_at <= now => {
                let message = format!(
                    "the login of {user} has expired; log in again: rangedb-cli login --user {user}"
                );
                Err(Failure::new(Exit::Refused, message))
            }
            login => Ok(login.map(|login| login.token.as_str())),
        }
    }

    pub fn save(&self) -> Result<(), Failure> {
        let text = serde_json::to_vec_pretty(&self.logins).map_err(std::io::Error::from)?;
        files::write(&self.path, &text, Access::Owner)
    }
}

/// `rangedb/login.json` in the configuration folder of the user, if there is one.
fn path() -> Option<PathBuf> {
    Some(own_folder("XDG_CONFIG_HOME", ".config")?.join("login.json"))
}

/// The token of the last login at these gateways, if there is one.
pub fn token(gateways: &[String]) -> Result<Option<String>, Failure> {
    // Services often have no such folder.
    let Some(path) = path() else { return Ok(None) };
    Ok(LoginFile::at(path)?.token(gateways, unix_now())?.map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_kept_for_its_gateways_until_it_expires() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("rangedb/login.json");
        let mut file = LoginFile::at(path.clone()).unwrap();
        let login = Login { user: "alice".into(), token: "t".into(), expires_at: 100 };
        file.logins.insert("a:1".to_owned(), login);
        file.save().unwrap();
        let file = LoginFile::at(path).unwrap();
        let gateways = |list: &[&str]| list.iter().map(|&one| one.to_owned()).collect::<Vec<_>>();
        assert_eq!(file.token(&gateways(&["b:1", "a:1"]), 99).unwrap(), Some("t"));
        assert_eq!(file.token(&gateways(&["b:1"]), 99).unwrap(), None);
        let expired = file.token(&gateways(&["a:1"]), 100).unwrap_err();
        assert_eq!(expired.exit, Exit::Refused);
        assert!(expired.message.contains("rangedb-cli login --user alice"), "{expired}");
    }
}
