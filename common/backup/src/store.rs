//! A folder or a path in S3-compatible storage.

use crate::envelope::CONTENT_BYTES_MAX;
use crate::error::{Error, Result};
use crate::{folder, s3};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};
use object_store::Error::{AlreadyExists, NotFound};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode};
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::panic::AssertUnwindSafe;
use std::path::{Component, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const URL_BYTES_MAX: usize = 1_024;
/// The time limit of one call. A network folder whose server is down blocks without an error.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a write is repeated that has met another one, and the pause before each repetition.
const CONFLICTS_MAX: usize = 3;
const CONFLICT_PAUSE: Duration = Duration::from_millis(200);

/// The files below a URL. Names are relative to it.
#[derive(Clone)]
pub struct Store {
    url: String,
    objects: Arc<dyn ObjectStore>,
    /// It is a folder of this machine's file system.
    pub(crate) is_folder: bool,
}

fn invalid(why: impl Display) -> Error {
    Error::Invalid(format!("the location of backups is /FOLDER or s3://BUCKET/PATH: {why}"))
}

/// The folder of `/FOLDER` or `file:///FOLDER`, without `//` and `/./`. Neither form is percent-decoded.
fn folder_of(url: &str) -> Result<String> {
    let path = PathBuf::from(url.strip_prefix("file://").unwrap_or(url));
    if !path.is_absolute() || path.parent().is_none() {
        return Err(invalid("this one is neither"));
    }
    // Its meaning depends on symbolic links, which may differ between gateways.
    if path.components().any(|it| it == Component::ParentDir) {
        return Err(invalid("write the folder without `..`"));
    }
    let path = path.components().collect::<PathBuf>().into_os_string();
    path.into_string().map_err(|_| invalid("the folder is not UTF-8"))
}

fn local_files() -> Arc<dyn ObjectStore> {
    Arc::new(LocalFileSystem::new().with_fsync(true).with_automatic_cleanup(true))
}

/// True if a write has failed because a disk is full or a quota is used up.
fn is_full(error: &(dyn std::error::Error + 'static)) -> bool {
    if let Some(cause) = error.source() {
        return is_full(cause);
    }
    if let Some(error) = error.downcast_ref::<io::Error>() {
        return matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    }
    // `object_store` gives the status and the body of a response only as text.
    let text = error.to_string();
    text.contains("507 Insufficient Storage") || text.contains("QuotaExceeded</Code>")
}

impl Store {
    /// A store of any other kind. `url` names it in messages.
    pub fn of_objects(url: &str, objects: Arc<dyn ObjectStore>) -> Self {
        Self { url: url.to_owned(), objects, is_folder: false }
    }

    /// Opens `/FOLDER`, `file:///FOLDER` or `s3://BUCKET/PATH`. S3 is configured by the `AWS_` variables of this process.
    /// Wrong environment variables give `Unavailable`, because another process may have the right ones.
    pub fn open(url: &str) -> Result<Self> {
        if url.len() > URL_BYTES_MAX {
            return Err(invalid("it is too long"));
        }
        if url.contains(|it: char| it.is_ascii_control()) {
            return Err(invalid("it has a line break or a control character"));
        }
        let Some(rest) = url.strip_prefix("s3://").map(|it| it.trim_end_matches('/')) else {
            let url = folder_of(url)?;
            let supplied = rangedb_host::supplied_store(url.as_ref());
            let (is_folder, files) = (supplied.is_none(), supplied.unwrap_or_else(local_files));
            let objects = Arc::new(PrefixStore::new(files, Path::parse(&url).map_err(invalid)?));
            return Ok(Self { url, objects, is_folder });
        };
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        let has_name = bucket.contains(char::is_alphanumeric) && s3::consists_of(bucket, ".-_");
        if !has_name || path.contains('?') {
            return Err(invalid(
                "servers, credentials and options belong into the AWS_ variables of the gateways",
            ));
        }
        let (url, path) = (format!("s3://{rest}"), Path::parse(path).map_err(invalid)?);
        match s3::client(bucket, std::env::vars_os()) {
            Ok(client) => {
                let bucket: Arc<dyn ObjectStore> = Arc::new(client);
                Ok(Self::of_objects(&url, Arc::new(PrefixStore::new(bucket, path))))
            }
            Err(why) => Err(Error::Unavailable { file: url, why }),
        }
    }

    /// The files below the folder of a cluster.
    pub(crate) fn of_cluster(&self, cluster: &str) -> Self {
        let objects = Arc::new(PrefixStore::new(Arc::clone(&self.objects), cluster));
        Self { url: self.shown(cluster), objects, is_folder: self.is_folder }
    }

    /// The URL in its shortest form.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The name of a file in messages.
    pub(crate) fn shown(&self, name: &str) -> String {
        format!("{}/{name}", self.url)
    }

    fn error(&self, name: &str, why: impl Display) -> Error {
        Error::Unavailable { file: self.shown(name), why: why.to_string() }
    }

    fn write_error(&self, name: &str, error: &(dyn std::error::Error + 'static)) -> Error {
        let (file, why) = (self.shown(name), error.to_string());
        if is_full(error) { Error::Full { file, why } } else { Error::Unavailable { file, why } }
    }

    async fn timed<T>(&self, name: &str, call: impl Future<Output = T>) -> Result<T> {
        match tokio::time::timeout(CALL_TIMEOUT, AssertUnwindSafe(call).catch_unwind()).await {
            Ok(Ok(answer)) => Ok(answer),
            // The client also takes credentials from files and servers, where they cannot be checked beforehand.
            Ok(Err(_)) => Err(self.error(name, "no request can be made with these credentials")),
            Err(_) => Err(self.error(name, format!("no answer within {CALL_TIMEOUT:?}"))),
        }
    }

    pub(crate) async fn read(&self, name: &str) -> Result<Vec<u8>> {
        let file = self.shown(name);
        match self.timed(name, self.objects.get(&Path::from(name))).await? {
            Ok(found) if found.meta.size > CONTENT_BYTES_MAX => {
                Err(Error::Damaged { file, why: "it is too long" })
            }
            Ok(found) => {
                let bytes = self.timed(name, found.bytes()).await?;
                bytes.map(Vec::from).map_err(|error| self.error(name, error))
            }
            Err(NotFound { .. }) => Err(Error::Missing { file }),
            Err(error) => Err(self.error(name, error)),
        }
    }

    /// Writes a file atomically and durably. With `PutMode::Create`, a file that exists stays as it is.
    pub(crate) async fn write(&self, name: &str, bytes: Vec<u8>, mode: PutMode) -> Result<()> {
        if self.is_folder {
            let publish: folder::Publish =
                if mode == PutMode::Create { folder::create } else { folder::replace };
            // Only the store of a cluster is written.
            let (path, cluster) = (PathBuf::from(self.shown(name)), PathBuf::from(&self.url));
            let write = move || folder::write(&path, &bytes, folder::mode_below(&cluster), publish);
            let written = self.timed(name, rangedb_host::blocking(write)).await?;
            return written.map_err(|error| self.write_error(name, &error));
        }
        let (path, bytes, creates) =
            (Path::from(name), Bytes::from(bytes), mode == PutMode::Create);
        // Some servers ignore `If-None-Match`. With them, only writers that meet replace each other's file.
        if creates && self.is_s3() && self.exists(name).await? {
            return Ok(());
        }
        let mut conflicts = 0;
        loop {
            let put = self.objects.put_opts(&path, bytes.clone().into(), mode.clone().into());
            let conflict = match self.timed(name, put).await? {
                Ok(_) => return Ok(()),
                // Also stands for every HTTP 409, with which S3 refuses a write that has met another operation.
                Err(conflict @ AlreadyExists { .. }) => conflict,
                Err(error) => return Err(self.write_error(name, &error)),
            };
            if creates && self.exists(name).await? {
                return Ok(());
            }
            if conflicts == CONFLICTS_MAX {
                return Err(self.error(name, format!("the store refuses the write: {conflict}")));
            }
            conflicts += 1;
            tokio::time::sleep(CONFLICT_PAUSE).await;
        }
    }

    /// Asks the server to create a file that exists, with the same content. Returns whether it has replaced the file.
    pub(crate) async fn replaces_on_create(&self, name: &str) -> Result<bool> {
        if !self.is_s3() {
            return Ok(false);
        }
        let (path, content) = (Path::from(name), self.read(name).await?);
        let put = self.objects.put_opts(&path, content.into(), PutMode::Create.into());
        match self.timed(name, put).await? {
            Ok(_) => Ok(true),
            Err(AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.error(name, error)),
        }
    }

    fn is_s3(&self) -> bool {
        self.url.starts_with("s3://")
    }

    pub async fn exists(&self, name: &str) -> Result<bool> {
        match self.timed(name, self.objects.head(&Path::from(name))).await? {
            Ok(_) => Ok(true),
            Err(NotFound { .. }) => Ok(false),
            Err(error) => Err(self.error(name, error)),
        }
    }

    /// The numbers that name the folders in a folder, in order.
    pub(crate) async fn numbers(&self, folder: &str) -> Result<Vec<u64>> {
        let names = self.folders(folder).await?;
        let mut numbers: Vec<_> = names.iter().flat_map(|name| name.parse()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// The names of the folders in a folder, without their path.
    pub(crate) async fn folders(&self, folder: &str) -> Result<Vec<String>> {
        let listed =
            self.timed(folder, self.objects.list_with_delimiter(Some(&Path::from(folder)))).await?;
        let folders = listed.map_err(|error| self.error(folder, error))?.common_prefixes;
        Ok(folders.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    /// True if there is a file below a folder.
    pub(crate) async fn has_files(&self, folder: &str) -> Result<bool> {
        let mut listed = self.objects.list(Some(&Path::from(folder)));
        let first = self.timed(folder, listed.next()).await?.transpose();
        Ok(first.map_err(|error| self.error(folder, error))?.is_some())
    }

    /// The names and sizes of all files below a folder.
    pub(crate) async fn files(&self, folder: &str) -> Result<Vec<(String, u64)>> {
        let (mut listed, mut files) = (self.objects.list(Some(&Path::from(folder))), Vec::new());
        while let Some(file) = self.timed(folder, listed.next()).await? {
            let file = file.map_err(|error| self.error(folder, error))?;
            files.push((file.location.to_string(), file.size));
        }
        Ok(files)
    }

    /// Also removes what failed writes have left in the folder, and no listing shows: empty folders and temporary files.
    pub(crate) async fn delete_folder(&self, folder: &str) -> Result<()> {
        self.delete(self.files(folder).await?.into_iter().map(|(name, _)| name).collect()).await?;
        if self.is_s3() {
            return Ok(());
        }
        let path = PathBuf::from(self.shown(folder));
        let removed = rangedb_host::blocking(move || std::fs::remove_dir_all(path));
        // The folder may be gone already. One that stays has no backup.
        self.timed(folder, removed).await.map(drop)
    }

    /// Deletes files, if they exist.
    pub(crate) async fn delete(&self, names: Vec<String>) -> Result<()> {
        let paths = stream::iter(names).map(|name| Ok(Path::from(name)));
        let mut deleted = self.objects.delete_stream(paths.boxed());
        while let Some(result) = self.timed("", deleted.next()).await? {
            match result {
                Ok(_) | Err(NotFound { .. }) => {}
                Err(error) => return Err(self.error("", error)),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_has_one_name_however_it_is_written() {
        let names = ["/a b/c", "/a b//c/", "/a b/./c", "file:///a b/c"];
        for url in names {
            assert_eq!(Store::open(url).unwrap().url(), "/a b/c", "{url}");
        }
        assert_eq!(Store::open("file:///a%20b").unwrap().url(), "/a%20b");
        let folders = ["", "/", "a", "/a/../b", "/a\r", "file://a/b", "ftp://a/b"];
        for url in folders.into_iter().chain(["s3://", "s3://../a", "s3://a:1/b", "s3://a/b?c"]) {
            assert!(matches!(Store::open(url), Err(Error::Invalid(_))), "{url}");
        }
    }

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
