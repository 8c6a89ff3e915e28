//! `admin etcd import`: copies the keys of a running etcd with their revisions. `snapshot` does so for a file.
//!
//! A command catches up by a watch from the revision that the prefix has reached. Without such a revision, or if the etcd
//! has compacted it, the command lists all keys at one revision and writes the differences. Both can be interrupted at any
//! point and repeated.

use super::source::{self, Source, UNBOUNDED};
use super::target::{Changed, Copied, ImportTarget, Writes};
use super::{Admin, StoreOptions, read, snapshot};
use crate::support::calls::run_all;
use crate::support::exit::Failure;
use crate::support::output::escape;
use crate::support::progress::Progress;
use crate::support::{confirm, output};
use bytes::Bytes;
use futures::FutureExt as _;
use rangedb_cli_formats::MapToVec as _;
use rangedb_etcd::wire::event::EventType;
use rangedb_etcd::wire::{LeaseTimeToLiveResponse, RangeRequest};
use rangedb_etcd::{KeySpan, Keys, LeaseId};
use rangedb_proto::v1::{CreateEtcdStoreRequest, ListKeyspacesRequest};
use rangedb_types::key::next_key;
use serde::Serialize;
use std::cell::RefCell;
use std::collections::HashSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::sleep;

/// Pages of the listing grow towards this size, because etcd counts all remaining keys for each.
const PAGE_BYTES: usize = 16 << 20;
const PAGE_KEYS_FIRST: i64 = 32;
const PAGE_KEYS_MAX: i64 = 10_000;
/// How often a listing begins, if the etcd compacts its revision meanwhile.
const LISTINGS_MAX: usize = 5;
const CONCURRENT_LEASES_MAX: usize = 16;
/// The pause of --follow, and the time in which --finish must see no put.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Empty prefix that becomes the store; gateways name it with --etcd-store
    #[arg(value_name = "PREFIX", allow_negative_numbers = true)]
    prefix: OsString,
    #[command(flatten)]
    source: source::Arguments,
    /// File of `etcdctl snapshot save` to read instead of a running etcd; implies --finish
    #[arg(long, value_name = "FILE", conflicts_with_all = ["source", "follow"])]
    from_snapshot: Option<PathBuf>,
    /// Keep copying changes until the command is interrupted, or another one takes over
    #[arg(long, conflicts_with = "finish")]
    follow: bool,
    /// After all writers of the etcd are stopped: copy the last changes and the leases, and create the store
    #[arg(long)]
    finish: bool,
    #[command(flatten)]
    options: StoreOptions,
}

#[derive(Debug, Serialize)]
struct ImportedJson {
    /// The revision of the etcd that was copied.
    revision: String,
    keys: u64,
    /// Leases are copied only by --finish.
    leases: usize,
    /// The records that this command has written or deleted.
    written: u64,
    finished: bool,
}

struct Import {
    source: Source,
    target: ImportTarget,
    progress: Progress,
}

pub(super) async fn run(arguments: Arguments, mut admin: Admin) -> Result<(), Failure> {
    let Arguments { prefix, source, from_snapshot, follow, finish, options } = arguments;
    let finish = finish || from_snapshot.is_some();
    let prefix = Bytes::from(prefix.into_vec());
    if (options.retention.is_some() || options.open) && !finish {
        let flag = if options.open { "--open" } else { "--retention" };
        return Err(Failure::usage(format!("{flag} needs --finish, which creates the store")));
    }
    check_prefix(&mut admin, &prefix).await?;
    let keys = Keys::new(prefix.clone());
    let Copied { target, keys, leases, source_requires_login } = match from_snapshot {
        Some(path) => snapshot::copy(path, admin.database.clone(), keys).await?,
        None => {
            let source = Source::connect(&source, admin.options.timeout()).await?;
            let etcd_cluster = source.header().await?.cluster_id;
            let target = ImportTarget::claim(admin.database.clone(), keys, etcd_cluster).await?;
            let progress = Progress::spinner("copying keys");
            Import { source, target, progress }.copy(follow, finish).await?
        }
    };
    let (revision, written) = (target.revision(), target.written);
    if finish {
        let request = CreateEtcdStoreRequest {
            imported_revision: revision,
            source_requires_login,
            ..options.to_request(prefix.clone())
        };
        super::create(&mut admin, request).await?;
    }
    let json =
        ImportedJson { revision: revision.to_string(), keys, leases, written, finished: finish };
    output::print(admin.output, &json, |_| {
        let copied =
            format!("`{}` has {} of revision {revision}", escape(&prefix), confirm::keys(keys));
        if finish {
            format!("{copied}, and is an etcd store now; leases: {leases}")
        } else {
            format!("{copied}; stop the writers of the etcd, and repeat the command with --finish")
        }
    })
}

/// Refuses at the beginning what would fail the creation of the store at the end.
async fn check_prefix(admin: &mut Admin, prefix: &[u8]) -> Result<(), Failure> {
    if prefix.is_empty() {
        return Err(Failure::usage(
            "the prefix of an etcd store is not empty; the default is etcd/",
        ));
    }
    let overlaps = |other: &[u8]| other.starts_with(prefix) || prefix.starts_with(other);
    let stores = super::list(admin).await?;
    let keyspaces = read(admin.client.list_keyspaces(ListKeyspacesRequest {}).await)?.keyspaces;
    let keyspaces = keyspaces.into_iter().filter_map(|status| status.keyspace);
    let mut limiting = keyspaces.filter(|it| it.bytes_max > 0 || it.ttl_default_ms > 0);
    let why = if let Some(store) = stores.iter().find(|store| overlaps(&store.prefix)) {
        format!(
            "the etcd store `{}` exists, and an import overwrites nothing; choose another prefix, or, if its keys are no longer needed, delete them with `admin etcd remove`",
            escape(&store.prefix)
        )
    } else if let Some(keyspace) = limiting.find(|keyspace| overlaps(&keyspace.prefix)) {
        format!(
            "the prefix overlaps the key space `{}`, and an etcd store can have no byte limit or default time to live; choose another prefix",
            escape(&keyspace.prefix)
        )
    } else {
        return Ok(());
    };
    Err(Failure::not_met(why))
}

impl Import {
    async fn copy(mut self, follow: bool, finish: bool) -> Result<Copied, Failure> {
        self.catch_up().await?;
        if follow {
            loop {
                self.progress.report(format!("copied revision {}", self.target.revision()));
                sleep(PAUSE).await;
                self.catch_up().await?;
            }
        }
        let (keys, leases) =
            if finish { self.finish().await? } else { (self.target.count().await?, 0) };
        let source_requires_login = self.source.requires_login().await?;
        Ok(Copied { target: self.target, keys, leases, source_requires_login })
    }

    /// Brings the prefix to the present revision of the etcd, and returns what that has changed.
    async fn catch_up(&mut self) -> Result<Changed, Failure> {
        self.target.changed = Changed::default();
        let present = self.source.header().await?.revision;
        if !(1..=present).contains(&self.target.revision()) || !self.replay(present).await? {
            self.copy_all().await?;
        }
        Ok(std::mem::take(&mut self.target.changed))
    }

    /// Applies the changes up to a revision; every revision of an etcd has one. False if the etcd no longer has them.
    async fn replay(&mut self, until: i64) -> Result<bool, Failure> {
        if self.target.revision() == until {
            return Ok(true);
        }
        let mut changes = self.source.watch(self.target.revision() + 1).await?;
        while self.target.revision() < until {
            let Some(events) = changes.next().await? else { return Ok(false) };
            let (mut writes, mut revision) = (Writes::new(), self.target.revision());
            for event in events {
                let is_put = event.r#type() == EventType::Put;
                let kv = event.kv.unwrap_or_default();
                revision = revision.max(kv.mod_revision);
                let (key, record) = self.target.record_of(kv)?;
                writes.insert(key, is_put.then_some(record));
            }
            self.target.write(writes, revision).await?;
            self.progress.set(&format!("copied revision {revision} of {until}"));
        }
        Ok(true)
    }

    async fn copy_all(&mut self) -> Result<(), Failure> {
        self.target.write(Writes::new(), 0).await?;
        for _ in 0..LISTINGS_MAX {
            let revision = self.source.header().await?.revision;
            if self.copy_revision(revision).await? {
                return self.target.write(Writes::new(), revision).await;
            }
        }
        Err(Failure::not_met(
            "the etcd compacts its history faster than its keys are copied; suspend its compaction, and repeat the command",
        ))
    }

    /// Gives the prefix the keys of one revision. False if the etcd has compacted it meanwhile.
    async fn copy_revision(&mut self, revision: i64) -> Result<bool, Failure> {
        let (mut key, mut limit, mut copied) = (UNBOUNDED, PAGE_KEYS_FIRST, 0);
        loop {
            let (start, range_end) = (self.target.keys.key(&key), UNBOUNDED);
            let request = RangeRequest { key, range_end, limit, revision, ..Default::default() };
            let Some(page) = self.source.range(request).await? else { return Ok(false) };
            let next =
                page.kvs.last().filter(|_| page.more).map(|last| Bytes::from(next_key(&last.key)));
            let end = next
                .as_ref()
                .map_or(self.target.keys.all_keys().end, |it| self.target.keys.key(it));
            let bytes: usize = page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
            let all = copied + page.count.unsigned_abs();
            copied += page.kvs.len() as u64;
            let mut wanted = Writes::new();
            for kv in page.kvs {
                let (key, record) = self.target.record_of(kv)?;
                wanted.insert(key, Some(record));
            }
            self.target.replace(KeySpan { start, end }, wanted).await?;
            self.progress.set(&format!("copied {copied} of {}", confirm::keys(all)));
            let Some(next) = next else { return Ok(true) };
            key = next;
            limit = if bytes < PAGE_BYTES { limit * 2 } else { limit / 2 }.clamp(1, PAGE_KEYS_MAX);
        }
    }

    /// Copies the leases, and checks that nothing is put any more. Leases may still expire. Returns the numbers of keys
    /// and of leases.
    async fn finish(&mut self) -> Result<(u64, usize), Failure> {
        self.progress.set("comparing the number of keys");
        let (key, range_end, revision) = (UNBOUNDED, UNBOUNDED, self.target.revision());
        let count =
            RangeRequest { key, range_end, revision, count_only: true, ..Default::default() };
        let counted = self.source.range(count).await?.map(|answer| answer.count.unsigned_abs());
        let mut keys = self.target.count().await?;
        // Native clients may have written to the prefix, or the etcd was replaced by one with the same id.
        if counted != Some(keys) {
            self.copy_all().await?;
            keys = self.target.count().await?;
        }
        self.progress.set("copying leases");
        let leases = self.leases().await?;
        sleep(PAUSE).await;
        let changed = self.catch_up().await?;
        if changed.has_puts {
            return Err(Failure::not_met(
                "keys of the etcd are still being written; stop all its clients, and repeat the command",
            ));
        }
        self.write_leases(&leases, &changed.deleted).await?;
        Ok((keys.saturating_sub(changed.deleted.len() as u64), leases.len()))
    }

    /// The leases that have not ended, in any order.
    async fn leases(&self) -> Result<Vec<LeaseTimeToLiveResponse>, Failure> {
        let (ids, leases) = (self.source.lease_ids().await?, RefCell::new(Vec::new()));
        let ask = async |id: i64| -> Result<(), Failure> {
            if let Some(lease) = self.source.lease(id).await? {
                leases.borrow_mut().push(lease);
            }
            Ok(())
        };
        run_all(&mut ids.iter().map(|id| ask(*id).boxed_local()), CONCURRENT_LEASES_MAX).await?;
        Ok(leases.take())
    }

    async fn write_leases(
        &mut self,
        leases: &[LeaseTimeToLiveResponse],
        deleted: &HashSet<Bytes>,
    ) -> Result<(), Failure> {
        let keys = self.target.keys.clone();
        let mut attachments = Writes::new();
        for lease in leases {
            let id = LeaseId(lease.id);
            for key in &lease.keys {
                if !deleted.contains(&keys.key(key)) {
                    attachments.insert(keys.attachment(id, key), Some(Bytes::new()));
                }
            }
        }
        let ttls = leases.iter().map_to_vec(|lease| (LeaseId(lease.id), lease.granted_ttl));
        self.target.replace_leases(&ttls, attachments, self.target.revision()).await
    }
}
