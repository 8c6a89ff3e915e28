//! Limits the open calls of each caller, so that idle or stalled calls cannot use up the memory of all calls.
//!
//! Invariant: a caller holds at most a fixed share of the places that the others have left.

use crate::errors::Failure;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// A fixed number of places that callers share. Each open call occupies one place. Cheap to clone.
#[derive(Clone)]
pub struct CallPlaces(Arc<Mutex<PlacesState>>);

struct PlacesState {
    count: usize,
    free: usize,
    /// A caller may open another call only while it holds fewer than this many times the places that are still free.
    held_per_free_max: usize,
    /// The number of places that each caller holds. A caller without a place has no entry.
    held: HashMap<u64, usize>,
}

/// The place of one call, until it is dropped.
pub struct CallPlace {
    places: CallPlaces,
    caller: u64,
}

impl CallPlaces {
    /// Each caller leaves a quarter to the others.
    pub fn new(count: usize) -> Self {
        Self::leaving_one_in(4, count)
    }

    pub fn leaving_one_in(divisor: usize, count: usize) -> Self {
        let held_per_free_max = divisor - 1;
        Self(Arc::new(Mutex::new(PlacesState {
            count,
            free: count,
            held_per_free_max,
            held: HashMap::new(),
        })))
    }

    /// Takes a place for one call. Returns `None` if the caller already holds its share of the places.
    pub fn take(&self, caller: u64) -> Option<CallPlace> {
        let mut state = self.0.lock();
        let held = state.held.get(&caller).copied().unwrap_or(0);
        if held >= state.held_per_free_max * state.free {
            return None;
        }
        state.held.insert(caller, held + 1);
        state.free -= 1;
        Some(CallPlace { places: self.clone(), caller })
    }

    /// As [`Self::take`], for places whose number follows from `memory_limit`.
    pub fn take_or_refuse(&self, caller: u64) -> Result<CallPlace, Failure> {
        self.take(caller).ok_or_else(|| {
            let state = self.0.lock();
            let (held, count) = (state.held.get(&caller).copied().unwrap_or(0), state.count);
            let message = format!(
                "this caller has {held} watches and other calls open, which is its share of the {count} that the gateway's memory_limit allows; close some, raise memory_limit, or use another gateway"
            );
            Failure::AtCapacity { message }
        })
    }
}

impl Drop for CallPlace {
    fn drop(&mut self) {
        let mut state = self.places.0.lock();
        state.free += 1;
        match state.held.get_mut(&self.caller) {
            Some(held) if *held > 1 => *held -= 1,
            _ => drop(state.held.remove(&self.caller)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_leaves_places_for_others() {
        let places = CallPlaces::new(64);
        let take_all = |caller| std::iter::from_fn(|| places.take(caller)).collect::<Vec<_>>();
        let (mut first, second) = (take_all(1), take_all(2));
        assert_eq!((first.len(), second.len()), (48, 12));
        let kept = first.remove(0);
        drop((first, second));
        assert_eq!(places.0.lock().free, 63);
        drop(kept);
        assert!(places.0.lock().held.is_empty());
    }
}
