//! Turns changes into the events of one watch.

use super::outbox::Delivery;
use crate::backend::{Change, ChangeKind, ChangeStream, Follow, Record};
use crate::error::Error;
use crate::keys::{KeySpan, Keys};
use crate::records::Envelope;
use crate::revision::Revisions;
use crate::store::Store;
use crate::wire::event::EventType;
use crate::wire::{Event, KeyValue};
use futures::StreamExt as _;
use rangedb_types::Timestamp;
use std::sync::Arc;
use tokio::sync::watch;

pub(crate) struct Source {
    store: Arc<Store>,
    revisions: Revisions,
    batches: ChangeStream,
    /// Earlier events are left out, and so are those of the skipped types.
    start: i64,
    skipped: Vec<EventType>,
}

impl Source {
    pub(super) fn new(
        store: &Arc<Store>,
        revisions: Revisions,
        follow: Follow,
        start: i64,
        skipped: Vec<EventType>,
    ) -> Self {
        let batches = store.backend.follow(follow);
        Self { store: Arc::clone(store), revisions, batches, start, skipped }
    }

    /// All events above the revision of a read, without previous values.
    pub fn after(store: &Arc<Store>, revisions: Revisions, span: KeySpan, revision: i64) -> Self {
        let (_, wanted) = watch::channel(Timestamp::ZERO);
        let after = revisions.version(revision);
        let follow = Follow { span, after, previous_values: false, wanted };
        Self::new(store, revisions, follow, 0, Vec::new())
    }

    /// The next events, with the memory for sending them. Events are lost if this is cancelled. Fails with
    /// `VersionTooOld`, or with `Compacted` if a restore or a rewind has written the keys, or a revision is too large.
    pub async fn next(&mut self) -> Result<Delivery, Error> {
        let batch = self.batches.next().await.ok_or(Error::Stopped)??;
        let mut events = Vec::with_capacity(batch.changes.len());
        for change in batch.changes {
            let is_started = self.revisions.revision(change.version) >= self.start;
            let event = to_event(&self.store.keys, self.revisions, change)?;
            if is_started && !self.skipped.contains(&event.r#type()) {
                events.push(event);
            }
        }
        let reached = self.revisions.revision(batch.reached);
        Ok(Delivery { events, reached, memory: batch.memory })
    }
}

/// Fails with `Compacted` for a change that no call of a client has made.
fn to_event(keys: &Keys, revisions: Revisions, change: Change) -> Result<Event, Error> {
    let (key, revision) = (keys.client_key(&change.key), revisions.revision(change.version));
    let (event_type, kv) = match change.kind {
        _ if !change.version.is_aligned() => return Err(Error::Compacted),
        ChangeKind::Foreign => return Err(Error::Compacted),
        ChangeKind::Put(record) => {
            (EventType::Put, Envelope::decode(record)?.into_key_value(key, revision))
        }
        ChangeKind::Delete => {
            (EventType::Delete, KeyValue { key, mod_revision: revision, ..KeyValue::default() })
        }
    };
    if kv.mod_revision != revision {
        return Err(Error::Compacted);
    }
    let previous = |Record { value, version, .. }| {
        let envelope = Envelope::decode(value);
        envelope.map(|it| it.into_key_value(kv.key.clone(), revisions.revision(version)))
    };
    let prev_kv = change.previous.map(previous).transpose()?;
    Ok(Event { r#type: event_type.into(), kv: Some(kv), prev_kv })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_of_a_restore_is_no_event() {
        let (keys, revisions) = (Keys::new("p/".into()), Revisions { base: Timestamp(8192) });
        let event = |version, kind| {
            let change = Change { key: keys.key(b"a"), version, kind, previous: None };
            to_event(&keys, revisions, change)
        };
        let put = |mod_revision| {
            ChangeKind::Put(Envelope { mod_revision, version: 1, ..Envelope::default() }.encode())
        };
        let aligned = revisions.version(7);
        let kv = event(aligned, put(0)).unwrap().kv.unwrap();
        assert_eq!((&kv.key[..], kv.create_revision, kv.mod_revision), (&b"a"[..], 7, 7));
        assert_eq!(event(aligned, put(3)), Err(Error::Compacted));
        assert_eq!(event(aligned, ChangeKind::Foreign), Err(Error::Compacted));
        assert_eq!(event(aligned.next(), ChangeKind::Delete), Err(Error::Compacted));
    }
}
