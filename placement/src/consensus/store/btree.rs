//! The tables of a member in one B+tree file of redb.

use super::{Change, Database, DatabaseError, Row, Table};
use crate::consensus::engine::Engine;
use rangedb_page_file::Opened;
use rangedb_service::encryption::Keyring;
use redb::{ReadOnlyTable, ReadableDatabase as _, ReadableTable as _, TableDefinition};
use std::path::Path;

/// The state machine is in memory, so only the end of the log is read often.
const CACHE_BYTES: usize = 16 << 20;

type Bytes = &'static [u8];

pub(super) struct BTree {
    file: Opened,
}

const fn definition(table: Table) -> TableDefinition<'static, Bytes, Bytes> {
    TableDefinition::new(table.name())
}

impl BTree {
    pub(super) fn open(folder: &Path, keyring: Option<&Keyring>) -> Result<Self, DatabaseError> {
        std::fs::create_dir_all(folder)?;
        let path = folder.join(Engine::BTree.marker_file());
        let btree = Self { file: rangedb_page_file::open(&path, keyring, CACHE_BYTES)? };
        // A commit creates the tables. A full disk ends the start, as with RocksDB.
        btree.file.status.wait_when_full(false);
        btree.write(&[])?;
        btree.file.status.wait_when_full(true);
        Ok(btree)
    }

    fn read<T>(
        &self,
        table: Table,
        read: impl FnOnce(ReadOnlyTable<Bytes, Bytes>) -> Result<T, redb::Error>,
    ) -> Result<T, DatabaseError> {
        let open = || -> Result<_, redb::Error> {
            Ok(self.file.database.begin_read()?.open_table(definition(table))?)
        };
        Ok(open().and_then(read).map_err(|error| self.file.status.explain(error))?)
    }

    fn commit(&self, changes: &[(Table, Change)]) -> Result<(), redb::Error> {
        let mut transaction = self.file.database.begin_write()?;
        // The commit then has two phases, so a damaged last one is an error, and is not rolled back silently.
        transaction.set_quick_repair(true);
        for table in Table::ALL {
            let mut rows = transaction.open_table(definition(table))?;
            for (_, change) in changes.iter().filter(|(changed, _)| *changed == table) {
                match change {
                    Change::Put { key, value } => {
                        rows.insert(key.as_slice(), value.as_slice())?;
                    }
                    Change::Delete { key } => {
                        rows.remove(key.as_slice())?;
                    }
                    Change::DeleteSpan { start, end } => {
                        rows.retain_in(start.as_slice()..end.as_slice(), |_, _| false)?;
                    }
                }
            }
        }
        Ok(transaction.commit()?)
    }
}

impl Database for BTree {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, DatabaseError> {
        self.read(table, |rows| {
            let value = rows.get(key)?.map(|value| value.value().to_vec());
            Ok(value)
        })
    }

    fn write(&self, changes: &[(Table, Change)]) -> Result<(), DatabaseError> {
        Ok(self.commit(changes).map_err(|error| self.file.status.explain(error))?)
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), DatabaseError> {
        self.read(table, |rows| {
            for row in rows.range(from..)? {
                let (key, value) = row?;
                if !visit(key.value(), value.value()) {
                    break;
                }
            }
            Ok(())
        })
    }

    fn last(&self, table: Table) -> Result<Option<Row>, DatabaseError> {
        self.read(table, |rows| {
            let row =
                rows.last()?.map(|(key, value)| (key.value().to_vec(), value.value().to_vec()));
            Ok(row)
        })
    }
}

impl Drop for BTree {
    fn drop(&mut self) {
        // Closing writes to the file, and must not wait for a full disk.
        self.file.status.wait_when_full(false);
    }
}
