//! A folder or a path in S3-compatible storage. Owns: the meaning of URLs. Must not know: what the files contain.

use crate::envelope::CONTENT_BYTES_MAX;
use crate::error::{Error, Result};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig};
use std::sync::Arc;

const URL_BYTES_MAX: usize = 1_024;
/// Few, so that an administrator soon sees the error. Jobs try again by themselves.
const RETRIES_MAX: usize = 3;

/// The files below a URL. Names are relative to it.
#[derive(Clone)]
pub struct Store {
    url: String,
    objects: Arc<dyn ObjectStore>,
}

impl Store {
    /// Opens `/FOLDER`, `file:///FOLDER` or `s3://BUCKET/PATH`. S3 is configured by the `AWS_` variables of this process.
    ///
    /// # Errors
    /// `Invalid` for any other URL.
    pub fn open(url: &str) -> Result<Self> {
        let invalid = |why: &dyn std::fmt::Display| {
            Error::Invalid(format!("the location of backups is /FOLDER or s3://BUCKET/PATH: {why}"))
        };
        if url.len() > URL_BYTES_MAX {
            return Err(invalid(&"it is too long"));
        }
        let url = url.strip_prefix("file://").unwrap_or(url).trim_end_matches('/');
        let parse = |path| Path::parse(path).map_err(|error| invalid(&error));
        let objects: Arc<dyn ObjectStore> = if let Some(rest) = url.strip_prefix("s3://") {
            let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
            let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
            if bucket.is_empty() || !bucket.bytes().all(is_name) || path.contains('?') {
                return Err(invalid(
                    &"credentials and options belong into the AWS_ variables of the gateways",
                ));
            }
            // An error means that the provider is installed already.
            let _installed =
                tokio_rustls::rustls::crypto::ring::default_provider().install_default();
            let retry = RetryConfig { max_retries: RETRIES_MAX, ..RetryConfig::default() };
            let s3 = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry).build();
            Arc::new(PrefixStore::new(s3.map_err(|error| invalid(&error))?, parse(path)?))
        } else if url.starts_with('/') {
            let files = LocalFileSystem::new().with_fsync(true).with_automatic_cleanup(true);
            Arc::new(PrefixStore::new(files, parse(url)?))
        } else {
            return Err(invalid(&"this one is neither"));
        };
        Ok(Self { url: url.to_owned(), objects })
    }

    /// The URL in its shortest form.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The name of a file in messages.
    pub(crate) fn shown(&self, name: &str) -> String {
        format!("{}/{name}", self.url)
    }

    fn error(&self, name: &str, error: &object_store::Error) -> Error {
        Error::Unavailable { file: self.shown(name), why: error.to_string() }
    }

    pub(crate) async fn read(&self, name: &str) -> Result<Vec<u8>> {
        let file = self.shown(name);
        match self.objects.get(&Path::from(name)).await {
            Ok(found) if found.meta.size > CONTENT_BYTES_MAX => {
                Err(Error::Damaged { file, why: "it is too long" })
            }
            Ok(found) => {
                found.bytes().await.map(Vec::from).map_err(|error| self.error(name, &error))
            }
            Err(object_store::Error::NotFound { .. }) => Err(Error::Missing { file }),
            Err(error) => Err(self.error(name, &error)),
        }
    }

    /// Writes a file atomically and durably. With `PutMode::Create`, a file that exists stays as it is.
    pub(crate) async fn write(&self, name: &str, bytes: Vec<u8>, mode: PutMode) -> Result<()> {
        match self.objects.put_opts(&Path::from(name), bytes.into(), mode.into()).await {
            Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
            Err(error) => Err(self.error(name, &error)),
        }
    }

    /// The names of the folders in a folder, without their path.
    pub(crate) async fn folders(&self, folder: &str) -> Result<Vec<String>> {
        let listed = self.objects.list_with_delimiter(Some(&Path::from(folder))).await;
        let folders = listed.map_err(|error| self.error(folder, &error))?.common_prefixes;
        Ok(folders.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    /// The names and sizes of all files below a folder.
    pub(crate) async fn files(&self, folder: &str) -> Result<Vec<(String, u64)>> {
        let files = self.objects.list(Some(&Path::from(folder)));
        let files = files.map_ok(|file| (file.location.to_string(), file.size));
        files.try_collect().await.map_err(|error| self.error(folder, &error))
    }

    /// Deletes files, if they exist.
    pub(crate) async fn delete(&self, names: Vec<String>) -> Result<()> {
        let paths = stream::iter(names).map(|name| Ok(Path::from(name)));
        let mut deleted = self.objects.delete_stream(paths.boxed());
        while let Some(result) = deleted.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.error("", &error)),
            }
        }
        Ok(())
    }
}
