//! Keeps pages of other sites away from the database.
//!
//! A browser lets any page send requests to any address, also to one that only its user can reach. Unless its origin
//! is listed (`cors`), a page cannot read the answers; but the request itself would already write.
//!
//! Invariants: programs that are not browsers are never refused because of the headers `Origin` and `Sec-Fetch-Site`,
//! which they do not send; a server that listens on loopback only accepts no other names than its [`AllowedHosts`] from
//! any client, and other servers without logins accept none from browsers.

use super::cors::ListedOrigin;
use super::problem::Problem;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use rangedb_service::http::{AllowedHosts, host_of};
use rangedb_types::text::excerpt;

/// What the check knows about a port.
#[derive(Clone)]
pub struct GuardedPort {
    pub hosts: AllowedHosts,
    /// The server listens on loopback only.
    pub is_loopback: bool,
}

/// Refuses requests that other sites caused.
pub async fn guard(State(port): State<GuardedPort>, request: Request, next: Next) -> Response {
    if let Err(problem) = check(&request, &port) {
        return problem.into_response();
    }
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    // Without these, a browser may run a stored value as a page or a script, and caches may keep it.
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

fn check(request: &Request, port: &GuardedPort) -> Result<(), Problem> {
    let host = host_of(request);
    // The setting `cors_origins` has the origin, which a page cannot choose.
    let is_listed = request.extensions().get::<ListedOrigin>().is_some();
    if !is_listed {
        check_origin(host, request.headers())?;
    }
    let foreign_host =
        |message| Problem::new(StatusCode::MISDIRECTED_REQUEST, "foreign_host", message);
    if port.is_loopback && !port.hosts.contains(host) {
        let host = excerpt(host.as_bytes());
        return Err(foreign_host(format!(
            "this server listens on loopback and accepts only `localhost` and IP addresses as host name, not \
             `{host}`: anybody can let a name point here. A proxy must send `Host: localhost`, or a name in the \
             setting `http_hosts`"
        )));
    }
    if is_listed { Ok(()) } else { port.hosts.check_browser(request).map_err(foreign_host) }
}

fn check_origin(host: &str, headers: &HeaderMap) -> Result<(), Problem> {
    let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let is_own_origin = text("origin").is_none_or(|origin| {
        // A proxy that replaces the host names the first one. A page of another site cannot send these headers.
        let proxied = text("x-forwarded-host").and_then(|hosts| hosts.split(',').next());
        let hosts = [Some(host), proxied, text("forwarded").and_then(forwarded_host)];
        hosts.into_iter().flatten().any(|host| is_origin_of(origin, host.trim()))
    });
    // Browsers send this header only over HTTPS and to loopback. Unlike the host, proxies leave it unchanged.
    let is_own_page = match text("sec-fetch-site") {
        Some("same-origin") => true,
        None | Some("none") => is_own_origin,
        Some(_) => false,
    };
    if !is_own_page {
        let message = "pages of other sites must not use the database; let their server call it, or list their \
                       origin in the setting `cors_origins`. A proxy that replaces Host must send the original one as X-Forwarded-Host";
        return Err(Problem::new(StatusCode::FORBIDDEN, "foreign_origin", message));
    }
    Ok(())
}

/// The host that the first proxy names in the header `Forwarded` (RFC 7239).
fn forwarded_host(proxies: &str) -> Option<&str> {
    let pairs = proxies.split(',').next()?.split(';');
    let mut pairs = pairs.filter_map(|pair| pair.trim().split_once('='));
    pairs
        .find(|(name, _)| name.eq_ignore_ascii_case("host"))
        .map(|(_, host)| host.trim_matches('"'))
}

/// An origin leaves out the default port of its scheme; a host may have it.
fn is_origin_of(origin: &str, host: &str) -> bool {
    let (scheme, of_page) = origin.split_once("://").unwrap_or_default();
    let default_port = if scheme == "https" { ":443" } else { ":80" };
    let host = host.strip_suffix(default_port).unwrap_or(host);
    !host.is_empty() && of_page.eq_ignore_ascii_case(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_accepted(headers: &[(&'static str, &'static str)], is_loopback: bool) -> bool {
        let headers = headers.iter().map(|(name, value)| {
            (header::HeaderName::from_static(name), HeaderValue::from_static(value))
        });
        let mut request = Request::default();
        *request.headers_mut() = headers.collect();
        check(&request, &GuardedPort { hosts: AllowedHosts::default(), is_loopback }).is_ok()
    }

    #[test]
    fn requests_of_foreign_pages_are_refused() {
        const HOST: (&str, &str) = ("host", "127.0.0.1:8080");
        for (name, value, accepted) in [
            ("accept", "*/*", true),
            ("origin", "http://127.0.0.1:8080", true),
            ("origin", "http://127.0.0.1:3000", false),
            ("origin", "https://evil.example", false),
            ("origin", "null", false),
            ("origin", "", false),
            ("sec-fetch-site", "none", true),
            ("sec-fetch-site", "same-origin", true),
            ("sec-fetch-site", "same-site", false),
            ("sec-fetch-site", "cross-site", false),
        ] {
            assert_eq!(is_accepted(&[HOST, (name, value)], true), accepted, "{name}: {value}");
            assert_eq!(is_accepted(&[HOST, (name, value)], false), accepted, "{name}: {value}");
        }
        assert!(!is_accepted(&[("origin", "http://")], false), "without a host");
    }

    #[test]
    fn a_page_behind_a_proxy_is_no_foreign_page() {
        const PAGE: (&str, &str) = ("origin", "https://shop.example");
        for (header, accepted) in [
            (("sec-fetch-site", "same-origin"), true),
            (("x-forwarded-host", "shop.example, inner.example"), true),
            (("x-forwarded-host", "shop.example:443"), true),
            (("forwarded", "for=10.0.0.1;Host=\"shop.example\", host=inner.example"), true),
            (("x-forwarded-host", "shop.example:8443"), false),
            (("x-forwarded-host", "db.example"), false),
            (("sec-fetch-site", "none"), false),
            (("sec-fetch-site", "same-site"), false),
        ] {
            let headers = [("host", "localhost"), PAGE, header];
            assert_eq!(is_accepted(&headers, true), accepted, "{header:?}");
            let headers = [("host", "shop.example"), PAGE, header];
            assert!(!is_accepted(&headers, true), "{header:?}");
        }
    }

    /// A page can let its own name point to loopback; then the browser takes both for the same origin.
    #[test]
    fn a_server_on_loopback_has_no_name_of_others() {
        for (host, accepted) in [
            ("localhost:8080", true),
            ("LOCALHOST", true),
            ("db.localhost:8080", true),
            ("127.0.0.1:8080", true),
            ("[::1]:8080", true),
            ("evil.example:8080", false),
            ("localhost.evil.example", false),
            ("127.0.0.1.evil.example", false),
        ] {
            assert_eq!(is_accepted(&[("host", host)], true), accepted, "{host}");
            assert!(is_accepted(&[("host", host)], false), "{host}");
        }
        assert!(is_accepted(&[], true), "HTTP/1.0 needs no host, and browsers always send one");
    }
}
