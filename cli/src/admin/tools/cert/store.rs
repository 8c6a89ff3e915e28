//! `cert store`: puts certificates into secrets of Kubernetes, so that the chart's jobs need no image of kubectl.
//!
//! Invariant: `--create` changes no secret, so a repeated job keeps the authorities of its cluster.

use super::{CLIENTS, PROCESSES, certificate_path, key_path};
use crate::support::connect;
use crate::support::exit::{Exit, Failure};
use crate::support::user_file::unreadable;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rangedb_service::grpc::text_file;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Certificate, Client, StatusCode};
use serde_json::{Map, Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Where Kubernetes mounts the credentials of a pod.
const ACCOUNT_FOLDER: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

#[derive(Debug, clap::Args)]
pub struct StoreArguments {
    /// A secret in the pod's namespace, and the folder of its certificates and keys
    #[arg(value_name = "SECRET=FOLDER", value_parser = secret, required = true)]
    secrets: Vec<(String, PathBuf)>,
    /// Create the secrets, and leave those that exist unchanged [default: change existing secrets]
    #[arg(long)]
    create: bool,
}

fn secret(text: &str) -> Result<(String, PathBuf), String> {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(is_allowed);
    text.split_once('=')
        .filter(|(name, folder)| name.split('.').all(is_label) && !folder.is_empty())
        .map(|(name, folder)| (name.to_owned(), folder.into()))
        .ok_or_else(|| "write SECRET=FOLDER, for example db-admin-tls=certs".to_owned())
}

pub async fn run(arguments: StoreArguments, timeout: Duration) -> Result<(), Failure> {
    let StoreArguments { secrets, create } = arguments;
    let mut contents = Vec::new();
    for (name, folder) in &secrets {
        contents.push((name, secret_data(folder)?));
    }
    let api = SecretsApi::of_pod(timeout)?;
    for (name, data) in contents {
        api.store(name, data, create).await?;
    }
    Ok(())
}

fn read(path: &Path) -> Result<String, Failure> {
    text_file::read(path).map_err(|error| unreadable(path, error))
}

/// Those files of the folder that `cert` creates, as the `data` of a secret.
fn secret_data(folder: &Path) -> Result<Map<String, Value>, Failure> {
    let mut data = Map::new();
    for name in [PROCESSES, CLIENTS, "node", "client"] {
        let files = [("crt", certificate_path(folder, name)), ("key", key_path(folder, name))];
        for (extension, path) in files.iter().filter(|(_, path)| path.exists()) {
            data.insert(format!("{name}.{extension}"), BASE64.encode(read(path)?).into());
        }
    }
    if data.is_empty() {
        return Err(Failure::usage(format!("{} has no certificates", folder.display())));
    }
    Ok(data)
}

/// The secrets of one namespace.
struct SecretsApi {
    client: Client,
    url: String,
    token: String,
}

impl SecretsApi {
    fn of_pod(timeout: Duration) -> Result<Self, Failure> {
        let variable = |name: &str| {
            std::env::var(name).ok().ok_or_else(|| {
                Failure::usage(format!(
                    "{name} is not set; outside of a pod, use `kubectl create secret generic SECRET --from-file FOLDER`"
                ))
            })
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let file = |name: &str| read(&Path::new(ACCOUNT_FOLDER).join(name));
        let (authorities, namespace, token) = (file("ca.crt")?, file("namespace")?, file("token")?);
        // An error means that the provider is installed already.
        #[expect(deprecated, reason = "`ring` is our one library for cryptography")]
        let _installed = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
        let client = Certificate::from_pem_bundle(authorities.as_bytes())
            .and_then(|it| Client::builder().tls_certs_only(it).no_proxy().timeout(timeout).build())
            .map_err(|error| {
                Failure::usage(format!("{ACCOUNT_FOLDER}/ca.crt: {}", connect::cause(&error)))
            })?;
        let url = format!("https://{host}:{port}/api/v1/namespaces/{}/secrets", namespace.trim());
        Ok(Self { client, url, token: token.trim().to_owned() })
    }

    async fn store(
        &self,
        name: &str,
        data: Map<String, Value>,
        create: bool,
    ) -> Result<(), Failure> {
        let (request, content_type) = if create {
            (self.client.post(&self.url), "application/json")
        } else {
            (self.client.patch(format!("{}/{name}", self.url)), "application/merge-patch+json")
        };
        let body = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": name }, "data": data });
        let request = request.header(CONTENT_TYPE, content_type).bearer_auth(&self.token);
        let response = request.body(body.to_string()).send().await.map_err(|error| {
            Failure::new(Exit::Unavailable, format!("{}: {}", self.url, connect::cause(&error)))
        })?;
        let status = response.status();
        if status.is_success() {
            eprintln!("rangedb-cli: stored the secret {name}");
        } else if create && status == StatusCode::CONFLICT {
            eprintln!("rangedb-cli: the secret {name} exists, and stays unchanged");
        } else {
            let answer = response.bytes().await.unwrap_or_default();
            let answer: Value = serde_json::from_slice(&answer).unwrap_or_default();
            let why = answer["message"].as_str().map_or_else(|| status.to_string(), str::to_owned);
            return Err(Failure::other(format!("cannot store the secret {name}: {why}")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_has_a_plain_name_and_only_certificates_and_keys() {
        assert_eq!(secret("db-1.tls=a=b"), Ok(("db-1.tls".to_owned(), "a=b".into())));
        for text in ["db", "db=", "=a", "..=a", "a/b=c", "a?b=c"] {
            assert!(secret(text).is_err(), "{text}");
        }
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("notes.txt"), "other").unwrap();
        assert!(secret_data(folder.path()).unwrap_err().message.contains("no certificates"));
        std::fs::write(folder.path().join("node.key"), "key").unwrap();
        assert_eq!(Value::from(secret_data(folder.path()).unwrap()), json!({ "node.key": "a2V5" }));
    }
}
