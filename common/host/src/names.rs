//! Looks up host names with the system's resolver, which waits 5 s for each name server that is silent.
//!
//! That is longer than most calls last. So a lookup runs on a thread of its own and outlives its caller, and the next
//! caller finds its result. Like the resolver's configuration, the results belong to the whole process.
//!
//! Invariants: a name has at most one running lookup; an earlier result is used only while a lookup is overdue.

use crate::host::current;
use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::{BoxFuture, Shared};
use rangedb_types::distance::ANSWER_TIMEOUT_MIN;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// A name server that works has answered by then.
const OVERDUE_AFTER: Duration = ANSWER_TIMEOUT_MIN;
/// Shorter than the time for a connection, so that its error names the cause.
const FIRST_RESULT_TIMEOUT: Duration = Duration::from_millis(1500);
/// With a further name, all results are forgotten.
const NAMES_MAX: usize = 4096;

static NAMES: Mutex<BTreeMap<String, Name>> = Mutex::new(BTreeMap::new());

/// Addresses with port 0, or the resolver's message.
type LookupResult = Result<Vec<SocketAddr>, String>;

#[derive(Default)]
struct Name {
    /// A failure does not replace addresses: it may only mean that all name servers are silent.
    last: Option<LookupResult>,
    running: Option<Lookup>,
}

#[derive(Clone)]
struct Lookup {
    began: Instant,
    result: Shared<oneshot::Receiver<LookupResult>>,
}

/// The addresses of a host name on the real machine, with port 0. If a first lookup is slow, this fails with
/// `TimedOut`, and a later call gets the result.
pub fn addresses_of(host: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
    let begun = begin_lookup(host);
    Box::pin(async move {
        let (lookup, last) = begun?;
        let wait = match last {
            Some(_) => OVERDUE_AFTER.saturating_sub(lookup.began.elapsed()),
            None => FIRST_RESULT_TIMEOUT,
        };
        match timeout(wait, lookup.result).await.ok().and_then(Result::ok).or(last) {
            Some(result) => result.map_err(io::Error::other),
            None => Err(io::Error::new(ErrorKind::TimedOut, "no name server has answered in time")),
        }
    })
}

/// Begins the first lookup of a host name at once. The future waits for it up to `limit`, and may be dropped. A caller
/// that connects only once awaits it first; the connection reports a failure.
pub fn look_up(host: &str, limit: Duration) -> BoxFuture<'static, ()> {
    let is_name = !host.is_empty() && host.trim_matches(['[', ']']).parse::<IpAddr>().is_err();
    let is_needed =
        is_name && current().is_none() && names().get(host).is_none_or(|it| it.last.is_none());
    let begun = is_needed.then(|| begin_lookup(host));
    Box::pin(async move {
        if let Some(Ok((lookup, _))) = begun {
            let _ended = timeout(limit, lookup.result).await;
        }
    })
}

fn names() -> MutexGuard<'static, BTreeMap<String, Name>> {
    NAMES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the running lookup, which may be a new one, and the last result.
fn begin_lookup(host: &str) -> io::Result<(Lookup, Option<LookupResult>)> {
    let mut names = names();
    if names.len() >= NAMES_MAX && !names.contains_key(host) {
        names.retain(|_, name| name.running.is_some());
        if names.len() >= NAMES_MAX {
            return Err(io::Error::other("too many names are being looked up"));
        }
    }
    let name = names.entry(host.to_owned()).or_default();
    if let Some(lookup) = &name.running {
        return Ok((lookup.clone(), name.last.clone()));
    }
    let ((sender, result), host) = (oneshot::channel(), host.to_owned());
    // Not on the runtime's pool, for which the end of a program would wait.
    let thread = std::thread::Builder::new().name("lookup".to_owned());
    thread.spawn(move || drop(sender.send(run_lookup(host))))?;
    let lookup = Lookup { began: Instant::now(), result: result.shared() };
    name.running = Some(lookup.clone());
    Ok((lookup, name.last.clone()))
}

fn run_lookup(host: String) -> LookupResult {
    let found = (host.as_str(), 0_u16).to_socket_addrs();
    let result: LookupResult = found.map(Iterator::collect).map_err(|error| error.to_string());
    let mut names = names();
    let name = names.entry(host).or_default();
    name.running = None;
    if result.is_ok() || !matches!(name.last, Some(Ok(_))) {
        name.last = Some(result.clone());
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lookup_that_nobody_awaits_leaves_its_result_for_an_overdue_one() {
        drop(look_up("localhost", Duration::ZERO));
        assert!(names().contains_key("localhost"));
        look_up("localhost", Duration::from_secs(60)).await;
        let (_silent, result) = oneshot::channel();
        let lookup = Lookup { began: Instant::now(), result: result.shared() };
        names().get_mut("localhost").unwrap().running = Some(lookup);
        let addresses = addresses_of("localhost").await.unwrap();
        assert!(addresses.iter().any(|address| address.ip().is_loopback()), "{addresses:?}");
    }

    #[test]
    fn an_address_is_not_looked_up() {
        for host in ["127.0.0.1", "[::1]", ""] {
            drop(look_up(host, Duration::ZERO));
            assert!(!names().contains_key(host), "{host}");
        }
    }
}
