//! What users rely on across releases (`docs/reference/compatibility.md`).
//!
//! `released` opens the data of earlier releases. `cli_json` and `rest` compare today's JSON with the lists in
//! `recorded/`, which `programs/` compares with those of the previous release.

#![allow(clippy::disallowed_methods, reason = "tests use the real machine")]

mod cli_json;
mod full_answers;
mod json;
mod record;
mod released;
mod rest;
