//! Stores open transactions between invocations of this program, each in a file.
//!
//! Invariants: only their owner can read the files; the default is never a transaction of another cluster or of another
//! shell, nor one of two that were open at the same time. Scripts that one terminal has started share its shell.

use super::open::IsolationLevel;
use super::shell;
use crate::support::exit::Failure;
use crate::support::files::{self, Access};
use crate::support::output::milliseconds;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::{SavedLocks, SavedTransaction, Version};
use serde::{Deserialize, Serialize};
use std::fs::DirEntry;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Files that have not changed for this long are deleted. Transactions last at most ten minutes.
const KEPT: Duration = Duration::from_secs(3600);
/// The extension of an empty file beside that of a transaction.
const COMMITTING: &str = "committing";

/// The open transactions of this user on one cluster.
pub struct Store {
    /// The folder for all clusters.
    all: PathBuf,
    folder: PathBuf,
    shell: String,
}

/// The file of a transaction. Bytes are base64.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct FileJson {
    token: String,
    isolation: IsolationLevel,
    writes: Vec<(String, Option<String>)>,
    /// Keys with their times to live in milliseconds.
    #[serde(default)]
    ttls: Vec<(String, u64)>,
    keys_read: Vec<String>,
    spans_read: Vec<(String, String)>,
    locks: Option<LocksJson>,
}

/// The locks of a pessimistic transaction.
#[derive(Serialize, Deserialize)]
struct LocksJson {
    has_snapshot: bool,
    primary_key: Option<String>,
    unfinished: Option<String>,
    wait_ms: u64,
}

impl Store {
    /// Opens the folder for the transactions of a cluster.
    pub fn open(cluster_id: &str) -> Result<Self, Failure> {
        let words = "no folder to store the transaction in; set HOME or XDG_STATE_HOME";
        let state =
            crate::support::user_file::state_folder().ok_or_else(|| Failure::usage(words))?;
        let plain = |character: char| character.is_ascii_alphanumeric() || character == '-';
        if cluster_id.is_empty() || !cluster_id.chars().all(plain) {
            return Err(Failure::other("the response contains no valid cluster id; try again"));
        }
        Ok(Self::at(state.join("transactions"), cluster_id, shell::session()))
    }

    fn at(all: PathBuf, cluster_id: &str, shell: String) -> Self {
        Self { folder: all.join(cluster_id), all, shell }
    }

    /// Stores a new transaction, which may last for `timeout`.
    pub fn begin(&self, saved: &SavedTransaction, timeout: Duration) -> Result<(), Failure> {
        for entry in entries(&self.folder) {
            let modified = entry.metadata().and_then(|data| data.modified()).ok();
            if modified
                .and_then(|at| rangedb_host::wall_time().duration_since(at).ok())
                .is_some_and(|age| age > KEPT)
            {
                // If this fails, the next invocation tries again.
                let _ = std::fs::remove_file(entry.path());
            }
        }
        let name = format!("{}.{}.{}.json", saved.id.0, milliseconds(timeout), self.shell);
        self.write(&self.folder.join(name), saved)
    }

    /// Updates the file of a transaction.
    pub fn store(&self, saved: &SavedTransaction) -> Result<(), Failure> {
        self.write(&self.path_of(saved.id)?, saved)
    }

    fn write(&self, path: &Path, saved: &SavedTransaction) -> Result<(), Failure> {
        let file = FileJson::new(saved);
        let write = || -> std::io::Result<()> {
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
            files::replace(path, &serde_json::to_vec(&file)?, Access::Owner)
        };
        write().map_err(|error| Failure::other(format!("cannot write {}: {error}", path.display())))
    }

    /// Reads the transaction with this id, or the one that is open in this shell.
    pub fn load(&self, id: Option<u64>) -> Result<SavedTransaction, Failure> {
        let id = match id {
            Some(id) => Version(id),
            None => self.only()?,
        };
        let path = self.path_of(id)?;
        let text = std::fs::read(&path)
            .map_err(|error| Failure::other(format!("cannot read {}: {error}", path.display())))?;
        let file = serde_json::from_slice::<FileJson>(&text).ok();
        file.and_then(|file| file.saved(id)).ok_or_else(|| {
            let path = path.display();
            Failure::other(format!("{path} is damaged; delete it and begin a new transaction"))
        })
    }

    /// Records that a commit of the transaction may have been sent.
    pub fn mark_committing(&self, id: Version) -> Result<(), Failure> {
        let path = self.path_of(id)?.with_extension(COMMITTING);
        files::replace(&path, &[], Access::Owner)
            .map_err(|error| Failure::other(format!("cannot write {}: {error}", path.display())))
    }

    pub fn is_committing(&self, id: Version) -> Result<bool, Failure> {
        Ok(self.path_of(id)?.with_extension(COMMITTING).exists())
    }

    /// Deletes the files of a transaction.
    pub fn remove(&self, id: Version) -> Result<(), Failure> {
        let path = self.path_of(id)?;
        // Most transactions that are rolled back have none.
        let _ = std::fs::remove_file(path.with_extension(COMMITTING));
        std::fs::remove_file(&path)
            .map_err(|error| Failure::other(format!("cannot remove {}: {error}", path.display())))
    }

    fn path_of(&self, id: Version) -> Result<PathBuf, Failure> {
        let find = |folder: &Path| files(folder).into_iter().find(|file| file.id == id.0);
        if let Some(file) = find(&self.folder) {
            return Ok(file.path);
        }
        let clusters = entries(&self.all);
        Err(Failure::usage(if clusters.iter().any(|folder| find(&folder.path()).is_some()) {
            format!(
                "transaction {id} belongs to another cluster; set the gateways of that cluster with --endpoints"
            )
        } else {
            format!("transaction {id} does not exist or has ended; start one with `txn begin`")
        }))
    }

    /// The last transaction begun in this shell, unless another one was still open then. Ids increase.
    fn only(&self) -> Result<Version, Failure> {
        let mut own = files(&self.folder);
        own.retain(|file| file.shell == self.shell);
        own.sort_unstable_by_key(|file| file.id);
        if let Some(last) = own.pop().map(|file| Version(file.id)) {
            let Some(other) = own.iter().find(|it| last.since(Version(it.id)) <= it.timeout) else {
                return Ok(last);
            };
            return Err(Failure::usage(format!(
                "the transactions {} and {last} are both open in this shell; name one with --id, or end one with \
                 `txn rollback --id ID`",
                other.id
            )));
        }
        Err(Failure::usage(match files(&self.folder).iter().map(|file| file.id).max() {
            None => "no transaction is open on this cluster; start one with `txn begin`".to_owned(),
            Some(id) => format!(
                "no transaction is open in this shell; start one with `txn begin`, or use one of another shell with \
                 --id {id}"
            ),
        }))
    }
}

struct File {
    id: u64,
    timeout: Duration,
    shell: String,
    path: PathBuf,
}

/// None if the folder cannot be read.
fn entries(folder: &Path) -> Vec<DirEntry> {
    std::fs::read_dir(folder).map(|entries| entries.flatten().collect()).unwrap_or_default()
}

/// The files of all transactions on one cluster.
fn files(folder: &Path) -> Vec<File> {
    let file = |entry: &DirEntry| {
        let path = entry.path();
        let (id, rest) = path.file_name()?.to_str()?.strip_suffix(".json")?.split_once('.')?;
        let (timeout_ms, shell) = rest.split_once('.')?;
        let timeout = Duration::from_millis(timeout_ms.parse().ok()?);
        Some(File { id: id.parse().ok()?, timeout, shell: shell.to_owned(), path })
    };
    entries(folder).iter().filter_map(file).collect()
}

fn text(bytes: &Bytes) -> String {
    BASE64.encode(bytes)
}

fn bytes(text: impl AsRef<str>) -> Option<Bytes> {
    BASE64.decode(text.as_ref()).map(Bytes::from).ok()
}

/// `None` if the text is present but invalid.
fn optional_bytes(text: Option<&String>) -> Option<Option<Bytes>> {
    text.map_or(Some(None), |text| bytes(text).map(Some))
}

impl FileJson {
    fn new(saved: &SavedTransaction) -> Self {
        Self {
            token: text(&saved.token),
            isolation: saved.isolation.into(),
            writes: saved.writes.iter().map_to_vec(|(k, v)| (text(k), v.as_ref().map(text))),
            ttls: saved.ttls.iter().map_to_vec(|(key, ttl)| (text(key), milliseconds(*ttl))),
            keys_read: saved.keys_read.iter().map_to_vec(text),
            spans_read: saved.spans_read.iter().map_to_vec(|(a, b)| (text(a), text(b))),
            locks: saved.locks.as_ref().map(|locks| LocksJson {
                has_snapshot: locks.has_snapshot,
                primary_key: locks.primary_key.as_ref().map(text),
                unfinished: locks.unfinished.as_ref().map(text),
                wait_ms: milliseconds(locks.wait),
            }),
        }
    }

    /// `None` if the file is damaged.
    fn saved(&self, id: Version) -> Option<SavedTransaction> {
        let (mut writes, mut ttls, mut keys_read, mut spans_read) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for (key, value) in &self.writes {
            writes.push((bytes(key)?, optional_bytes(value.as_ref())?));
        }
        for (key, ttl) in &self.ttls {
            ttls.push((bytes(key)?, Duration::from_millis(*ttl)));
        }
        for key in &self.keys_read {
            keys_read.push(bytes(key)?);
        }
        for (start, end) in &self.spans_read {
            spans_read.push((bytes(start)?, bytes(end)?));
        }
        let locks = match &self.locks {
            Some(locks) => Some(SavedLocks {
                has_snapshot: locks.has_snapshot,
                primary_key: optional_bytes(locks.primary_key.as_ref())?,
                unfinished: optional_bytes(locks.unfinished.as_ref())?,
                wait: Duration::from_millis(locks.wait_ms),
            }),
            None => None,
        };
        Some(SavedTransaction {
            token: bytes(&self.token)?,
            id,
            isolation: self.isolation.into(),
            writes,
            ttls,
            checks: Vec::new(),
            keys_read,
            spans_read,
            locks,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_client::Isolation;
    use std::os::unix::fs::PermissionsExt as _;

    const MINUTE: Duration = Duration::from_secs(60);

    fn saved(id: u64) -> SavedTransaction {
        SavedTransaction {
            token: Bytes::from_static(b"\x01token"),
            id: Version(id),
            isolation: Isolation::Serializable,
            writes: vec![("k".into(), Some("v".into())), ("l".into(), None)],
            ttls: vec![("k".into(), Duration::from_secs(30))],
            checks: Vec::new(),
            keys_read: vec![Bytes::from_static(b"\xff")],
            spans_read: vec![("a".into(), Bytes::new())],
            locks: (id == 7).then(|| SavedLocks {
                has_snapshot: true,
                primary_key: Some(Bytes::from_static(b"k")),
                unfinished: Some(Bytes::from_static(b"\xfe")),
                wait: Duration::from_secs(9),
            }),
        }
    }

    #[test]
    fn transactions_are_kept_between_calls() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::at(folder.path().join("rangedb"), "c", "1-1".to_owned());
        assert!(store.load(None).unwrap_err().message.contains("txn begin"));
        store.begin(&saved(5), MINUTE).unwrap();
        store.begin(&saved(7), MINUTE).unwrap();
        assert!(store.load(None).unwrap_err().message.contains("5 and 7 are both open"));
        assert_eq!(store.load(Some(7)).unwrap(), saved(7));
        assert_eq!(store.load(Some(5)).unwrap(), saved(5));
        let changed = SavedTransaction { writes: Vec::new(), ..saved(5) };
        store.store(&changed).unwrap();
        assert_eq!(store.load(Some(5)).unwrap(), changed);
        store.remove(Version(7)).unwrap();
        assert_eq!(store.load(None).unwrap().id, Version(5));
        assert!(store.load(Some(7)).unwrap_err().message.contains("txn begin"));
        let later = Version::new(61_000, 0);
        store.begin(&saved(later.0), MINUTE).unwrap();
        assert_eq!(store.load(None).unwrap().id, later, "the first had expired when it began");
    }

    #[test]
    fn the_default_transaction_belongs_to_this_cluster_and_shell() {
        let folder = tempfile::tempdir().unwrap();
        let open = |cluster, shell: &str| {
            Store::at(folder.path().join("transactions"), cluster, shell.to_owned())
        };
        let (own, other_shell) = (open("ours", "1-1"), open("ours", "2-1"));
        let other_cluster = open("theirs", "1-1");
        own.begin(&saved(5), MINUTE).unwrap();
        other_shell.begin(&saved(6), MINUTE).unwrap();
        assert_eq!(own.load(None).unwrap().id, Version(5));
        assert_eq!(other_shell.load(None).unwrap().id, Version(6));
        let none = other_cluster.load(None).unwrap_err().message;
        assert!(none.contains("on this cluster"), "{none}");
        let foreign = other_cluster.load(Some(5)).unwrap_err().message;
        assert!(foreign.contains("another cluster"), "{foreign}");
        // Every shell can use the transaction by its id, but it stays assigned to the shell that began it.
        other_shell.store(&other_shell.load(Some(5)).unwrap()).unwrap();
        assert_eq!(own.load(None).unwrap().id, Version(5));
        assert_eq!(other_shell.load(None).unwrap().id, Version(6));
        own.remove(Version(5)).unwrap();
        let none = own.load(None).unwrap_err().message;
        assert!(none.contains("this shell") && none.contains("--id 6"), "{none}");
    }

    #[test]
    fn only_the_owner_can_read_transaction_files() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::at(folder.path().join("transactions"), "c", "1-1".to_owned());
        store.begin(&saved(5), MINUTE).unwrap();
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&store.all), mode(&store.folder)), (0o700, 0o700));
        assert_eq!(mode(&store.path_of(Version(5)).unwrap()), 0o600);
    }
}
