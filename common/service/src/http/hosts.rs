//! Which host names a browser may use for a port without TLS, where nobody logs in.
//!
//! A page can let its own name point to any address that its browser reaches, such as a forwarded port (DNS rebinding).
//! The browser then takes the server for the page's own, and only `Host` shows the difference. With TLS the certificate
//! does not fit the page's name. Programs choose their server themselves, and use any name of it.
//!
//! Invariant: a page cannot make its browser pass for a program by the headers that scripts may set.

use crate::grpc::ConnectionInfo;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use rangedb_types::text::excerpt;
use std::net::Ipv4Addr;
use std::sync::Arc;

/// `localhost`, IP addresses, and the names that an administrator has listed.
#[derive(Clone, Debug, Default)]
pub struct AllowedHosts(Arc<[String]>);

impl AllowedHosts {
    /// Fails at the first text that is not a host name.
    pub fn new(names: &[String]) -> Result<Self, String> {
        let parse = |text: &String| {
            let name = text.strip_suffix('.').unwrap_or(text);
            let is_valid = |it: u8| it.is_ascii_alphanumeric() || b"-._".contains(&it);
            if name.is_empty() || !name.bytes().all(is_valid) {
                return Err(format!(
                    "`{}` is not a host name; list each without a scheme, a port or `*`, for example db.example",
                    excerpt(text.as_bytes())
                ));
            }
            Ok(name.to_ascii_lowercase())
        };
        names.iter().map(parse).collect::<Result<_, _>>().map(Self)
    }

    /// True if no page elsewhere can have this host, which may have a port. Browsers always send one.
    pub fn contains(&self, host: &str) -> bool {
        let name = host.split(':').next().unwrap_or_default().to_ascii_lowercase();
        let is_local = name == "localhost" || name.ends_with(".localhost");
        let is_address = host.starts_with('[') || name.parse::<Ipv4Addr>().is_ok();
        let name = name.strip_suffix('.').unwrap_or(&name);
        host.is_empty() || is_local || is_address || self.0.iter().any(|listed| listed == name)
    }

    /// Refuses a request that a browser has sent without TLS to a host that is not allowed.
    pub fn check_browser(&self, request: &Request) -> Result<(), String> {
        let is_encrypted =
            request.extensions().get::<ConnectionInfo>().is_some_and(|it| it.is_encrypted);
        if is_encrypted || !is_browser(request.headers()) || self.contains(host_of(request)) {
            return Ok(());
        }
        Err(format!(
            "this server has no logins, so a browser may use only `localhost` and IP addresses as host name, not `{}`: \
             anybody can let a name point here. A gateway also accepts the names in its setting `http_hosts`",
            excerpt(host_of(request).as_bytes())
        ))
    }

    /// Applies [`Self::check_browser`] to these routes.
    pub fn protect(&self, routes: Router) -> Router {
        routes.route_layer(from_fn_with_state(self.clone(), guard))
    }
}

async fn guard(State(hosts): State<AllowedHosts>, request: Request, next: Next) -> Response {
    match hosts.check_browser(&request) {
        Ok(()) => next.run(request).await,
        Err(why) => (StatusCode::MISDIRECTED_REQUEST, why + "\n").into_response(),
    }
}

/// The authority of the URI; HTTP/1 has it in the header `Host` instead. Empty if there is none.
pub fn host_of(request: &Request) -> &str {
    let header = || request.headers().get("host").map(|it| it.to_str().unwrap_or("?"));
    request.uri().authority().map(|it| it.as_str()).or_else(header).unwrap_or_default()
}

/// Over plain HTTP, a page's GET for its own origin has neither `Origin` nor `Sec-Fetch-Site`, and some browsers let it
/// replace `User-Agent`. It may also replace `Accept-Language`, but cannot leave it out.
fn is_browser(headers: &HeaderMap) -> bool {
    let has = |name| headers.contains_key(name);
    let text = |name| headers.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default();
    // Programs begin with `Mozilla/`, too, but name no engine.
    let names_engine = ["AppleWebKit/", "Gecko/"].iter().any(|it| text("user-agent").contains(it));
    // The `fetch` of Node.js and Deno accepts any language. Scripts cannot set these two headers; browsers send the
    // first only with `Sec-Fetch-Site`, and offer Brotli only where they send that.
    let is_runtime = || has("sec-fetch-mode") || text("accept-encoding").contains("br");
    has("origin")
        || has("sec-fetch-site")
        || names_engine
        || (has("accept-language") && !is_runtime())
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;

    const GZIP: (&str, &str) = ("accept-encoding", "gzip, deflate");
    const ANY_LANGUAGE: (&str, &str) = ("accept-language", "*");

    fn request(host: &str, headers: &[(&str, &str)]) -> Request {
        let request = Request::builder().header("host", host);
        let request = headers.iter().fold(request, |it, (name, value)| it.header(*name, *value));
        request.body(Body::empty()).unwrap()
    }

    #[test]
    fn programs_may_use_any_name_and_browsers_may_not() {
        let is_accepted = |headers| {
            AllowedHosts::default().check_browser(&request("db.example", headers)).is_ok()
        };
        for program in [
            &[("user-agent", "kube-probe/1.34")][..],
            &[("user-agent", "python-requests/2.32"), GZIP],
            &[("user-agent", "Mozilla/5.0 (Windows NT 10.0; en-US) PowerShell/7.4.1")],
            &[("user-agent", "node"), ANY_LANGUAGE, GZIP, ("sec-fetch-mode", "cors")],
            &[("user-agent", "Deno/2.1"), ANY_LANGUAGE, ("accept-encoding", "gzip,br")],
        ] {
            assert!(is_accepted(program), "{program:?}");
        }
        for browser in [
            &[("user-agent", "Mozilla/5.0 (X11; rv:140.0) Gecko/20100101 Firefox/140.0")][..],
            &[("user-agent", "node"), ANY_LANGUAGE, GZIP],
            &[("user-agent", "curl/8"), ("accept-language", ""), GZIP],
            &[("origin", "http://db.example")],
            &[("sec-fetch-mode", "cors"), ("sec-fetch-site", "same-origin")],
        ] {
            assert!(!is_accepted(browser), "{browser:?}");
        }
    }

    #[test]
    fn a_browser_may_use_any_name_of_the_certificate() {
        let mut request = request("db.example", &[ANY_LANGUAGE]);
        request
            .extensions_mut()
            .insert(ConnectionInfo { is_encrypted: true, ..Default::default() });
        assert_eq!(AllowedHosts::default().check_browser(&request), Ok(()));
    }

    #[test]
    fn only_addresses_and_local_and_listed_names_are_allowed() {
        let hosts = AllowedHosts::new(&["DB.example".to_owned()]).unwrap();
        for host in [
            "localhost:1",
            "LOCALHOST",
            "a.localhost",
            "10.0.0.1:1",
            "[::1]:1",
            "db.Example.:1",
            "",
        ] {
            assert!(hosts.contains(host), "{host}");
        }
        for host in ["a.db.example", "db.example.a", "localhost.a", "127.0.0.1.a:1", "db", "?"] {
            assert!(!hosts.contains(host), "{host}");
        }
        for text in ["", "*", "*.example", "db.example:80", "http://db.example"] {
            assert!(AllowedHosts::new(&[text.to_owned()]).is_err(), "{text}");
        }
    }
}
