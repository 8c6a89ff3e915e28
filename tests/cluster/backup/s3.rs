//! S3 servers on loopback. `deploy/setup.sh test` installs them where that is possible.

use anyhow::{Context as _, Result, ensure};
use rangedb_tests::child::{self, Child};
use rangedb_tests::http::HttpClient;
use rangedb_tests::processes::READY_LIMIT;
use rangedb_tests::{ports, wait};
use std::env::{split_paths, var_os};
use std::path::PathBuf;
use tempfile::TempDir;

pub const URL: &str = "s3://bucket/some/path";
const USER: &str = "rangedb";
const PASSWORD: &str = "only-for-this-test";
const DEFAULT_RETENTION: &str = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>\
    <Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>\
    </ObjectLockConfiguration>";

/// Dropping it ends the server and deletes its data.
pub struct S3Server {
    _process: Child,
    _folder: TempDir,
    address: String,
    /// The variables of its clients.
    pub environment: Vec<(String, String)>,
}

fn program(name: &str) -> Option<PathBuf> {
    let cache = var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.or_else(|| Some(PathBuf::from(var_os("HOME")?).join(".cache")));
    let path = var_os("PATH").unwrap_or_default();
    let installed = cache.map(|cache| cache.join("rangedb").join(name).join("bin"));
    // The installed one first: the rclone of older distributions cannot serve S3.
    let folders = installed.into_iter().chain(split_paths(&path));
    folders.map(|folder| folder.join(name)).find(|file| file.is_file())
}

fn variables<const N: usize>(pairs: [(&str, &str); N]) -> Vec<(String, String)> {
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
}

impl S3Server {
    /// Fails if MinIO is not installed: a test without it would prove nothing.
    pub async fn start() -> Result<Self> {
        let program =
            program("minio").context("minio is not installed; run `deploy/setup.sh test`")?;
        let (folder, address) = (tempfile::tempdir()?, ports::free_address()?);
        let data = folder.path().join("data");
        std::fs::create_dir_all(data.join("bucket"))?;
        let arguments =
            ["server", "--address", &address, &data.display().to_string()].map(str::to_owned);
        let settings = variables([
            ("HOME", &folder.path().display().to_string()),
            ("MINIO_ROOT_USER", USER),
            ("MINIO_ROOT_PASSWORD", PASSWORD),
            ("MINIO_BROWSER", "off"),
            ("MINIO_UPDATE", "off"),
        ]);
        let (program, log) = (program.display().to_string(), folder.path().join("log"));
        let process = Child::spawn_in(&program, &arguments, &settings, None, &log)?;
        wait::until("MinIO is ready", READY_LIMIT, async || {
            let response =
                HttpClient::default().send(&address, "GET /minio/health/cluster", &[], b"").await?;
            ensure!(response.status == 200, "{response:?}");
            Ok(())
        })
        .await?;
        Ok(Self::at(&address, process, folder))
    }

    /// A server that ignores `If-None-Match`.
    pub async fn start_rclone() -> Result<Self> {
        let program =
            program("rclone").context("rclone is not installed; run `deploy/setup.sh test`")?;
        let (folder, address) = (tempfile::tempdir()?, ports::free_address()?);
        let (data, key) = (folder.path().join("data"), format!("{USER},{PASSWORD}"));
        std::fs::create_dir_all(data.join("bucket"))?;
        let data = data.display().to_string();
        let arguments =
            ["serve", "s3", "--addr", &address, "--auth-key", &key, &data].map(str::to_owned);
        let settings = variables([("HOME", &folder.path().display().to_string())]);
        let (program, log) = (program.display().to_string(), folder.path().join("log"));
        let process = Child::spawn_in(&program, &arguments, &settings, None, &log)?;
        let connects = async || Ok(tokio::net::TcpStream::connect(&address).await?);
        wait::until("rclone listens", READY_LIMIT, connects).await?;
        Ok(Self::at(&address, process, folder))
    }

    fn at(address: &str, process: Child, folder: TempDir) -> Self {
        let environment = variables([
            ("AWS_ENDPOINT_URL", &format!("http://{address}")),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ACCESS_KEY_ID", USER),
            ("AWS_SECRET_ACCESS_KEY", PASSWORD),
            ("NO_PROXY", "127.0.0.1"),
        ]);
        Self { _process: process, _folder: folder, address: address.to_owned(), environment }
    }

    /// Creates a bucket with versions, Object Lock and a default retention.
    pub async fn create_locked_bucket(&self, name: &str) -> Result<()> {
        self.curl(name, &["-X", "PUT", "-H", "x-amz-bucket-object-lock-enabled: true"]).await?;
        self.curl(&format!("{name}?object-lock="), &["-X", "PUT", "-d", DEFAULT_RETENTION]).await?;
        Ok(())
    }

    /// Sends a signed request, and returns what curl prints.
    pub async fn curl(&self, path: &str, flags: &[&str]) -> Result<String> {
        let (url, user) = (format!("http://{}/{path}", self.address), format!("{USER}:{PASSWORD}"));
        let mut arguments =
            vec!["-sS", "--fail-with-body", "--noproxy", "*", "--user", &user, &url];
        arguments.extend(["--aws-sigv4", "aws:amz:us-east-1:s3"]);
        arguments.extend(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        arguments.extend(flags);
        let output = child::run_installed("curl", &arguments, READY_LIMIT).await?;
        let output = output.context("curl is not installed")?;
        ensure!(output.code == Some(0), "{path}: {output:?}");
        Ok(output.stdout)
    }
}
