//! Receives from a channel without spinning.

use crossbeam_channel::{Receiver, RecvTimeoutError, Select, TryRecvError};
use std::time::Duration;

/// As [`Receiver::recv_timeout`], which spins and yields the processor four times before it sleeps, even with a timeout
/// of zero. The threads of the store wait for a disk or a network, so those context switches would be wasted.
pub(super) fn receive<T>(channel: &Receiver<T>, wait: Duration) -> Result<T, RecvTimeoutError> {
    match channel.try_recv() {
        Ok(task) => Ok(task),
        Err(TryRecvError::Disconnected) => Err(RecvTimeoutError::Disconnected),
        Err(TryRecvError::Empty) if wait.is_zero() => Err(RecvTimeoutError::Timeout),
        Err(TryRecvError::Empty) => {
            let mut select = Select::new();
            select.recv(channel);
            let selected = select.select_timeout(wait).map_err(|_| RecvTimeoutError::Timeout)?;
            selected.recv(channel).map_err(|_| RecvTimeoutError::Disconnected)
        }
    }
}
