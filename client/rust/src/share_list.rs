//! Collects the operations for one gateway into a list, and decides when it is complete.
//!
//! Each caller yields once after it has joined a list. When the first one resumes, its task has submitted all its
//! concurrent calls, and the other runnable tasks of its thread have run. The list's own task then yields while other
//! threads still add to it, and sends it. That task cannot decide alone: it may run before the other callers, from
//! tokio's LIFO slot, or beside them, on another thread.

use parking_lot::Mutex;
use rangedb_proto::v1::{PipelineOperation, PipelineResult};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};
use tonic::Status;

const OPERATIONS_MAX: usize = 256;
/// Far below the 1 MiB that nginx accepts by default.
const BYTES_MAX: usize = 256 << 10;
/// How often the task of a list yields while the list grows.
const YIELDS_MAX: usize = 8;
/// A list is sent after this time if none of its callers is polled again, as in a buffered stream whose consumer is busy.
const UNPOLLED_WAIT_MAX: Duration = Duration::from_millis(10);
/// How long a gateway that does not know `Share` gets plain calls. It may be upgraded meanwhile.
const UNSUPPORTED_FOR: Duration = Duration::from_secs(60);

/// What a shared request has done with an attempt. `None`: nothing, so it must be sent as a plain call.
pub type Answer = Option<Result<PipelineResult, Status>>;

/// The state of sharing at one gateway.
#[derive(Debug, Default)]
pub struct Sharing {
    newest: Mutex<Weak<List>>,
    unsupported_at: Mutex<Option<Instant>>,
}

impl Sharing {
    /// Adds an operation of this size to the newest list. True if that is a new one, which needs a task to send it.
    pub fn join(&self, member: Member, bytes: usize) -> (Arc<List>, bool) {
        let mut newest = self.newest.lock();
        if let Some(list) = newest.upgrade() {
            let mut contents = list.contents.lock();
            if contents.has_room(bytes) {
                contents.members.push(member);
                contents.bytes += bytes;
                drop(contents);
                return (list, false);
            }
        }
        let contents = Mutex::new(Contents { members: vec![member], bytes, is_closed: false });
        let list = Arc::new(List { contents, resumed: Notify::new() });
        *newest = Arc::downgrade(&list);
        (list, true)
    }

    pub fn is_supported(&self) -> bool {
        self.unsupported_at.lock().is_none_or(|it| it.elapsed() >= UNSUPPORTED_FOR)
    }

    pub fn mark_unsupported(&self) {
        *self.unsupported_at.lock() = Some(Instant::now());
    }
}

pub struct Member {
    pub operation: PipelineOperation,
    pub caller: oneshot::Sender<Answer>,
}

#[derive(Default)]
pub struct List {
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

impl List {
    /// Lets other calls join the list of the caller. False if none has, and the caller must send a plain call.
    pub async fn wait_for_others(self: Arc<Self>) -> bool {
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

    /// Waits until the list is complete, and closes it.
    pub async fn complete(self: Arc<Self>) -> Vec<Member> {
        let _ = timeout(UNPOLLED_WAIT_MAX, self.resumed.notified()).await;
        let mut last_length = 0;
        for _ in 0..YIELDS_MAX {
            let length = self.length();
            if std::mem::replace(&mut last_length, length) == length {
                break;
            }
            yield_now().await;
        }
        self.contents.lock().close()
    }

    fn length(&self) -> usize {
        self.contents.lock().members.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn join(sharing: &Sharing, bytes: usize) -> Arc<List> {
        let (operation, caller) = (PipelineOperation::default(), oneshot::channel().0);
        sharing.join(Member { operation, caller }, bytes).0
    }

    #[test]
    fn a_list_is_limited_in_operations_and_bytes() {
        for (bytes, fitting) in [(1, OPERATIONS_MAX), (BYTES_MAX / 16, 16)] {
            let sharing = Sharing::default();
            let lists: Vec<_> = (0..=fitting).map(|_| join(&sharing, bytes)).collect();
            assert_eq!((lists[0].length(), lists[fitting].length()), (fitting, 1));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_call_that_stays_alone_is_plain_and_no_list_waits_for_a_timer() {
        let (sharing, began) = (Sharing::default(), Instant::now());
        let alone = join(&sharing, 1);
        assert!(!Arc::clone(&alone).wait_for_others().await);
        let (first, second) = (join(&sharing, 1), join(&sharing, 1));
        assert!(second.wait_for_others().await);
        assert_eq!((alone.complete().await.len(), first.complete().await.len()), (0, 2));
        assert_eq!(Instant::now(), began);
    }

    #[tokio::test(start_paused = true)]
    async fn a_list_is_sent_although_its_callers_are_not_polled() {
        assert_eq!(join(&Sharing::default(), 1).complete().await.len(), 1);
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
