//! The routes of the console: its files, their headers, and its documents while placement tells nothing.

use crate::fake::Fake;
use crate::http::send;

#[tokio::test(flavor = "multi_thread")]
async fn the_console_is_served_with_a_strict_policy() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    for request in ["GET /", "GET /console"] {
        let answer = send(&server, request, &[], b"").await;
        assert_eq!((answer.status, answer.header("location")), (307, Some("console/")));
    }
    // A link on another site leads to the pages, but that site cannot read the documents.
    let foreign = [("Sec-Fetch-Site", "cross-site")];
    for (file, content_type) in
        [("", "text/html"), ("main.js", "text/javascript"), ("console.css", "text/css")]
    {
        let answer = send(&server, &format!("GET /console/{file}"), &foreign, b"").await;
        assert_eq!(answer.status, 200, "{file}");
        assert!(answer.header("content-type").unwrap().starts_with(content_type), "{file}");
        assert_eq!(answer.header("x-content-type-options"), Some("nosniff"));
        let policy = answer.header("content-security-policy").unwrap();
        assert!(
            policy.starts_with("default-src 'none';") && policy.contains("frame-ancestors 'none'")
        );
        assert!(!policy.contains("unsafe") && !policy.contains('*'), "{policy}");
    }
    let refused = send(&server, "GET /console/api/overview", &foreign, b"").await;
    assert_eq!(refused.code(), "foreign_origin");
    assert_eq!(send(&server, "GET /console/../Cargo.toml", &[], b"").await.status, 404);
    server.shutdown().await.unwrap();
}

/// The fake of placement has no administrative calls.
#[tokio::test(flavor = "multi_thread")]
async fn the_console_reports_findings_without_an_answer_of_placement() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let overview = send(&server, "GET /console/api/overview", &[], b"").await.json();
    assert!(overview["cluster"].is_null(), "{overview}");
    assert_eq!(overview["findings"][0]["severity"], "critical", "{overview}");
    let gateway = overview["processes"].as_array().unwrap().last().unwrap();
    assert_eq!(gateway["kind"], "gateway");
    assert!(gateway["figures"]["memory_bytes"].as_f64().unwrap() > 0.0, "{gateway}");
    assert_eq!(send(&server, "GET /console/api/ranges", &[], b"").await.status, 503);
    assert_eq!(send(&server, "GET /console/api/ranges?first=x", &[], b"").await.status, 400);
    server.shutdown().await.unwrap();
}
