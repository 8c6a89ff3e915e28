//! Lets watches outlast a restart of their gateway.
//!
//! etcd serves no client until it is ready, while this port answers from the beginning. etcd's client opens a refused
//! stream again without a pause, and gives its watches up if the login for that stream fails.

use super::EtcdParts;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After this time a stream is served or refused, so that its client can try another gateway.
const STREAM_WAIT_MAX: Duration = Duration::from_secs(5);
/// Longer, because the client does not repeat a login.
const LOGIN_WAIT_MAX: Duration = Duration::from_secs(60);

/// The time until the gateway is ready for the first time, or stops.
pub struct Startup {
    ended: CancellationToken,
}

impl Startup {
    pub fn follow(parts: &EtcdParts) -> Self {
        let ended = CancellationToken::new();
        let (health, end) = (parts.health.clone(), ended.clone().drop_guard());
        parts.calls.run(async move {
            while !health.is_ready() {
                sleep(POLL_INTERVAL).await;
            }
            drop(end);
        });
        Self { ended }
    }

    pub async fn wait(&self, is_stream: bool) {
        let limit = if is_stream { STREAM_WAIT_MAX } else { LOGIN_WAIT_MAX };
        let _is_late = timeout(limit, self.ended.cancelled()).await.is_err();
    }
}
