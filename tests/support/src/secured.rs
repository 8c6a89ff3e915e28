//! Calls to a secured cluster, with any credentials.
//!
//! Invariant: every password, key and token that is created here is remembered, so that logs and files can be searched
//! for it.

use crate::bytes_codec::BytesCodec;
use crate::certificates::{Authority, Certificates, Issued};
use crate::http::{HttpClient, Response};
use crate::wait;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::stream;
use parking_lot::Mutex;
use rangedb_client::Credentials;
use rangedb_client::proto::admin_client::AdminClient;
use rangedb_client::proto::auth_client::AuthClient;
use rangedb_client::proto::key_value_client::KeyValueClient;
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_client::proto::{
    CreateApiKeyRequest, Grant, LoginRequest, PutRoleRequest, PutUserRequest,
};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Request, Status};

/// The first administrator of every secured test cluster.
pub const ADMIN: &str = "admin";
pub const ADMIN_PASSWORD: &str = "correct horse battery staple";
/// The name of the cluster in its certificates.
const CLUSTER: &str = "test";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A stream that sends neither a message nor an error for this time was accepted.
const SILENCE: Duration = Duration::from_secs(1);
/// Limit for the first admin key to appear or to be removed.
const KEY_LIMIT: Duration = Duration::from_secs(30);

/// The shortest password.
const SECRET_BYTES_MIN: usize = 8;

/// Secrets that must not appear anywhere. Clones share them.
#[derive(Clone, Default)]
pub struct Secrets(Arc<Mutex<Vec<String>>>);

impl Secrets {
    /// Texts that are too short to be a secret are ignored.
    pub fn remember(&self, secret: &str) {
        let mut secrets = self.0.lock();
        if secret.len() >= SECRET_BYTES_MIN && !secrets.iter().any(|known| known == secret) {
            secrets.push(secret.to_owned());
        }
    }

    /// Fails if a text contains a secret.
    pub fn check(&self, what: &str, text: &str) -> Result<()> {
        let secrets = self.0.lock();
        let found = secrets.iter().find(|secret| text.contains(*secret));
        let beginning = found.map(|secret| secret.chars().take(8).collect::<String>());
        ensure!(beginning.is_none(), "{what} contains the secret that begins with {beginning:?}");
        Ok(())
    }

    /// As [`Self::check`], for a file or all files of a folder, if it exists.
    pub fn check_files(&self, path: &Path) -> Result<()> {
        if path.is_dir() {
            for entry in fs::read_dir(path)? {
                self.check_files(&entry?.path())?;
            }
            return Ok(());
        }
        if !path.exists() {
            return Ok(());
        }
        let content = fs::read(path).with_context(|| path.display().to_string())?;
        self.check(&path.display().to_string(), &String::from_utf8_lossy(&content))
    }
}

/// What tests know about a secured cluster.
pub struct Secured {
    pub certificates: Certificates,
    pub secrets: Secrets,
    /// For `--certs-dir` of clients.
    pub client_folder: PathBuf,
    /// An API key with the role `admin`, once there is one.
    admin_key: Mutex<String>,
}

impl Secured {
    /// Creates the certificates of a cluster below `folder`.
    pub fn prepare(folder: &Path) -> Result<Self> {
        let certificates = Certificates::create(folder.join("certificates"), CLUSTER)?;
        let client_folder = certificates.client_folder(ADMIN, &[&certificates.processes], None)?;
        let (secrets, admin_key) = (Secrets::default(), Mutex::default());
        Ok(Self { certificates, secrets, client_folder, admin_key })
    }

    /// An API key with the role `admin`. Empty before the cluster has started.
    pub fn admin_key(&self) -> String {
        self.admin_key.lock().clone()
    }

    /// The administrator's credentials for the SDK.
    pub fn credentials(&self) -> Result<Credentials> {
        let credentials = Credentials::default().with_certs_dir(&self.client_folder)?;
        Ok(credentials.with_api_key(&self.admin_key())?)
    }

    /// Connects to a gRPC port, with or without a certificate, and without other credentials.
    pub async fn connect(&self, address: &str, identity: Option<&Issued>) -> Result<Caller> {
        self.connect_trusting(&self.certificates.processes, address, identity).await
    }

    /// As [`Self::connect`], and trusts only this authority.
    pub async fn connect_trusting(
        &self,
        authority: &Authority,
        address: &str,
        identity: Option<&Issued>,
    ) -> Result<Caller> {
        let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(authority.pem()));
        if let Some(identity) = identity {
            tls = tls.identity(Identity::from_pem(&identity.certificate, &identity.key));
        }
        let endpoint = Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls)?;
        let channel = endpoint.connect_timeout(CONNECT_TIMEOUT).connect().await?;
        Ok(Caller { channel, bearer: None, secrets: self.secrets.clone() })
    }

    /// A client for HTTPS that trusts the processes.
    pub fn https(&self) -> Result<HttpClient> {
        HttpClient::encrypted(self.certificates.processes.pem(), None)
    }

    /// Exchanges the first admin key for the user `admin`, as a person would, and creates an API key for the tests.
    /// Fails if other users can read the file with the first admin key.
    pub async fn create_admin(&self, data_dir: &Path, gateway: &str) -> Result<()> {
        let file = data_dir.join("first-admin-key");
        let text = wait::until("there is a first admin key", KEY_LIMIT, async || {
            let text = fs::read_to_string(&file)?;
            ensure!(text.ends_with('\n'), "it is not complete");
            Ok(text)
        })
        .await?;
        let mode = fs::metadata(&file)?.permissions().mode() & 0o777;
        ensure!(mode == 0o600, "the first admin key has the mode {mode:o}");
        let first = text.trim();
        let caller = self.connect(gateway, None).await?.with(first);
        wait::until("the gateway knows the first admin key", KEY_LIMIT, async || {
            caller.create_user(ADMIN, ADMIN_PASSWORD, &[ADMIN]).await
        })
        .await?;
        let token = caller.login(ADMIN, ADMIN_PASSWORD, 0).await?;
        let (_, key) = caller.with(&token).create_api_key(&[ADMIN]).await?;
        *self.admin_key.lock() = key;
        wait::until("the first admin key is removed", KEY_LIMIT, async || {
            ensure!(!file.exists(), "the file still exists");
            let refused = caller.create_api_key(&["reader"]).await;
            ensure!(refused.is_err(), "the key is still valid");
            Ok(())
        })
        .await
    }
}

/// Makes calls over one connection.
#[derive(Clone)]
pub struct Caller {
    pub channel: Channel,
    bearer: Option<String>,
    secrets: Secrets,
}

impl Caller {
    /// The same connection with this token or API key.
    pub fn with(&self, bearer: &str) -> Self {
        self.secrets.remember(bearer);
        Self { bearer: Some(bearer.to_owned()), ..self.clone() }
    }

    /// The same connection without credentials.
    pub fn anonymous(&self) -> Self {
        Self { bearer: None, ..self.clone() }
    }

    /// A request with the credentials of this caller.
    ///
    /// # Panics
    /// The credentials are not ASCII.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(CALL_TIMEOUT);
        if let Some(bearer) = &self.bearer {
            let value: MetadataValue<Ascii> =
                format!("Bearer {bearer}").parse().expect("credentials are ASCII");
            request.metadata_mut().insert("authorization", value);
        }
        request
    }

    pub fn key_value(&self) -> KeyValueClient<Channel> {
        KeyValueClient::new(self.channel.clone())
    }

    pub fn transactions(&self) -> TransactionsClient<Channel> {
        TransactionsClient::new(self.channel.clone())
    }

    pub fn admin(&self) -> AdminClient<Channel> {
        AdminClient::new(self.channel.clone())
    }

    pub fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel.clone())
    }

    /// Sends one message to any method, such as `rangedb.v1.KeyValue/Get`, and waits for the first response.
    pub async fn attempt(&self, method: &str, message: Bytes) -> Result<(), Status> {
        self.attempt_within(method, message, SILENCE).await
    }

    /// Like [`Self::attempt`]. A stream without a response for `silence` counts as accepted.
    pub async fn attempt_within(
        &self,
        method: &str,
        message: Bytes,
        silence: Duration,
    ) -> Result<(), Status> {
        let mut rpc = Grpc::new(self.channel.clone());
        rpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let path = PathAndQuery::try_from(format!("/{method}"));
        let path = path.map_err(|error| Status::internal(error.to_string()))?;
        let request = self.request(stream::iter([message]));
        let mut responses = rpc.streaming(request, path, BytesCodec).await?.into_inner();
        match tokio::time::timeout(silence, responses.message()).await {
            Ok(first) => first.map(drop),
            Err(_) => Ok(()),
        }
    }

    /// Sends an HTTP request with the credentials of this caller.
    pub async fn http(
        &self,
        client: &HttpClient,
        address: &str,
        request: &str,
        body: &str,
    ) -> Result<Response> {
        let bearer = self.bearer.as_ref().map(|bearer| format!("Bearer {bearer}"));
        let mut headers = vec![("Content-Type", "application/json")];
        headers.extend(bearer.as_ref().map(|bearer| ("Authorization", bearer.as_str())));
        client.send(address, request, &headers, body.as_bytes()).await
    }

    /// Exchanges a password for a token. A lifetime of 0 is the default.
    pub async fn login(&self, user: &str, password: &str, lifetime: u32) -> Result<String, Status> {
        self.secrets.remember(password);
        let (username, password) = (user.to_owned(), password.to_owned());
        let message = LoginRequest { username, password, lifetime_seconds: lifetime };
        let token = self.auth().login(self.request(message)).await?.into_inner().token;
        self.secrets.remember(&token);
        Ok(token)
    }

    /// Creates a user with these roles.
    pub async fn create_user(&self, name: &str, password: &str, roles: &[&str]) -> Result<()> {
        self.secrets.remember(password);
        let message = PutUserRequest {
            name: name.to_owned(),
            password: password.to_owned(),
            roles: owned(roles),
            set_roles: true,
            rate_limit: None,
            create: true,
            ..Default::default()
        };
        self.auth().put_user(self.request(message)).await?;
        Ok(())
    }

    /// Creates a role with grants of actions on prefixes.
    pub async fn create_role(&self, name: &str, grants: &[(&str, &'static [u8])]) -> Result<()> {
        let grant = |(action, prefix): &(&str, &'static [u8])| Grant {
            action: (*action).to_owned(),
            prefix: Bytes::from_static(prefix),
            all_keys: prefix.is_empty(),
        };
        let grants = grants.iter().map(grant).collect();
        let message = PutRoleRequest { name: name.to_owned(), grants, create: true };
        self.auth().put_role(self.request(message)).await?;
        Ok(())
    }

    /// Creates an API key that does not expire; returns its id and the complete key.
    pub async fn create_api_key(&self, roles: &[&str]) -> Result<(String, String)> {
        let message = CreateApiKeyRequest { roles: owned(roles), ..CreateApiKeyRequest::default() };
        let created = self.auth().create_api_key(self.request(message)).await?.into_inner();
        self.secrets.remember(&created.secret);
        Ok((created.key.context("its id")?.id, created.secret))
    }
}

fn owned(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|&text| text.to_owned()).collect()
}
