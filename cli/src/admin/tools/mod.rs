//! DESCRIBE THIS ROOM.

pub mod auth;
pub mod cert;
pub mod health;
pub mod login;
pub mod migrate;
