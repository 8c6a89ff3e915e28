//! Programs keep working: nothing that a release offered disappears (`docs/reference/compatibility.md`).
//!
//! `released` opens the data of earlier releases. Each other module derives one part of today's interface and compares
//! it with a list in `recorded/`.

#![allow(clippy::disallowed_methods, reason = "tests use the real machine")]

mod cli_json;
mod commands;
mod deprecated;
mod full_answers;
mod json;
mod proto;
mod python_client;
mod record;
mod released;
mod rest;
mod rust_client;
mod settings;
