//! The database of a placement member.

use crate::store::Store;
use rangedb_engine::{Durability, Family, Snapshot as _, WriteBatch};
use rangedb_placement::consensus::{Change, Database, DatabaseError, Row, Table};
use rangedb_sim_tables::Tables;
use std::sync::Arc;

pub(crate) struct DiskDatabase(Arc<Store<Tables>>);

impl DiskDatabase {
    pub fn open(store: &Arc<Store<Tables>>) -> Box<dyn Database> {
        Box::new(Self(Arc::clone(store)))
    }
}

/// Each table is kept in one of the families without versions.
const fn family(table: Table) -> Family {
    match table {
        Table::Log => Family::Expiry,
        Table::Raft => Family::Lock,
        Table::Metadata => Family::Meta,
    }
}

impl Database for DiskDatabase {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, DatabaseError> {
        Ok(self.0.read(|tables| tables.get(family(table), key))?.map(Vec::from))
    }

    fn write(&self, changes: &[(Table, Change)]) -> Result<(), DatabaseError> {
        let mut batch = WriteBatch::new();
        for (table, change) in changes {
            match change {
                Change::Put { key, value } => batch.put(family(*table), key, value),
                Change::Delete { key } => batch.delete(family(*table), key),
                Change::DeleteSpan { start, end } => batch.delete_span(family(*table), start, end),
            }
        }
        self.0.write(batch, Durability::Synced);
        Ok(())
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), DatabaseError> {
        self.0.snapshot().rows_from(family(table), from).all(|(key, value)| visit(key, value));
        Ok(())
    }

    fn last(&self, table: Table) -> Result<Option<Row>, DatabaseError> {
        let tables = self.0.snapshot();
        let mut rows = tables.iterator(family(table), b"", b"")?;
        Ok(rows.seek_to_last()?.then(|| (rows.key().to_vec(), rows.value().to_vec())))
    }
}
