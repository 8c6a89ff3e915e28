//! The files of the console, which are part of the program.
//!
//! Invariant: they are the same for every cluster and caller, so they need no login, and a link on another site may
//! lead to them.

use axum::Router;
use axum::http::{HeaderName, header};
use axum::response::Redirect;
use axum::routing::get;
use std::net::SocketAddr;

/// Only files of this server are loaded, text never becomes markup or code, and no other page can frame the console.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
    trusted-types 'none'";
const INDEX: &str = "index.html";

macro_rules! embed {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("pages/", $name)))),*] };
}

/// Names and contents.
const FILES: &[(&str, &str)] = embed![
    "address.js",
    "api.js",
    "backups.js",
    "bytes.js",
    "canvas.js",
    "chart.js",
    "conflicts.js",
    "console.css",
    "costs.js",
    "dom.js",
    "editor.js",
    "events.js",
    "format.js",
    "health.js",
    "icon.svg",
    "index.html",
    "indexes.js",
    "key-tree.js",
    "keys.js",
    "main.js",
    "moves.js",
    "nodes.js",
    "panel.js",
    "panels.css",
    "query.js",
    "range-map.js",
    "ranges.js",
    "rates.js",
    "replication.js",
    "value.js",
    "watch.js",
];

/// The address of the console, for people.
pub fn url(mut http_address: SocketAddr, is_secure: bool) -> String {
    if http_address.ip().is_unspecified() {
        http_address.set_ip([127, 0, 0, 1].into());
    }
    format!("{}://{http_address}/console/", if is_secure { "https" } else { "http" })
}

pub fn file_routes() -> Router {
    // The location is relative, because a proxy may serve the gateway below a path.
    let redirect = || get(|| async { Redirect::temporary("console/") });
    let mut router = Router::new().route("/", redirect()).route("/console", redirect());
    for &(name, content) in FILES {
        let path = format!("/console/{}", if name == INDEX { "" } else { name });
        router = router.route(&path, get(move || async move { (headers(name), content) }));
    }
    router
}

fn headers(name: &str) -> [(HeaderName, &'static str); 5] {
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        // After an upgrade, a browser must not mix the files of two releases.
        (header::CACHE_CONTROL, "no-cache"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_imported_module_is_embedded() {
        let imports = FILES.iter().flat_map(|(_, content)| content.split(" from \"./").skip(1));
        let names: Vec<_> = imports.filter_map(|rest| rest.split('"').next()).collect();
        assert!(names.contains(&"dom.js"));
        for name in names {
            assert!(FILES.iter().any(|(embedded, _)| *embedded == name), "{name}");
        }
    }
}
