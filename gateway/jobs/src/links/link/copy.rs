//! Gives the prefix the keys that the source had at one version, by writing the differences in key order.
//!
//! Invariant: the keys below the position's `next_key` are those of that version, and the copy has not touched the others.

use super::backlog::{check_change, invalid_change, to_write};
use super::run::Run;
use crate::closed::CLOSING_TIME;
use crate::links::chunk::{ChunkContent, LinkWrite};
use crate::links::error::LinkError;
use crate::links::keys::StoredKeys;
use crate::links::position::Cursor;
use crate::links::remote::Session;
use crate::runner::deadline;
use bytes::Bytes;
use futures::FutureExt as _;
use rangedb_backup::Entry;
use rangedb_gateway_core::nodes::BulkWrite;
use rangedb_gateway_core::transaction::final_version;
use rangedb_jobs::links::{CopyProgress, Phase, Position, Start};
use rangedb_proto::v1::ExportedChange;
use rangedb_proto::v1::exported_change::Kind;
use rangedb_types::key::next_key;
use rangedb_types::{Span, Timestamp};
use std::time::Duration;
use tokio::time::sleep;

/// Limits of a chunk. A single value may be larger.
const CHUNK_KEYS_MAX: usize = 8_192;
const CHUNK_BYTES_MAX: usize = 4 << 20;
/// The longest wait of a chunk for the write backlog of storage nodes. The source ends a stream that is not read.
const BACKLOG_WAIT_MAX: Duration = Duration::from_secs(5);

/// Stores the position of a copy that has written nothing yet.
pub(super) async fn begin(
    run: &Run,
    cursor: &mut Cursor,
    source: &Session,
) -> Result<(), LinkError> {
    let (cluster, link) = (&run.cluster, &run.link);
    // Below feature level 6, only gateways refuse reads.
    sleep(CLOSING_TIME).await;
    let before = match cursor.position.as_ref().map(|position| &position.phase) {
        Some(Phase::Copying(earlier)) => earlier.replaced_version,
        Some(Phase::Following) => cluster.now().await?,
        // Applications may still be writing.
        _ => {
            let span = Span::of_prefix(&link.prefix);
            let last = final_version(&cluster.dispatcher, &cluster.placement, &span, deadline());
            let (last, stored) = (last.boxed().await?, cluster.stored().await?);
            if cluster.has_keys(&stored, &link.prefix, last).await? {
                last
            } else {
                Timestamp::ZERO
            }
        }
    };
    if link.start == Start::Empty && cursor.position.is_none() && !before.is_zero() {
        let why = "keys were written here while the link was created; `resync` replaces them, and `remove` keeps them";
        run.give_up(why.to_owned()).await;
        return Err(LinkError::refused(why));
    }
    let held = source.hold(Timestamp::ZERO).await?;
    let (total_bytes, replaced_version) = (held.size_bytes, before);
    let progress = CopyProgress { total_bytes, replaced_version, ..CopyProgress::default() };
    let (history_id, version) = (held.history_id, Timestamp(held.version));
    let phase = Phase::Copying(progress);
    cursor.replace(Position { nonce: 0, copy: link.copy, history_id, version, phase }).await?;
    run.advance(cursor);
    Ok(())
}

/// Continues a copy, and returns when it has ended.
pub(super) async fn copy(
    run: &Run,
    cursor: Cursor,
    start: Position,
    source: &Session,
) -> Result<(), LinkError> {
    let Phase::Copying(progress) = start.phase.clone() else { return Ok(()) };
    let mut pages = source.pages(start.version, &progress.next_key).await?;
    let spans = run.cluster.stored().await?.replicated_spans(&run.link.prefix, &progress.next_key);
    let mut own = StoredKeys::new(&run.cluster, spans, run.cluster.now().await?);
    let span = Span::of_prefix(&run.link.prefix);
    let mut writer = Writer { run, cursor, start, progress, writes: Vec::new(), size: (0, 0) };
    loop {
        let page = source.next(&mut pages).await?;
        for entry in page.entries {
            check_change(&entry, &span)?;
            if entry.kind() != Kind::Put || entry.key[..] < writer.progress.next_key[..] {
                return Err(invalid_change());
            }
            let mut is_same = false;
            while let Some(present) = own.next_if(|key| *key <= entry.key[..]).await? {
                if present.key == entry.key {
                    is_same = is_unchanged(&present, &entry);
                } else {
                    writer.delete(present.key).await?;
                }
            }
            writer.put(entry, is_same).await?;
        }
        if page.is_last {
            break;
        }
    }
    while let Some(present) = own.next_if(|_| true).await? {
        writer.delete(present.key).await?;
    }
    writer.commit(Phase::Copying(writer.progress.clone())).await?;
    writer.commit(Phase::Following).await
}

fn is_unchanged(present: &Entry, wanted: &ExportedChange) -> bool {
    present.value == wanted.value && present.expiry_version == wanted.expiry_version
}

fn key_and_size(write: &LinkWrite) -> (&Bytes, usize) {
    (&write.key, write.key.len() + write.value.as_ref().map_or(0, Bytes::len))
}

/// Collects the differences into chunks.
struct Writer<'a> {
    run: &'a Run,
    cursor: Cursor,
    start: Position,
    /// Includes `writes`.
    progress: CopyProgress,
    writes: Vec<LinkWrite>,
    /// The keys and bytes since the last commit, also those that needed no write.
    size: (usize, usize),
}

impl Writer<'_> {
    async fn put(&mut self, entry: ExportedChange, is_same: bool) -> Result<(), LinkError> {
        let bytes = entry.key.len() + entry.value.len();
        self.pass(&entry.key, bytes).await?;
        self.progress.keys += 1;
        self.progress.bytes += bytes as u64;
        self.writes.extend((!is_same).then(|| to_write(entry)));
        Ok(())
    }

    async fn delete(&mut self, key: Bytes) -> Result<(), LinkError> {
        self.pass(&key, key.len()).await?;
        self.writes.push(LinkWrite { key, value: None, origin: self.start.version, expiry: None });
        Ok(())
    }

    /// Makes room for a key in the chunk, and moves behind it.
    async fn pass(&mut self, key: &[u8], bytes: usize) -> Result<(), LinkError> {
        let (keys, earlier_bytes) = self.size;
        if keys == CHUNK_KEYS_MAX || (keys > 0 && earlier_bytes + bytes > CHUNK_BYTES_MAX) {
            self.commit(Phase::Copying(self.progress.clone())).await?;
        }
        self.size = (self.size.0 + 1, self.size.1 + bytes);
        self.progress.next_key = next_key(key);
        Ok(())
    }

    async fn commit(&mut self, phase: Phase) -> Result<(), LinkError> {
        let dispatcher = &self.run.cluster.dispatcher;
        dispatcher.note_bulk_write(self.writes.iter().map(key_and_size));
        let bulk = BulkWrite::new(&dispatcher.routes, self.writes.iter().map(key_and_size));
        bulk.pace(&dispatcher.nodes, BACKLOG_WAIT_MAX).await;
        let writes = ChunkContent { writes: std::mem::take(&mut self.writes), deleted: Vec::new() };
        self.cursor.commit(Position { phase, ..self.start.clone() }, writes, None).await?;
        self.run.advance(&self.cursor);
        self.size = (0, 0);
        Ok(())
    }
}
