//! Decides which calls are traced. Must not know: the clock and randomness, which are passed in.

use super::CallerTrace;
use parking_lot::Mutex;
use rangedb_types::Random;

/// Traces that one process begins or accepts in a second. Traced requests are not batched, so callers must not be able
/// to have all of theirs traced.
const TRACES_PER_SECOND_MAX: u32 = 100;

#[derive(Debug)]
pub(super) struct Sampler {
    /// Of the calls whose caller has not decided; 0: none.
    one_in: u64,
    /// The newest second, and the number of its traces.
    counted: Mutex<(u64, u32)>,
}

impl Sampler {
    pub(super) fn new(one_in: u64) -> Self {
        Self { one_in, counted: Mutex::default() }
    }

    pub(super) fn is_chosen(&self, caller: CallerTrace, random: &mut impl Random) -> bool {
        match caller {
            CallerTrace::Sampled(_) => true,
            CallerTrace::Unsampled => false,
            CallerTrace::Undecided => self.one_in > 0 && random.below(self.one_in) == 0,
        }
    }

    /// Counts a chosen call; false if it exceeds the limit of its second.
    pub(super) fn admit(&self, second: u64) -> bool {
        let mut counted = self.counted.lock();
        if counted.0 < second {
            *counted = (second, 0);
        }
        counted.1 = counted.1.saturating_add(1);
        counted.1 <= TRACES_PER_SECOND_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Counting(u64);

    impl Random for Counting {
        fn next_u64(&mut self) -> u64 {
            self.0 += 1;
            self.0
        }
    }

    #[test]
    fn the_share_applies_to_calls_without_a_decision() {
        let chosen = |one_in, caller| {
            let (sampler, mut random) = (Sampler::new(one_in), Counting(0));
            (0..100).filter(|_| sampler.is_chosen(caller, &mut random)).count()
        };
        assert_eq!([0, 1, 20].map(|one_in| chosen(one_in, CallerTrace::Undecided)), [0, 100, 5]);
        assert_eq!(chosen(1, CallerTrace::Unsampled), 0);
    }

    #[test]
    fn each_second_has_a_limit() {
        let sampler = Sampler::new(1);
        for second in [0, 1, 7] {
            let admitted = (0..1000).filter(|_| sampler.admit(second)).count();
            assert_eq!(admitted, TRACES_PER_SECOND_MAX as usize);
        }
    }
}
