//! A folder or a path in S3-compatible storage. Owns: the meaning of URLs. Must not know: what the files contain.

use crate::envelope::CONTENT_BYTES_MAX;
use crate::error::{Error, Result};
use futures::{StreamExt as _, stream};
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig};
use std::sync::Arc;
use std::time::Duration;

const URL_BYTES_MAX: usize = 1_024;
/// Few, so that an administrator soon sees the error. Jobs try again by themselves.
const RETRIES_MAX: usize = 3;
/// The time limit of one call. A network folder whose server is down blocks without an error.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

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

    async fn timed<T>(&self, name: &str, call: impl Future<Output = T>) -> Result<T> {
        tokio::time::timeout(CALL_TIMEOUT, call).await.map_err(|_| Error::Unavailable {
            file: self.shown(name),
            why: format!("no answer within {CALL_TIMEOUT:?}"),
        })
    }

    pub(crate) async fn read(&self, name: &str) -> Result<Vec<u8>> {
        let file = self.shown(name);
        match self.timed(name, self.objects.get(&Path::from(name))).await? {
            Ok(found) if found.meta.size > CONTENT_BYTES_MAX => {
                Err(Error::Damaged { file, why: "it is too long" })
            }
            Ok(found) => {
                let bytes = self.timed(name, found.bytes()).await?;
                bytes.map(Vec::from).map_err(|error| self.error(name, &error))
            }
            Err(object_store::Error::NotFound { .. }) => Err(Error::Missing { file }),
            Err(error) => Err(self.error(name, &error)),
        }
    }

    /// Writes a file atomically and durably. With `PutMode::Create`, a file that exists stays as it is.
    pub(crate) async fn write(&self, name: &str, bytes: Vec<u8>, mode: PutMode) -> Result<()> {
        let path = Path::from(name);
        match self.timed(name, self.objects.put_opts(&path, bytes.into(), mode.into())).await? {
            Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
            Err(error) => Err(self.error(name, &error)),
        }
    }

    /// The names of the folders in a folder, without their path.
    pub(crate) async fn folders(&self, folder: &str) -> Result<Vec<String>> {
        let listed =
            self.timed(folder, self.objects.list_with_delimiter(Some(&Path::from(folder)))).await?;
        let folders = listed.map_err(|error| self.error(folder, &error))?.common_prefixes;
        Ok(folders.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    /// The names and sizes of all files below a folder.
    pub(crate) async fn files(&self, folder: &str) -> Result<Vec<(String, u64)>> {
        let (mut listed, mut files) = (self.objects.list(Some(&Path::from(folder))), Vec::new());
        while let Some(file) = self.timed(folder, listed.next()).await? {
            let file = file.map_err(|error| self.error(folder, &error))?;
            files.push((file.location.to_string(), file.size));
        }
        Ok(files)
    }

    /// Deletes files, if they exist.
    pub(crate) async fn delete(&self, names: Vec<String>) -> Result<()> {
        let paths = stream::iter(names).map(|name| Ok(Path::from(name)));
        let mut deleted = self.objects.delete_stream(paths.boxed());
        while let Some(result) = self.timed("", deleted.next()).await? {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.error("", &error)),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_folder_that_blocks_is_unavailable() {
        let folder = tempfile::tempdir().unwrap();
        // Opening a pipe blocks until its other end is opened.
        let pipe = folder.path().join("file");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let store = Store::open(folder.path().to_str().unwrap()).unwrap();
        let (read, ()) = tokio::join!(store.read("file"), tokio::time::advance(CALL_TIMEOUT * 2));
        std::fs::write(pipe, "").unwrap();
        assert!(read.unwrap_err().to_string().contains("no answer"));
    }
}
