//! Decides which calls are traced. The time and randomness are passed in.

use super::CallerTrace;
use parking_lot::Mutex;
use rangedb_types::Random;

/// Traces that one process begins or accepts in a second. Traced requests are not batched, so callers must not be able
/// to have all of theirs traced.
const TRACES_PER_SECOND_MAX: u32 = 100;

/// Which calls are traced: `chosen` of every `of`, which is not 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SamplingRule {
    pub(super) chosen: u64,
    pub(super) of: u64,
    /// The share applies only to calls whose caller has not decided.
    pub(super) follows_caller: bool,
}

impl SamplingRule {
    /// 0: only the calls that their caller traces.
    pub(super) fn one_in(calls: u64) -> Self {
        Self { chosen: calls.min(1), of: calls.max(1), follows_caller: true }
    }
}

#[derive(Debug)]
pub(super) struct Sampler {
    rule: SamplingRule,
    /// The newest second, and the number of its traces.
    counted: Mutex<(u64, u32)>,
}

impl Sampler {
    pub(super) fn new(rule: SamplingRule) -> Self {
        Self { rule, counted: Mutex::default() }
    }

    pub(super) fn is_chosen(&self, caller: CallerTrace, random: &mut impl Random) -> bool {
        let SamplingRule { chosen, of, follows_caller } = self.rule;
        match caller {
            CallerTrace::Sampled(_) if follows_caller => true,
            CallerTrace::Unsampled if follows_caller => false,
            _ => chosen > 0 && random.below(of) < chosen,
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
            let (sampler, mut random) = (Sampler::new(SamplingRule::one_in(one_in)), Counting(0));
            (0..100).filter(|_| sampler.is_chosen(caller, &mut random)).count()
        };
        assert_eq!([0, 1, 20].map(|one_in| chosen(one_in, CallerTrace::Undecided)), [0, 100, 5]);
        assert_eq!(chosen(1, CallerTrace::Unsampled), 0);
    }

    #[test]
    fn each_second_has_a_limit() {
        let sampler = Sampler::new(SamplingRule::one_in(1));
        for second in [0, 1, 7] {
            let admitted = (0..1000).filter(|_| sampler.admit(second)).count();
            assert_eq!(admitted, TRACES_PER_SECOND_MAX as usize);
        }
    }
}
