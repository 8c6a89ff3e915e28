//! Loads sorted keys in commits of a few mebibytes, between which other writes proceed.

use super::tree::Tree;
use crate::{BulkLoader, Durability, EngineError, Family, Result, WriteBatch};
use std::sync::Arc;

const COMMIT_BYTES: usize = 4 << 20;

pub(super) struct BTreeBulkLoader {
    tree: Arc<Tree>,
    batch: WriteBatch,
    /// By [`Family::index`].
    last_keys: [Option<Vec<u8>>; Family::ALL.len()],
}

impl BTreeBulkLoader {
    pub(super) fn new(tree: Arc<Tree>) -> Self {
        Self { tree, batch: WriteBatch::new(), last_keys: Default::default() }
    }
}

impl BulkLoader for BTreeBulkLoader {
    fn add(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()> {
        let last = &mut self.last_keys[family.index()];
        if last.as_deref().is_some_and(|last| key <= last) {
            let detail = format!("the keys of {family} that are loaded do not ascend");
            return Err(EngineError::Invalid { detail });
        }
        key.clone_into(last.get_or_insert_default());
        self.batch.put(family, key, value);
        if self.batch.byte_size() >= COMMIT_BYTES {
            self.tree.write(&self.batch, Durability::Buffered)?;
            self.batch.clear();
        }
        Ok(())
    }

    fn ingest(self: Box<Self>) -> Result<()> {
        self.tree.write(&self.batch, Durability::Synced)
    }
}
