//! Calls the HTTP interface of a process: readiness, metrics, and the REST interface of gateways.

use crate::certificates::Issued;
use anyhow::{Context as _, Result, ensure};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

const TIMEOUT: Duration = Duration::from_secs(5);
const HEAD_END: &[u8] = b"\r\n\r\n";

/// A response.
#[derive(Clone, Debug)]
pub struct Response {
    pub status: u16,
    pub head: String,
    pub body: Vec<u8>,
}

impl Response {
    /// The body as JSON.
    pub fn json(&self) -> Result<serde_json::Value> {
        serde_json::from_slice(&self.body).with_context(|| format!("{self:?}"))
    }
}

/// Requests a path; returns the status and the body.
pub async fn get(address: &str, path: &str) -> Result<(u16, String)> {
    request("GET", address, path).await
}

/// Sends a request without a body; returns the status and the body of the response.
pub async fn request(method: &str, address: &str, path: &str) -> Result<(u16, String)> {
    let response = send(address, &format!("{method} {path}"), &[], b"").await?;
    Ok((response.status, String::from_utf8(response.body)?))
}

/// Sends a request; `request` is the method and the path.
pub async fn send(
    address: &str,
    request: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Result<Response> {
    HttpClient::default().send(address, request, headers, body).await
}

/// A client of HTTP interfaces, encrypted or not.
#[derive(Clone, Default)]
pub struct HttpClient {
    tls: Option<TlsConnector>,
    timeout: Option<Duration>,
}

impl HttpClient {
    /// A client for HTTPS that trusts the authorities in a PEM text, and shows a certificate if it has one.
    pub fn encrypted(authorities: &str, identity: Option<&Issued>) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(authorities.as_bytes()) {
            roots.add(certificate?)?;
        }
        #[expect(deprecated, reason = "`ring` is our one library for cryptography")]
        let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let config = match identity {
            Some(Issued { certificate, key }) => {
                let chain = CertificateDer::pem_slice_iter(certificate.as_bytes());
                let key = PrivateKeyDer::from_pem_slice(key.as_bytes())?;
                config.with_client_auth_cert(chain.collect::<Result<_, _>>()?, key)?
            }
            None => config.with_no_client_auth(),
        };
        Ok(Self { tls: Some(Arc::new(config).into()), timeout: None })
    }

    /// The same client for requests that take long, such as large uploads.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// As the function [`send`].
    pub async fn send(
        &self,
        address: &str,
        request: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Response> {
        // With HTTP/1.0 the end of the connection is the end of a stream.
        let length = body.len();
        let mut head =
            format!("{request} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {length}\r\n");
        for (name, value) in headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        self.exchange(address, &[head.as_bytes(), b"\r\n", body].concat()).await
    }

    /// Sends any bytes and receives the response.
    pub async fn exchange(&self, address: &str, request: &[u8]) -> Result<Response> {
        let response = async {
            match &self.tls {
                None => exchange(TcpStream::connect(address).await?, request).await,
                Some(tls) => exchange(encrypt(tls, address).await?, request).await,
            }
        };
        tokio::time::timeout(self.timeout.unwrap_or(TIMEOUT), response)
            .await
            .context("no response in time")?
    }

    /// The certificate that a server shows, in DER.
    pub async fn certificate_of(&self, address: &str) -> Result<Vec<u8>> {
        let tls = self.tls.as_ref().context("the connection is not encrypted")?;
        let connected = tokio::time::timeout(TIMEOUT, encrypt(tls, address)).await;
        let stream = connected.context("no handshake in time")??;
        let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        Ok(shown.context("no certificate")?.to_vec())
    }

    /// Succeeds if the process reports that it is ready.
    pub async fn check_ready(&self, address: &str) -> Result<()> {
        let response = self.send(address, "GET /health/ready", &[], b"").await?;
        ensure!(response.status == 200, "{}", String::from_utf8_lossy(&response.body).trim());
        Ok(())
    }
}

async fn encrypt(tls: &TlsConnector, address: &str) -> Result<TlsStream<TcpStream>> {
    let host = address.split(':').next().unwrap_or_default().to_owned();
    let stream = TcpStream::connect(address).await?;
    Ok(tls.connect(ServerName::try_from(host)?, stream).await?)
}

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &[u8],
) -> Result<Response> {
    stream.write_all(request).await?;
    stream.flush().await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    let end = answer.windows(HEAD_END.len()).position(|bytes| bytes == HEAD_END);
    let end = end.context("no HTTP answer")?;
    let head = String::from_utf8(answer[..end].to_vec())?;
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    let body = answer[end + HEAD_END.len()..].to_vec();
    Ok(Response { status: status.context("no HTTP status")?, head, body })
}

/// The sum of a metric over its labels. Fails if the process has no such metric.
pub async fn metric(address: &str, name: &str) -> Result<f64> {
    let (_, body) = get(address, "/metrics").await?;
    let values: Vec<f64> = samples(&body, name).collect();
    ensure!(!values.is_empty(), "{address} has no metric {name}");
    Ok(values.iter().sum())
}

/// The values of a metric on a page of metrics, one for each set of labels.
pub fn samples(page: &str, name: &str) -> impl Iterator<Item = f64> {
    page.lines().filter_map(move |line| sample(line, name))
}

fn sample(line: &str, name: &str) -> Option<f64> {
    let rest = line.strip_prefix(name)?;
    if !rest.starts_with(['{', ' ']) {
        return None;
    }
    rest.rsplit(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_match_by_their_whole_name() {
        assert_eq!(sample("rangedb_a_total 3", "rangedb_a_total"), Some(3.0));
        assert_eq!(sample("rangedb_a_total{x=\"y z\"} 4", "rangedb_a_total"), Some(4.0));
        assert_eq!(sample("rangedb_a_total_b 5", "rangedb_a_total"), None);
        assert_eq!(sample("# HELP rangedb_a_total words", "rangedb_a_total"), None);
    }
}
