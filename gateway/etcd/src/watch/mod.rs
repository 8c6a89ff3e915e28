//! The Watch service.
//!
//! * `source` makes the events of one watch from the changes of its native keys;
//! * `outbox` decides what the client is sent about all watches of a stream, and is pure;
//! * `stream` serves the requests, and moves events from the sources to the outbox.
//!
//! Invariants: the header of events and of progress names a revision up to which the watch has been sent all events, and
//! no later ones; it never goes back. A watch delivers no write of a restore or a rewind.

mod outbox;
mod source;
mod stream;

pub(crate) use source::Source;

use crate::call::Call;
use crate::error::Error;
use crate::open_call::{OpenCall, StreamOptions};
use crate::store::Store;
use crate::wire::{WatchRequest, WatchResponse};
use futures::stream::{BoxStream, StreamExt as _, try_unfold};
use std::sync::Arc;
use stream::WatchStream;

impl Store {
    /// Serves a stream of watches. They outlast `requests`, and end when the result is dropped.
    pub fn watch(
        self: &Arc<Self>,
        call: &Call,
        requests: BoxStream<'static, WatchRequest>,
        options: StreamOptions,
    ) -> BoxStream<'static, Result<WatchResponse, Error>> {
        let open = OpenCall::new(self, call, options.requires_leader);
        let watches = WatchStream::new(open, requests, options.memory);
        let responses = try_unfold(watches, |mut watches| async move {
            watches.next().await.map(|response| Some((response, watches)))
        });
        responses.boxed()
    }
}
