//! Access control: users, roles, API keys, and what they may do.
//!
//! This crate defines the stored records, the rules for their changes and the formats of tokens and API keys, and makes
//! every decision about a permission. Time and randomness are arguments. Invariants: a span of keys is permitted as a
//! whole or not at all; no secret appears in `Debug` output.

mod action;
mod api_key;
mod change;
mod directory;
mod endings;
mod identity;
mod password;
mod permissions;
mod principals;
mod records;
mod store;
mod store_principals;
mod token;

pub use action::{Action, InvalidAction};
pub use api_key::{API_KEY_PREFIX, ApiKey};
pub use change::{Change, Rejection};
pub use directory::{CorruptRecord, Directory, RecordChange};
pub use identity::{Identity, InvalidIdentity};
pub use password::{
    InvalidPassword, PASSWORD_BYTES_MAX, PASSWORD_BYTES_MIN, hash_for_etcd, hash_password,
    hash_store_password, verify_password,
};
pub use permissions::Permissions;
pub use principals::{Principals, Session};
pub use records::{
    ADMIN_ROLE, AUTH_PREFIX, ApiKeyRecord, BUILT_IN_ROLES, DESCRIPTION_BYTES_MAX, GRANTS_MAX,
    Grant, InvalidGrant, NAME_BYTES_MAX, ROLES_OF_ONE_MAX, RoleRecord, Secret, SigningKeyRecord,
    UserRecord, is_valid_name,
};
pub use store::{
    Author, GrantedKeys, ROOT, STORE_LOGINS, StoreChange, StoreGrant, StoreRejection, StoreUsers,
};
pub use store_principals::{ServedStore, StorePrincipals};
pub use token::{CredentialError, TOKEN_LIFETIME, TOKEN_LIFETIME_MAX};
