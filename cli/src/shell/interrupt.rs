//! Ctrl-C. While the shell runs, the signal cancels a statement and never ends the process.

use crate::support::exit::Failure;
use rangedb_host::boxed;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// A token that the next SIGINT cancels.
pub struct Interrupt {
    pub token: CancellationToken,
    /// A task, so that the token is also cancelled while a command blocks the thread of the shell.
    _listener: AbortOnDropHandle<()>,
}

impl Interrupt {
    pub fn new() -> Result<Self, Failure> {
        let mut signals = signal(SignalKind::interrupt())?;
        let token = CancellationToken::new();
        let cancelled = token.clone();
        let listener = tokio::spawn(boxed(async move {
            signals.recv().await;
            cancelled.cancel();
        }));
        Ok(Self { token, _listener: AbortOnDropHandle::new(listener) })
    }
}
