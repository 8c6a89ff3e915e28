//! Decides which gateway a client uses (`docs/internals/gateway.md#which-gateway-a-client-uses`).

use rangedb_types::Random;
use std::time::Duration;
use tokio::time::Instant;

/// Smaller differences between round trips are noise, or not worth an uneven load.
pub const MARGIN: Duration = Duration::from_millis(5);
const SURVEY_INTERVAL: Duration = Duration::from_secs(15);
/// A gateway that fails whenever it is used is left out of 1, 5, 21 and then this many surveys.
const PENALTY_MAX: u32 = 64;

/// Both count surveys.
#[derive(Clone, Copy, Debug, Default)]
struct Penalty {
    /// Grows with a failure, and shrinks while the gateway is in use.
    length: u32,
    left: u32,
}

/// Gateways are named by their index.
#[derive(Debug)]
pub struct Choice {
    current: usize,
    penalties: Vec<Penalty>,
    /// `None` before the first one.
    next_survey: Option<Instant>,
}

impl Choice {
    pub fn new(gateways: usize, first: usize) -> Self {
        Self { current: first, penalties: vec![Penalty::default(); gateways], next_survey: None }
    }

    pub const fn current(&self) -> usize {
        self.current
    }

    /// Switches to the next gateway, unless a concurrent call has already done so.
    pub fn switch_from(&mut self, failed: usize) {
        if self.current == failed {
            self.current = (failed + 1) % self.penalties.len();
            let penalty = &mut self.penalties[failed];
            // The many failures of one outage count once.
            if penalty.left == 0 {
                penalty.length = (4 * penalty.length + 1).min(PENALTY_MAX);
                penalty.left = penalty.length;
            }
        }
    }

    pub fn is_survey_due(&self, now: Instant) -> bool {
        self.next_survey.is_some_and(|due| due <= now)
    }

    /// Returns the other gateways that the survey may choose.
    pub fn begin_survey(&mut self, now: Instant) -> Vec<usize> {
        self.next_survey = Some(now + SURVEY_INTERVAL);
        let mut candidates = Vec::new();
        for (index, penalty) in self.penalties.iter_mut().enumerate() {
            if penalty.left > 0 {
                penalty.left -= 1;
            } else if index == self.current {
                penalty.length = penalty.length.saturating_sub(1);
            } else {
                candidates.push(index);
            }
        }
        candidates
    }

    /// Leaves the gateway with which the survey began, unless it is about as near as the nearest.
    pub fn end_survey(
        &mut self,
        began_with: usize,
        round_trips: &[(usize, Duration)],
        random: &mut impl Random,
    ) {
        let Some(nearest) = round_trips.iter().map(|(_, time)| *time).min() else { return };
        let near = round_trips.iter().filter(|(_, time)| *time <= 2 * nearest + MARGIN);
        let near: Vec<_> = near.map(|(index, _)| *index).collect();
        if self.current == began_with && !near.contains(&began_with) {
            let any = random.below(near.len() as u64);
            self.current = near[usize::try_from(any).unwrap_or_default()];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::SeededRandom;

    #[test]
    fn only_a_clear_difference_moves_a_client() {
        for (own, other, chosen) in [(4, 0, 0), (6, 0, 1), (70, 40, 0), (90, 40, 1)] {
            let mut choice = Choice::new(2, 0);
            let times = [(0, Duration::from_millis(own)), (1, Duration::from_millis(other))];
            choice.end_survey(0, &times, &mut SeededRandom::new(1));
            assert_eq!(choice.current(), chosen, "{times:?}");
        }
    }

    #[test]
    fn a_near_gateway_that_keeps_failing_is_tried_ever_more_rarely() {
        let mut choice = Choice::new(2, 0);
        for expected in [1, 5, 21, 64, 64] {
            choice.switch_from(0);
            let skipped = (0..100).position(|_| choice.begin_survey(Instant::now()) == [0]);
            assert_eq!(skipped, Some(expected));
            let times = [(0, Duration::ZERO), (1, 10 * MARGIN)];
            choice.end_survey(1, &times, &mut SeededRandom::new(1));
        }
    }
}
