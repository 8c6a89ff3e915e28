//! Checks the length of passwords, and hashes them with Argon2id (RFC 9106). Hashing takes about 20 ms and 19 MiB:
//! callers run few of these functions at the same time, and never on a thread that serves connections.

use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher as _, PasswordVerifier as _};
use argon2::{Algorithm, Argon2, Params, Version};
use std::sync::OnceLock;

pub const PASSWORD_BYTES_MIN: usize = 8;
/// Longer ones would only cost time.
pub const PASSWORD_BYTES_MAX: usize = 1024;

/// The smaller of the two settings that OWASP recommends: 19 MiB, 2 passes, 1 lane.
const MEMORY_KIB: u32 = 19 << 10;
const PASSES: u32 = 2;

/// The default of etcd.
const BCRYPT_COST: u32 = 10;

/// The password cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a password has {PASSWORD_BYTES_MIN} to {PASSWORD_BYTES_MAX} bytes")]
pub struct InvalidPassword;

fn argon2() -> Argon2<'static> {
    let params = Params::new(MEMORY_KIB, PASSES, 1, None).expect("the parameters are valid");
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
}

/// The text to store for a password, with its parameters and salt. Refuses a password that is too short or too long.
pub fn hash_password(password: &str, salt: u128) -> Result<String, InvalidPassword> {
    if password.len() < PASSWORD_BYTES_MIN {
        return Err(InvalidPassword);
    }
    hash_store_password(password, salt)
}

/// [`hash_password`] for the user of an etcd store, whose password may be as short as in etcd.
pub fn hash_store_password(password: &str, salt: u128) -> Result<String, InvalidPassword> {
    if password.len() > PASSWORD_BYTES_MAX {
        return Err(InvalidPassword);
    }
    let hash = argon2().hash_password_with_salt(password.as_bytes(), &salt.to_be_bytes());
    Ok(hash.map_err(|_| InvalidPassword)?.to_string())
}

/// The hash of a store user's password that etcd can check, for snapshots.
pub fn hash_for_etcd(password: &str, salt: u128) -> Result<String, InvalidPassword> {
    let hash = bcrypt::hash_with_salt(password, BCRYPT_COST, salt.to_be_bytes());
    Ok(hash.map_err(|_| InvalidPassword)?.to_string())
}

/// True if the password belongs to the stored text. Without one the same work is done, so that the time of a login does
/// not tell whether a user exists.
pub fn verify_password(password: &str, stored: Option<&str>) -> bool {
    static OTHER: OnceLock<String> = OnceLock::new();
    let other = OTHER.get_or_init(|| hash_password("no password", 1).unwrap_or_default());
    let is_known = stored.is_some();
    let matches = PasswordHash::new(stored.unwrap_or(other))
        .is_ok_and(|hash| argon2().verify_password(password.as_bytes(), &hash).is_ok());
    matches && is_known && password.len() <= PASSWORD_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_right_password_of_an_existing_user_matches() {
        let hash = hash_password("correct horse", 7).unwrap();
        assert!(verify_password("correct horse", Some(&hash)));
        assert!(!verify_password("correct horsf", Some(&hash)));
        assert!(!verify_password("no password", None));
        assert!(!verify_password("correct horse", Some("damaged")));
        assert_ne!(hash_password("correct horse", 8).unwrap(), hash);
        assert_eq!(hash_password("short", 1), Err(InvalidPassword));
        assert_eq!(hash_password(&"x".repeat(1025), 1), Err(InvalidPassword));
    }
}
