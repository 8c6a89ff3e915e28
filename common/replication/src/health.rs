//! What an administrator must know about links and exports.

use crate::export::Export;
use crate::link::Link;
use rangedb_types::Timestamp;

/// What needs an administrator at the oracle's time `now`, as sentences.
#[must_use]
pub fn warnings(links: &[Link], exports: &[Export], now: Timestamp) -> Vec<String> {
    let failing = links.iter().filter(|link| !link.progress.error.is_empty());
    let failing = failing.map(|link| format!("link `{}`: {}", link.name, link.progress.error));
    let expired = exports.iter().filter(|export| !export.is_held(now));
    let expired = expired.map(|it| format!("export `{}` no longer keeps versions", it.name));
    failing.chain(expired).collect()
}
