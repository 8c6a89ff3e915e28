//! The files of one cluster in a store. They are read and written as checked records.

use crate::envelope::{self, CONTENT_BYTES_MAX, EncryptionKey, random_bytes};
use crate::error::{Error, Result};
use crate::layout;
use crate::records::Record;
use crate::store::Store;
use bytes::Bytes;
use futures::future::BoxFuture;
use object_store::PutMode;
use prost::Message;
use rangedb_host::blocking;
use rangedb_types::{ClusterId, Timestamp};

/// Returns the format and the content of a file; `None` if it would be too large.
type Encode = Box<dyn FnOnce() -> Option<(u8, Vec<u8>)> + Send>;

/// The backups and change logs of one cluster.
#[derive(Clone)]
pub struct Archive {
    /// Has the archives of all clusters.
    location: Store,
    /// Has the files of this archive.
    pub(crate) store: Store,
    cluster: String,
    key: Option<EncryptionKey>,
    other_clusters: Vec<String>,
}

impl Archive {
    fn new(location: Store, cluster: &str, key: Option<EncryptionKey>) -> Self {
        let store = location.of_cluster(cluster);
        Self { location, store, cluster: cluster.to_owned(), key, other_clusters: Vec::new() }
    }

    /// Opens the archive of a cluster, and creates it if there is none.
    pub async fn create(store: Store, cluster: &str, key: Option<EncryptionKey>) -> Result<Self> {
        let archive = Self::new(store, cluster, key);
        match archive.write(layout::MARKER, (), PutMode::Create).await {
            // A full location must accept a schedule that keeps less.
            Err(Error::Full { .. }) if archive.store.exists(layout::MARKER).await? => {}
            written => written.map(drop)?,
        }
        archive.check().await?;
        Ok(archive)
    }

    /// Opens an archive that exists.
    pub async fn open(store: Store, cluster: &str, key: Option<EncryptionKey>) -> Result<Self> {
        let archive = Self::new(store, cluster, key);
        archive.check().await?;
        Ok(archive)
    }

    /// Opens the archive of the cluster `wanted`. If that is empty: of `own`, or else the only one in the store.
    /// It is `Refused` unless there is exactly one.
    pub async fn find(
        store: Store,
        wanted: &str,
        own: &str,
        key: Option<EncryptionKey>,
    ) -> Result<Self> {
        let mut clusters = store.folders("").await?;
        clusters.retain(|name| name.parse::<ClusterId>().is_ok());
        let preferred = if wanted.is_empty() { own } else { wanted };
        let url = store.url();
        let cluster = match &clusters[..] {
            all if all.iter().any(|name| name == preferred) => preferred,
            [only] if wanted.is_empty() => only,
            [] => return Err(Error::Refused(format!("there are no backups at {url}"))),
            all => {
                let all = all.join(", ");
                let message = format!("{url} has backups of {all}; choose one with --cluster");
                return Err(Error::Refused(message));
            }
        };
        let mut archive = Self::open(store, cluster, key).await?;
        clusters.retain(|name| *name != archive.cluster);
        archive.other_clusters = clusters;
        Ok(archive)
    }

    /// Checks that the archive is still there. Without this, a folder that is not mounted would be filled anew.
    /// A missing archive is `Unavailable`, one with another key `Unreadable`.
    pub async fn check(&self) -> Result<()> {
        match self.read(layout::MARKER).await {
            Err(Error::Missing { file }) => {
                let why = "it is missing; all gateways must see the same files at this location";
                Err(Error::Unavailable { file, why: why.to_owned() })
            }
            read => read,
        }
    }

    /// False for an object store.
    pub const fn is_folder(&self) -> bool {
        self.store.is_folder
    }

    /// Writes a file with a random name, which other gateways find only if they see the same folder. Returns its name in
    /// the store; `None` if that is no folder, or is full.
    pub async fn write_probe(&self) -> Result<Option<String>> {
        if !self.store.is_folder {
            return Ok(None);
        }
        let file = format!("PROBE-{:032x}", u128::from_be_bytes(random_bytes()));
        match self.store.write(&file, Vec::new(), PutMode::Overwrite).await {
            Err(Error::Full { .. }) => Ok(None),
            written => written.map(|()| Some(self.path(&file))),
        }
    }

    pub async fn delete_probe(&self, file: String) -> Result<()> {
        self.location.delete(vec![file]).await
    }

    /// True if the backup has its manifest.
    pub async fn has_backup(&self, version: Timestamp) -> Result<bool> {
        self.store.exists(&layout::manifest(version)).await
    }

    /// True if the location is a folder that lacks the manifest of a backup. It needs no key, and blocks.
    pub fn folder_lacks_backup(url: &str, cluster: &str, version: Timestamp) -> bool {
        let manifest = format!("{url}/{cluster}/{}", layout::manifest(version));
        url.starts_with('/') && matches!(std::fs::exists(manifest), Ok(false))
    }

    pub fn url(&self) -> &str {
        self.location.url()
    }

    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The other clusters that have an archive in the store. Empty unless [`Self::find`] has opened this one.
    pub fn other_clusters(&self) -> &[String] {
        &self.other_clusters
    }

    pub const fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    /// The name of a file in the location.
    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.cluster)
    }

    pub(crate) async fn read<M: Message + Default + 'static>(&self, name: &str) -> Result<M> {
        let (path, file, key) = (self.path(name), self.store.shown(name), self.key.clone());
        let bytes = self.store.read(name).await?;
        let decode = move || {
            let content = Bytes::from(envelope::open(&path, &file, bytes, key.as_ref())?);
            M::decode(content).map_err(|_| Error::Damaged { file, why: "it cannot be decoded" })
        };
        blocking(decode).await
    }

    /// Writes a record, and returns the size of its file.
    pub(crate) fn write<'a>(
        &'a self,
        name: &'a str,
        record: impl Record,
        mode: PutMode,
    ) -> BoxFuture<'a, Result<u64>> {
        let encode = move || {
            // Half of the limit, because compression can make a file longer.
            if record.encoded_len() as u64 > CONTENT_BYTES_MAX / 2 {
                return None;
            }
            Some((record.format(), record.encode_to_vec()))
        };
        self.write_encoded(name, Box::new(encode), mode)
    }

    fn write_encoded<'a>(
        &'a self,
        name: &'a str,
        encode: Encode,
        mode: PutMode,
    ) -> BoxFuture<'a, Result<u64>> {
        let (path, key) = (self.path(name), self.key.clone());
        let seal = move || {
            let (format, content) = encode()?;
            Some(envelope::seal(&path, format, &content, key.as_ref()))
        };
        Box::pin(async move {
            let too_large =
                || Error::Refused(format!("{} would be too large", self.store.shown(name)));
            let bytes = blocking(seal).await.ok_or_else(too_large)?;
            let size_bytes = bytes.len() as u64;
            self.store.write(name, bytes, mode).await?;
            Ok(size_bytes)
        })
    }

    /// The versions of all backups that have a folder, even an empty one.
    pub async fn begun_backups(&self) -> Result<Vec<Timestamp>> {
        Ok(self.store.numbers(layout::BACKUPS).await?.into_iter().map(Timestamp).collect())
    }
}
