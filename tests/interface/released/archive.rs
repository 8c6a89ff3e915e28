//! The archives of released folders, and the record of what they contain.

use anyhow::{Context as _, Result, ensure};
use rangedb_tests::ports;
use rangedb_types::{FeatureLevel, Timestamp};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

pub const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
pub const MEMBERS: [&str; 3] = ["placement-1", "placement-2", "placement-3"];
pub const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];
const ARCHIVES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/interface/released");
const EXTENSION: &str = ".tar.gz";

/// What the released programs acknowledged.
#[derive(Deserialize)]
pub struct Expected {
    /// In the order of their versions.
    pub writes: Vec<Write>,
    /// Keys of writes without an answer. They may exist.
    pub undecided: Vec<String>,
    /// Later writes are in no engine.
    pub only_in_logs_after: Option<u64>,
    pub settings: BTreeMap<String, String>,
    pub range_starts: Vec<String>,
    pub keyspace: Option<Keyspace>,
    pub users: Option<Users>,
    /// The version of the last write that the backup's change log has.
    pub backup_version: Option<u64>,
    /// The feature level of the cluster.
    #[serde(default)]
    pub level: FeatureLevel,
    /// Of a `dev` folder from feature level 2 on.
    pub engine: Option<String>,
    /// The key is in `master.keys`.
    #[serde(default)]
    pub is_encrypted: bool,
    pub index: Option<Index>,
    pub counter: Option<Counter>,
    pub etcd: Option<EtcdStore>,
    /// The prefix of a second etcd store, which is closed. From feature level 4 on.
    pub closed_store: Option<String>,
    pub link: Option<Link>,
    /// The peer addresses of the folders `server-1` to `server-3`.
    #[serde(default)]
    pub peers: Vec<String>,
    pub unapplied: Option<Unapplied>,
}

/// A merge that only the first node has applied, and a change of a setting that the third member has not applied.
#[derive(Deserialize)]
pub struct Unapplied {
    pub left_range_id: u64,
    pub right_range_id: u64,
    pub setting: String,
}

/// An index of the field `colour`.
#[derive(Deserialize)]
pub struct Index {
    pub name: String,
    pub prefix: String,
    pub red_keys: Vec<String>,
}

#[derive(Deserialize)]
pub struct Counter {
    pub key: String,
    pub sum: i64,
}

#[derive(Deserialize)]
pub struct EtcdStore {
    pub prefix: String,
    /// All keys with their revisions and leases, in the JSON of etcd's API.
    pub kvs: serde_json::Value,
    /// From feature level 3 on, the store requires a login.
    pub root_password: Option<String>,
}

#[derive(Deserialize)]
pub struct Link {
    pub name: String,
    pub prefix: String,
    /// The version of the last write in its source.
    pub source_version: u64,
    /// The name of an export of the same cluster.
    pub export: String,
}

#[derive(Deserialize)]
pub struct Write {
    pub key: String,
    /// `None` for a deletion.
    pub value: Option<String>,
    pub version: u64,
    pub ttl_seconds: Option<u64>,
}

#[derive(Deserialize)]
pub struct Keyspace {
    pub prefix: String,
    pub bytes_max: u64,
}

#[derive(Deserialize)]
pub struct Users {
    pub admin_key: String,
    /// This user may write below `a/` only.
    pub name: String,
    pub password: String,
}

impl Expected {
    /// The last writes up to `version` of the keys that have a value at the time `now_ms`.
    pub fn live(&self, version: u64, now_ms: u64) -> BTreeMap<&str, &Write> {
        let writes = self.writes.iter().filter(|write| write.version <= version);
        let mut last: BTreeMap<_, _> = writes.map(|write| (write.key.as_str(), write)).collect();
        last.retain(|_, write| {
            let written_ms = Timestamp(write.version).physical_ms();
            let expired = write.ttl_seconds.is_some_and(|ttl| written_ms + ttl * 1000 <= now_ms);
            write.value.is_some() && !expired
        });
        last
    }
}

/// The names of all archives, such as `c098985-dev`.
pub fn names() -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for entry in std::fs::read_dir(ARCHIVES)? {
        let file = entry?.file_name();
        names.extend(file.to_string_lossy().strip_suffix(EXTENSION).map(str::to_owned));
    }
    Ok(names)
}

pub fn file(name: &str) -> PathBuf {
    Path::new(ARCHIVES).join(format!("{name}{EXTENSION}"))
}

/// Which processes have written an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    Dev,
    /// [`MEMBERS`] and [`NODES`].
    Cluster,
    /// [`SERVERS`].
    Servers,
}

/// An unpacked archive.
pub struct Folders {
    pub name: String,
    root: TempDir,
    pub expected: Expected,
}

impl Folders {
    pub fn unpack(name: &str) -> Result<Self> {
        let root = tempfile::tempdir()?;
        let mut tar = Command::new("tar");
        tar.args(["--no-same-owner", "-xmzf"]).arg(file(name)).arg("-C").arg(root.path());
        ensure!(tar.status().context("tar")?.success(), "{tar:?} failed");
        let expected = serde_json::from_slice(&std::fs::read(root.path().join("expected.json"))?)?;
        // Tests that run at the same time would all find the stored ports free.
        let ports_file = root.path().join("dev/dev.json");
        if ports_file.exists() {
            let mut stored: serde_json::Value =
                serde_json::from_slice(&std::fs::read(&ports_file)?)?;
            for port in ["/placement/grpc", "/placement/http", "/nodes/0/grpc", "/nodes/0/http"] {
                *stored.pointer_mut(port).context(port)? = ports::free()?.into();
            }
            std::fs::write(ports_file, stored.to_string())?;
        }
        Ok(Self { name: name.to_owned(), root, expected })
    }

    /// What follows the commit in the name.
    pub fn kind(&self) -> &str {
        self.name.split_once('-').map_or("", |(_, kind)| kind)
    }

    pub fn layout(&self) -> Layout {
        match self.kind().rsplit('-').next() {
            Some("cluster") => Layout::Cluster,
            Some("servers") => Layout::Servers,
            _ => Layout::Dev,
        }
    }

    /// The names of the data folders, one for each process.
    pub fn data_dirs(&self) -> Vec<&'static str> {
        match self.layout() {
            Layout::Dev => vec!["dev"],
            Layout::Cluster => [MEMBERS, NODES].concat(),
            Layout::Servers => SERVERS.to_vec(),
        }
    }

    pub fn is_below_floor(&self) -> bool {
        self.expected.level < FeatureLevel::FLOOR
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    /// A path as an argument of a program.
    pub fn text(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }
}

/// The contents of all files below a folder.
pub fn files(folder: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files(&path)?);
            found.insert(path, Vec::new());
        } else {
            found.insert(path.clone(), std::fs::read(path)?);
        }
    }
    Ok(found)
}
