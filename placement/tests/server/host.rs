//! A member on a host that supplies its database.

use crate::support::{Quorum, admin};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rangedb_host::Host;
use rangedb_host::net::{Listener, Socket};
use rangedb_placement::consensus::{Change, DATABASE_DIR, Database, DatabaseError, Row, Table};
use rangedb_proto::v1;
use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::net::{TcpListener, TcpStream};

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Clone, Default)]
struct MemoryDatabase(Arc<Mutex<BTreeMap<Table, Rows>>>);

impl MemoryDatabase {
    fn rows(&self, table: Table) -> Rows {
        self.0.lock().entry(table).or_default().clone()
    }
}

impl Database for MemoryDatabase {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, DatabaseError> {
        Ok(self.rows(table).remove(key))
    }

    fn write(&self, changes: &[(Table, Change)]) -> Result<(), DatabaseError> {
        let mut tables = self.0.lock();
        for (table, change) in changes {
            let rows = tables.entry(*table).or_default();
            match change {
                Change::Put { key, value } => drop(rows.insert(key.clone(), value.clone())),
                Change::Delete { key } => drop(rows.remove(key)),
                Change::DeleteSpan { start, end } => {
                    rows.retain(|key, _| key < start || key >= end)
                }
            }
        }
        Ok(())
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), DatabaseError> {
        self.rows(table).split_off(from).iter().all(|(key, value)| visit(key, value));
        Ok(())
    }

    fn last(&self, table: Table) -> Result<Option<Row>, DatabaseError> {
        Ok(self.rows(table).pop_last())
    }
}

/// The real machine, except for the database.
struct MemoryHost {
    started: Instant,
    database: MemoryDatabase,
}

impl Host for MemoryHost {
    fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    fn wall_time(&self) -> SystemTime {
        SystemTime::now()
    }

    fn random(&self) -> u64 {
        RandomState::new().hash_one(0)
    }

    fn listen(&self, address: &str) -> io::Result<Listener> {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        TcpListener::from_std(listener).map(Listener::Tcp)
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Socket>> {
        let connecting = TcpStream::connect(address.to_owned());
        Box::pin(async { connecting.await.map(Socket::Tcp) })
    }

    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }

    fn store(&self, folder: &Path, kind: TypeId) -> Option<Box<dyn Any>> {
        assert!(folder.ends_with(DATABASE_DIR) && kind == TypeId::of::<Box<dyn Database>>());
        let database: Box<dyn Database> = Box::new(self.database.clone());
        Some(Box::new(database))
    }
}

#[tokio::test]
async fn a_member_restarts_from_the_database_of_its_host() {
    let host = MemoryHost { started: Instant::now(), database: MemoryDatabase::default() };
    rangedb_host::enter(Box::leak(Box::new(host)));
    let mut quorum = Quorum::start(1).await;
    let name = "replication_factor".to_owned();
    let set =
        v1::SetConfigRequest { name: name.clone(), value: "5".to_owned(), expected_version: 0 };
    admin!(quorum.client(), set_config, set).unwrap();
    quorum.stop_member(1).await;
    quorum.start_member(1).await;
    quorum.ready().await;
    let read = admin!(quorum.client(), get_config, v1::GetConfigRequest { name });
    assert_eq!(read.unwrap().value, "5");
    let files = std::fs::read_dir(quorum.settings(1).data_dir.join(DATABASE_DIR)).unwrap();
    assert_eq!(files.count(), 0);
    quorum.stop().await;
}
