//! Collects the operations for one gateway into a list, and decides when it is complete.
//!
//! Each caller yields once after it has joined a list. When the first one resumes, its task has submitted all its
//! concurrent calls, and the other runnable tasks of its thread have run. The list's own task then yields while other
//! threads still add to it, and sends it. That task cannot decide alone: it may run before the other callers, from
//! tokio's LIFO slot, or beside them, on another thread.

use super::{Answer, request};
use crate::endpoints::Gateway;
use parking_lot::Mutex;
use rangedb_host::boxed;
use rangedb_proto::v1::PipelineOperation;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

const OPERATIONS_MAX: usize = 256;
/// Far below the 1 MiB that nginx accepts by default.
const BYTES_MAX: usize = 256 << 10;
/// How often the task of a list yields while the list grows.
const YIELDS_MAX: usize = 8;
/// A list is sent after this time if none of its callers is polled again, as in a buffered stream whose consumer is busy.
const UNPOLLED_WAIT_MAX: Duration = Duration::from_millis(10);
/// How long a gateway that does not know `Share` gets plain calls. It may be upgraded meanwhile.
const UNSUPPORTED_FOR: Duration = Duration::from_secs(60);

/// The state of sharing at one gateway.
#[derive(Debug, Default)]
pub struct Sharing {
    newest: Mutex<Weak<List>>,
    unsupported_at: Mutex<Option<Instant>>,
}

impl Sharing {
    pub(super) fn is_supported(&self) -> bool {
        self.unsupported_at.lock().is_none_or(|it| it.elapsed() >= UNSUPPORTED_FOR)
    }

    pub(super) fn mark_unsupported(&self) {
        *self.unsupported_at.lock() = Some(Instant::now());
    }
}

pub(super) struct Member {
    pub operation: PipelineOperation,
    pub caller: oneshot::Sender<Answer>,
}

#[derive(Default)]
pub(super) struct List {
    contents: Mutex<Contents>,
    /// Notified when a caller has resumed.
    resumed: Notify,
}

#[derive(Default)]
struct Contents {
    members: Vec<Member>,
    bytes: usize,
    is_closed: bool,
}

impl Contents {
    fn has_room(&self, bytes: usize) -> bool {
        !self.is_closed && self.members.len() < OPERATIONS_MAX && self.bytes + bytes <= BYTES_MAX
    }

    fn close(&mut self) -> Vec<Member> {
        self.is_closed = true;
        std::mem::take(&mut self.members)
    }
}

/// Adds an operation of this size to the newest list of a gateway, or to a new one.
pub(super) fn join(gateway: &Gateway, member: Member, bytes: usize) -> Arc<List> {
    let mut newest = gateway.health.sharing.newest.lock();
    if let Some(list) = newest.upgrade() {
        let mut contents = list.contents.lock();
        if contents.has_room(bytes) {
            contents.members.push(member);
            contents.bytes += bytes;
            drop(contents);
            return list;
        }
    }
    let contents = Mutex::new(Contents { members: vec![member], bytes, is_closed: false });
    let list = Arc::new(List { contents, resumed: Notify::new() });
    *newest = Arc::downgrade(&list);
    drop(newest);
    // The task ends with its request, which ends when no caller waits for it.
    tokio::spawn(boxed(send_when_complete(gateway.clone(), Arc::clone(&list))));
    list
}

impl List {
    /// Lets other calls join the list of the caller. False if none has, and the caller must send a plain call.
    pub(super) async fn wait_for_others(self: Arc<Self>) -> bool {
        yield_now().await;
        let mut contents = self.contents.lock();
        let is_plain = |it: &PipelineOperation| it.begin.is_none() || it.operation.is_none();
        let is_alone = matches!(&contents.members[..], [only] if is_plain(&only.operation));
        if is_alone {
            contents.close();
        }
        drop(contents);
        self.resumed.notify_one();
        !is_alone
    }

    fn length(&self) -> usize {
        self.contents.lock().members.len()
    }
}

async fn send_when_complete(gateway: Gateway, list: Arc<List>) {
    let _ = timeout(UNPOLLED_WAIT_MAX, list.resumed.notified()).await;
    let mut last_length = 0;
    for _ in 0..YIELDS_MAX {
        let length = list.length();
        if std::mem::replace(&mut last_length, length) == length {
            break;
        }
        yield_now().await;
    }
    let members = list.contents.lock().close();
    request::send(gateway, members).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Client, Credentials, Options};

    /// The tests end before a list is sent.
    fn gateway() -> Gateway {
        let client =
            Client::connect_lazy(["127.0.0.1:1"], &Credentials::default(), Options::default());
        client.unwrap().shared().endpoints.current()
    }

    fn member() -> Member {
        Member { operation: PipelineOperation::default(), caller: oneshot::channel().0 }
    }

    #[tokio::test]
    async fn a_list_is_limited_in_operations_and_bytes() {
        for (bytes, fitting) in [(1, OPERATIONS_MAX), (BYTES_MAX / 16, 16)] {
            let gateway = gateway();
            let lists: Vec<_> = (0..=fitting).map(|_| join(&gateway, member(), bytes)).collect();
            assert_eq!((lists[0].length(), lists[fitting].length()), (fitting, 1));
        }
    }

    #[tokio::test]
    async fn only_a_call_that_stays_alone_is_sent_as_a_plain_one() {
        let gateway = gateway();
        let alone = join(&gateway, member(), 1);
        assert!(!Arc::clone(&alone).wait_for_others().await);
        let pair = [join(&gateway, member(), 1), join(&gateway, member(), 1)];
        assert_eq!((alone.length(), pair[0].length()), (0, 2));
        for list in pair {
            assert!(list.wait_for_others().await);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_gateway_is_asked_again_after_a_while() {
        let sharing = Sharing::default();
        sharing.mark_unsupported();
        assert!(!sharing.is_supported());
        tokio::time::advance(UNSUPPORTED_FOR).await;
        assert!(sharing.is_supported());
    }
}
