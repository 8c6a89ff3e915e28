//! Snapshots that their receiver refuses.

use super::{Pair, assert_installed, old_state, settings};
use parking_lot::Mutex;
use std::sync::Arc;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, SubscriberExt as _};

#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<(Level, String)>>>);

impl<S: Subscriber> Layer<S> for Lines {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        if *event.metadata().level() <= Level::INFO {
            self.0.lock().push((*event.metadata().level(), format!("{event:?}")));
        }
    }
}

/// Regression: the snapshot of a new range that arrived before the receiver had applied the split caused a warning. The
/// runtime has one thread, so the subscriber of this thread sees the sender's lines.
#[tokio::test]
async fn a_snapshot_that_overtakes_a_split_is_sent_again_without_a_warning() {
    let lines = Lines::default();
    let _subscribed =
        tracing::subscriber::set_default(tracing_subscriber::registry().with(lines.clone()));
    let pair = Pair::start(settings(), false).await;
    old_state(pair.target.as_ref());
    *pair.store.refuse.lock() = Some("its keys overlap those of range 4".to_owned());
    assert!(!pair.send().await);
    *pair.store.refuse.lock() = None;
    assert!(pair.send().await);
    assert_installed(pair.target.as_ref(), pair.source.as_ref());
    pair.stop().await;
    let lines = lines.0.lock();
    assert!(lines.iter().any(|(_, line)| line.contains("overlap")), "{lines:?}");
    assert!(lines.iter().all(|(level, _)| *level == Level::INFO), "{lines:?}");
}

#[tokio::test]
async fn a_refused_offer_ends_the_transfer_before_anything_is_staged() {
    let pair = Pair::start(settings(), false).await;
    old_state(pair.target.as_ref());
    *pair.store.refuse_offer.lock() = Some("its keys overlap those of range 4".to_owned());
    assert!(!pair.send().await);
    assert!(!pair.dir.path().join("snapshots").exists());
    *pair.store.refuse_offer.lock() = None;
    assert!(pair.send().await);
    assert_installed(pair.target.as_ref(), pair.source.as_ref());
    pair.stop().await;
}
