//! The last known rules of key spaces, on disk. A node that starts follows them until placement sends them again, so that
//! no put misses its time to live.
//!
//! Invariant: nothing else depends on the file; an unreadable file is treated as missing.

use crate::execution::keyspaces::{KeyspaceRule, KeyspaceTable};
use rangedb_host::blocking;
use rangedb_service::data_dir::FolderFiles;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};

const FILE: &str = "KEYSPACES";
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct RulesFile {
    format: u32,
    keyspaces: Vec<KeyspaceRule>,
}

/// The file with the rules of key spaces, and the rules that were last stored in it.
pub struct KnownRules {
    files: FolderFiles,
    stored: Vec<KeyspaceRule>,
}

impl KnownRules {
    /// Gives the stored rules to the table. The node has no allowances until placement sends them.
    pub fn load(files: FolderFiles, table: &KeyspaceTable) -> Self {
        let stored = read(&files).unwrap_or_else(|error| {
            tracing::warn!(folder = %files.folder().display(), %error, "the rules of key spaces cannot be read; placement will send them");
            Vec::new()
        });
        table.update(0, stored.iter().map(|rule| (rule.clone(), None)).collect());
        Self { files, stored }
    }

    /// Stores the rules if they have changed.
    pub async fn store_changes(&mut self, table: &KeyspaceTable) {
        let rules: Vec<_> = table.all().iter().map(|keyspace| keyspace.rule.clone()).collect();
        if rules == self.stored {
            return;
        }
        self.stored.clone_from(&rules);
        let files = self.files.clone();
        let write =
            move || files.replace_json(FILE, &RulesFile { format: FORMAT, keyspaces: rules });
        let written = blocking(write).catch_panic().await;
        if let Err(error) = written.map_err(io::Error::other).flatten() {
            tracing::warn!(%error, "the rules of key spaces cannot be kept on disk");
        }
    }
}

fn read(files: &FolderFiles) -> io::Result<Vec<KeyspaceRule>> {
    let bytes = match files.read(FILE) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let RulesFile { format, keyspaces } = serde_json::from_slice(&bytes)?;
    if format == FORMAT {
        Ok(keyspaces)
    } else {
        Err(io::Error::other(format!("format {format} is not known")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::execution::keyspaces::Eviction;

    #[tokio::test]
    async fn a_node_that_starts_knows_the_rules_and_a_damaged_file_is_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let load = || {
            let table = KeyspaceTable::default();
            (KnownRules::load(FolderFiles::new(folder.path(), None), &table), table)
        };
        let (mut known, table) = load();
        assert!(table.is_empty());
        let (prefix, eviction) = (b"c/\xff".to_vec(), Eviction::Ttl);
        let rule = KeyspaceRule { prefix, bytes_max: 500, eviction, ttl_default_ms: 7 };
        table.update(1, vec![(rule.clone(), None)]);
        known.store_changes(&table).await;
        let found = load().1.find(b"c/\xff1").unwrap();
        assert_eq!(found.rule, rule);
        std::fs::write(folder.path().join(FILE), "{").unwrap();
        assert!(load().1.is_empty());
    }
}
