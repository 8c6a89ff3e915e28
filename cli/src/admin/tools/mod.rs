//! Commands for administrators that are typed without `admin`, such as `rangedb-cli cert`.

pub mod auth;
pub mod cert;
pub mod health;
pub mod login;
pub mod migrate;
