//! The client for S3. It is configured by the `AWS_` variables.
//!
//! `object_store` puts the variables into URLs and headers unchecked, and panics if the result is invalid. Invariant:
//! no message repeats a value, because it may be a secret.

use crate::s3_keys::{FOLDER_VARIABLE, KeyFiles};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::client::{ClientConfigKey, DnsFuture, DnsResolver};
use object_store::{ClientOptions, RetryConfig};
use rangedb_host::{SystemRandom, net};
use rangedb_types::Random as _;
use reqwest::Url;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// Few, so that an administrator soon sees the error. Jobs try again by themselves.
const RETRIES_MAX: usize = 3;

/// Keeps the result of a lookup that outlasts the client's time for a connection, so that the next attempt has it.
#[derive(Debug)]
struct HostResolver;

impl DnsResolver for HostResolver {
    fn resolve(&self, host: &str) -> DnsFuture {
        // The time for a connection limits the wait.
        let (looked_up, host) = (net::look_up(host, Duration::MAX), host.to_owned());
        Box::pin(async move {
            looked_up.await;
            let found = net::addresses_of(&host).await?;
            let mut addresses: Vec<IpAddr> = found.iter().map(SocketAddr::ip).collect();
            // Spreads the connections over the store's servers, as the client's own resolver does.
            let first = SystemRandom.below(addresses.len() as u64) as usize;
            addresses.rotate_left(first);
            Ok(addresses)
        })
    }
}

/// A client for a bucket. The error says which variable to correct.
pub(crate) fn client(
    bucket: &str,
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Result<AmazonS3, String> {
    // An error means that the provider is installed already.
    #[expect(deprecated, reason = "`ring` is our one library for cryptography")]
    let _installed = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
    let retry = RetryConfig { max_retries: RETRIES_MAX, ..RetryConfig::default() };
    let builder = read_variables(variables)?;
    check_endpoint(&builder, bucket)?;
    let built = builder.with_bucket_name(bucket).with_retry(retry).build();
    built.map_err(|error| format!("correct the AWS_ variables: {error}"))
}

fn read_variables(
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Result<AmazonS3Builder, String> {
    let options = ClientOptions::new().with_dns_resolver(Arc::new(HostResolver));
    // S3 refuses an upload without a checksum in a bucket that has a default retention.
    let mut builder = AmazonS3Builder::new()
        .with_client_options(options)
        .with_checksum_algorithm(Checksum::SHA256);
    // By name, so that AWS_ENDPOINT_URL replaces AWS_ENDPOINT in every process.
    for (name, value) in variables.collect::<BTreeMap<_, _>>() {
        let Some(name) = name.to_str().filter(|name| name.starts_with("AWS_")) else { continue };
        if name == FOLDER_VARIABLE
            && let Some(files) = KeyFiles::find(value.to_string_lossy().trim())?
        {
            builder = builder.with_credentials(Arc::new(files));
        }
        let Ok(key) = name.to_ascii_lowercase().parse() else { continue };
        // Files of secrets end in a line break, and templates leave variables empty.
        let value = value.to_str().ok_or_else(|| format!("{name} is not UTF-8"))?.trim();
        if !value.is_empty() {
            let value = checked_value(key, value).map_err(|why| format!("{name} {why}"))?;
            builder = builder.with_config(key, value);
        }
    }
    Ok(builder)
}

fn checked_value(key: Key, value: &str) -> Result<String, &'static str> {
    match key {
        Key::Client(ClientConfigKey::ProxyCaCertificate) => Ok(value.to_owned()),
        _ if value.contains(char::is_control) => Err("has a line break or a control character"),
        Key::Endpoint | Key::S3Endpoint | Key::StsEndpoint | Key::MetadataEndpoint => {
            Ok(checked_url(value, "")?.trim_end_matches('/').to_owned())
        }
        Key::ContainerCredentialsFullUri => checked_url(value, "?=&"),
        Key::ContainerCredentialsRelativeUri
            if !value.starts_with('/') || !consists_of(value, "-._~:/%?=&") =>
        {
            Err("must be a path that begins with /")
        }
        Key::Region | Key::DefaultRegion if !consists_of(value, "-._") => {
            Err("must be the name of a region, such as eu-west-1")
        }
        _ => Ok(value.to_owned()),
    }
}

/// True if the text has only ASCII letters, digits, and these other characters.
pub(crate) fn consists_of(text: &str, others: &str) -> bool {
    text.chars().all(|it| it.is_ascii_alphanumeric() || others.contains(it))
}

/// The URL in its normal form. `allowed` are the characters that it may have besides those of a host and a path.
fn checked_url(text: &str, allowed: &str) -> Result<String, &'static str> {
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let url = url.ok_or("must be a URL like https://HOST or http://HOST:PORT")?;
    if !consists_of(url.as_str(), &format!("-._~:/%[]{allowed}")) {
        return Err("must be a URL without a user, a query or special characters");
    }
    Ok(url.into())
}

fn check_endpoint(builder: &AmazonS3Builder, bucket: &str) -> Result<(), &'static str> {
    let value = |key| builder.get_config_value(&key);
    let is_on = |key| {
        let words = ["1", "true", "on", "yes", "y"];
        value(key).is_some_and(|it| words.contains(&it.to_ascii_lowercase().as_str()))
    };
    let Some(endpoint) = value(Key::S3Endpoint).or_else(|| value(Key::Endpoint)) else {
        return Ok(());
    };
    if endpoint.starts_with("http:") && !is_on(Key::Client(ClientConfigKey::AllowHttp)) {
        return Err("AWS_ENDPOINT_URL has no TLS; use https://, or set AWS_ALLOW_HTTP=true");
    }
    // The client would leave the bucket out, and the server would take the first folder for it.
    if is_on(Key::VirtualHostedStyleRequest) && !endpoint.contains(bucket) {
        return Err("with AWS_VIRTUAL_HOSTED_STYLE_REQUEST, AWS_ENDPOINT_URL must name the bucket");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(pairs: &[(&str, &str)]) -> impl Iterator<Item = (OsString, OsString)> {
        let usual = [
            ("AWS_ENDPOINT_URL", "https://127.0.0.1:1"),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ];
        let all: Vec<_> = usual.iter().chain(pairs).map(|it| (it.0.into(), it.1.into())).collect();
        all.into_iter()
    }

    #[test]
    fn a_variable_that_makes_no_request_is_named_without_its_value() {
        for (name, value) in [
            ("AWS_ENDPOINT_URL", "127.0.0.1:1"),
            ("AWS_ENDPOINT_URL", "localhost:1"),
            ("AWS_ENDPOINT_URL", "localhost"),
            ("AWS_ENDPOINT_URL", "\"https://127.0.0.1:1\""),
            ("AWS_ENDPOINT_URL", "https://127.0.0.1:99999"),
            ("AWS_ENDPOINT_URL", "https://ann:secret@127.0.0.1:1"),
            ("AWS_ENDPOINT_URL", "https://127.0.0.1:1/?a=b"),
            ("AWS_ENDPOINT_URL", "https://{host}"),
            ("AWS_ENDPOINT_URL", "http://127.0.0.1:1"),
            ("AWS_ENDPOINT_URL_S3", "127.0.0.1:1"),
            ("AWS_ENDPOINT_URL_STS", "127.0.0.1:1"),
            ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "v2 credentials"),
            ("AWS_ACCESS_KEY_ID", "two\nlines"),
            ("AWS_SESSION_TOKEN", "two\rlines"),
            ("AWS_REGION", "US East (Ohio)"),
            ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true"),
        ] {
            let error = client("bucket", variables(&[(name, value)])).unwrap_err();
            assert!(error.contains(name) && !error.contains(value), "{name}={value}: {error}");
        }
    }

    #[test]
    fn space_around_a_value_and_empty_variables_are_ignored() {
        let builder = read_variables(variables(&[
            ("AWS_ENDPOINT", "https://127.0.0.1:2"),
            ("AWS_ENDPOINT_URL", " HTTPS://127.0.0.1:1/\r\n"),
            ("AWS_ACCESS_KEY_ID", "id\n"),
            ("AWS_SESSION_TOKEN", ""),
            ("AWS_REGION", ""),
            ("AWS_DEFAULT_REGION", "eu-west-1"),
        ]));
        let keys = [Key::Endpoint, Key::AccessKeyId, Key::Token, Key::Region];
        let values = keys.map(|key| builder.as_ref().unwrap().get_config_value(&key));
        let expected = [Some("https://127.0.0.1:1"), Some("id"), None, Some("eu-west-1")];
        assert_eq!(values, expected.map(|value| value.map(str::to_owned)));
    }
}
