//! Limits the processor time that the hashing of passwords takes.
//!
//! Invariants: the answer and its time do not depend on whether the user exists; passwords are hashed one at a time and
//! with pauses, so that a flood of logins takes at most a quarter of one processor, also if their callers have gone.

use parking_lot::Mutex;
use rangedb_gateway_core::errors::Failure;
use rangedb_host::{blocking, boxed};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

/// Maximum number of passwords that wait, in total and from one address. Further ones are refused as overload.
const WAITING_MAX: usize = 64;
const WAITING_OF_ADDRESS_MAX: usize = 16;
/// After a password, the next one waits for this many times its duration, and at most for this time.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The passwords in progress.
pub struct Passwords {
    waiting: Arc<Semaphore>,
    hashing: Arc<Semaphore>,
    addresses: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// A place among those of an address.
struct AddressPlace(Arc<Mutex<HashMap<IpAddr, usize>>>, IpAddr);

impl Drop for AddressPlace {
    fn drop(&mut self) {
        let mut addresses = self.0.lock();
        match addresses.get_mut(&self.1) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(addresses.remove(&self.1)),
        }
    }
}

impl Default for Passwords {
    fn default() -> Self {
        let (waiting, hashing) = (Semaphore::new(WAITING_MAX), Semaphore::new(1));
        let (waiting, hashing) = (Arc::new(waiting), Arc::new(hashing));
        Self { waiting, hashing, addresses: Arc::default() }
    }
}

impl Passwords {
    fn place_of(&self, address: IpAddr) -> Result<AddressPlace, Failure> {
        let mut addresses = self.addresses.lock();
        let count = addresses.entry(address).or_default();
        if *count >= WAITING_OF_ADDRESS_MAX {
            return Err(Failure::Overloaded);
        }
        *count += 1;
        Ok(AddressPlace(Arc::clone(&self.addresses), address))
    }

    /// Runs a function that hashes a password. `address` is that of the client.
    /// Fails with `Overloaded` if too many wait, or the deadline passes.
    pub async fn run<R: Send + 'static>(
        &self,
        address: Option<IpAddr>,
        deadline: Instant,
        hash: impl FnOnce() -> R + Send + 'static,
    ) -> Result<R, Failure> {
        let place = address.map(|address| self.place_of(address)).transpose()?;
        let waiting = Arc::clone(&self.waiting).try_acquire_owned();
        let waiting = waiting.map_err(|_| Failure::Overloaded)?;
        let hashing = timeout_at(deadline, Arc::clone(&self.hashing).acquire_owned()).await;
        let hashing = hashing.ok().and_then(Result::ok).ok_or(Failure::Overloaded)?;
        // A task of its own keeps the places until the work is done, even if the caller has gone.
        let (sender, result) = oneshot::channel();
        tokio::spawn(boxed(async move {
            let began = Instant::now();
            drop(sender.send(blocking(hash).catch_panic().await));
            tokio::time::sleep((began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await;
            drop((waiting, hashing, place));
        }));
        let result = timeout_at(deadline, result).await.ok().and_then(Result::ok);
        result
            .ok_or(Failure::Overloaded)?
            .map_err(|error| Failure::Internal { message: error.to_string() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    #[tokio::test]
    async fn cancelled_calls_cause_no_work_side_by_side() {
        let passwords = Passwords::default();
        let (running, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let hash = || {
            let (running, most) = (Arc::clone(&running), Arc::clone(&most));
            move || {
                most.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                // tidy: this is the work.
                std::thread::sleep(Duration::from_millis(5));
                running.fetch_sub(1, Ordering::SeqCst);
            }
        };
        let deadline = Instant::now() + Duration::from_secs(60);
        for _ in 0..5 {
            let flood =
                join_all((0..2 * WAITING_MAX).map(|_| passwords.run(None, deadline, hash())));
            assert!(tokio::time::timeout(Duration::from_millis(1), flood).await.is_err());
        }
        let flood = join_all((0..2 * WAITING_MAX).map(|_| passwords.run(None, deadline, hash())));
        let refused = tokio::time::timeout(Duration::from_secs(60), flood).await.unwrap();
        let refused = refused.iter().filter(|result| result.is_err()).count();
        assert!((WAITING_MAX..2 * WAITING_MAX).contains(&refused), "{refused} were refused");
        assert_eq!(most.load(Ordering::SeqCst), 1);
    }

    #[tokio::test]
    async fn one_address_cannot_take_all_places() {
        let passwords = Passwords::default();
        let address = |last| Some(IpAddr::from([127, 0, 0, last]));
        let taken: Vec<_> =
            (0..WAITING_MAX).map_while(|_| passwords.place_of(address(1)?).ok()).collect();
        assert_eq!(taken.len(), WAITING_OF_ADDRESS_MAX);
        let deadline = Instant::now() + Duration::from_secs(60);
        assert_eq!(passwords.run(address(1), deadline, || 1).await, Err(Failure::Overloaded));
        assert_eq!(passwords.run(address(2), deadline, || 1).await, Ok(1));
        drop(taken);
        assert_eq!(passwords.run(address(1), deadline, || 1).await, Ok(1));
    }
}
