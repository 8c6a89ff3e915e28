//! Pages of listed origins may use REST, and no others.

use crate::fake::Fake;
use crate::http::{Answer, send};
use rangedb_gateway::{Server, Settings};

const LISTED: &str = "https://app.example";
const ALLOW_ORIGIN: &str = "access-control-allow-origin";

/// Sends a request as a browser does for a page of another site.
async fn from(origin: &str, server: &Server, request: &str, more: &[(&str, &str)]) -> Answer {
    let mut headers = vec![("Origin", origin), ("Sec-Fetch-Site", "cross-site")];
    headers.extend_from_slice(more);
    send(server, request, &headers, b"").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listed_origin_reads_values_errors_and_streams() {
    let fake = Fake::start(1).await;
    let cors_origins = vec!["http://localhost:5173".to_owned(), format!("{LISTED}/")];
    let server = fake.gateway(Settings { cors_origins, ..fake.settings() }).await;
    let asked = [
        ("Access-Control-Request-Method", "PUT"),
        ("Access-Control-Request-Headers", "authorization,idempotency-key"),
    ];
    for path in ["/keys/a", "/increment/a", "/watch", "/auth/login"] {
        let preflight = from(LISTED, &server, &format!("OPTIONS {path}"), &asked).await;
        assert_eq!((preflight.status, preflight.header(ALLOW_ORIGIN)), (204, Some(LISTED)));
        assert_eq!(preflight.header("access-control-allow-headers"), Some(asked[1].1));
        assert!(preflight.header("access-control-allow-methods").unwrap().contains("PUT"));
    }
    let (lines, rebound) = (("Accept", "application/x-ndjson"), ("Host", "evil.example"));
    for (request, headers, status) in [
        ("PUT /keys/a", vec![], 200),
        ("GET /keys/a", vec![], 200),
        ("GET /keys/none", vec![], 404),
        ("POST /keys/a", vec![], 405),
        ("GET /keys", vec![lines], 200),
        ("GET /watch?kinds=none", vec![], 400),
        ("GET /keys/a", vec![rebound], 421),
    ] {
        let answer = from(LISTED, &server, request, &headers).await;
        assert_eq!(
            (answer.status, answer.header(ALLOW_ORIGIN)),
            (status, Some(LISTED)),
            "{request}"
        );
        assert_eq!(answer.header("access-control-expose-headers"), Some("*"));
        assert_eq!(answer.header("access-control-allow-credentials"), None);
        assert_eq!(answer.header("vary"), Some("Origin"));
    }
    for request in ["OPTIONS /log", "GET /metrics"] {
        assert_eq!(from(LISTED, &server, request, &asked).await.header(ALLOW_ORIGIN), None);
    }
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn origins_that_are_not_listed_stay_refused() {
    let fake = Fake::start(1).await;
    let similar =
        ["http://app.example", "https://app.example:8443", "https://app.example.evil", "null"];
    for (cors_origins, origins) in
        [(vec![], &[LISTED][..]), (vec![LISTED.to_owned()], &similar[..])]
    {
        let has_list = !cors_origins.is_empty();
        let server = fake.gateway(Settings { cors_origins, ..fake.settings() }).await;
        for origin in origins {
            for request in ["OPTIONS /keys/a", "PUT /keys/a", "POST /increment/a"] {
                let asked = [("Access-Control-Request-Method", "PUT")];
                let answer = from(origin, &server, request, &asked).await;
                assert_eq!((answer.status, answer.code()), (403, "foreign_origin".to_owned()));
                assert_eq!(answer.header(ALLOW_ORIGIN), None, "{origin}");
            }
        }
        let plain = send(&server, "GET /keys/a", &[], b"").await;
        assert_eq!((plain.status, plain.header("vary").is_some()), (404, has_list));
        server.shutdown().await.unwrap();
    }
}
