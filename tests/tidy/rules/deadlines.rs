//! Rules that cut a call's time in different files do not know of each other, and add up. So servers divide it in one
//! file. This rule finds a share of a remaining time, and a deadline that is moved forward, anywhere else.

use super::{Finding, has_word};
use crate::source::Source;

const BUDGET: &str = "common/service/src/budget.rs";
/// The code that serves calls on keys.
const SERVERS: [&str; 3] = ["gateway/", "storage-node/src/", "common/service/"];
/// The usual names of a deadline, and of the time until it.
const DEADLINES: [&str; 3] = ["deadline", "waits_end", "expires"];
const TIMES_LEFT: [&str; 2] = ["timeout", "time_left"];
/// What may be subtracted from a deadline: the result is the time that is left.
const PRESENT: [&str; 2] = ["now", "Instant::now()"];

pub fn check(source: &Source) -> Vec<Finding> {
    if source.path == BUDGET || !SERVERS.iter().any(|place| source.path.starts_with(place)) {
        return Vec::new();
    }
    let lines = source.code_lines().filter(|(line, _)| !source.is_test(*line));
    let what = format!("a call's time is divided here: use its `Budget`, or extend {BUDGET}");
    let found = lines.filter(|(_, code)| takes_share(code) || shortens(code));
    found.map(|(line, _)| Finding::new(&source.path, line, &what)).collect()
}

fn takes_share(code: &str) -> bool {
    [" / ", ".mul_f", ".div_f"].into_iter().filter_map(|sign| code.rsplit_once(sign)).any(
        |(dividend, _)| DEADLINES.iter().chain(&TIMES_LEFT).any(|name| has_word(dividend, name)),
    )
}

fn shortens(code: &str) -> bool {
    code.match_indices(" - ").any(|(at, sign)| {
        let (before, after) = (code[..at].trim_end_matches("()"), &code[at + sign.len()..]);
        DEADLINES.iter().any(|name| before.ends_with(name))
            && !PRESENT.iter().any(|now| after.starts_with(now))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(path: &str, code: &str) -> usize {
        check(&Source::new(path, &format!("{code}\n"))).len()
    }

    #[test]
    fn a_share_or_a_margin_is_found_outside_the_budget() {
        for code in [
            "let until = now + (deadline - now) / 8;",
            "let until = self.deadline - MARGIN;",
            "let wait = time_left.mul_f64(0.2);",
            "let until = began + timeout.map_or(WAIT_MAX, |it| it / 2);",
        ] {
            assert_eq!(found("gateway/src/a.rs", code), 1, "{code}");
            assert_eq!(found(BUDGET, code), 0, "{code}");
        }
    }

    #[test]
    fn the_time_that_is_left_may_be_computed_and_limited() {
        for code in ["let left = deadline - now;", "let until = deadline.min(now + WAIT_MAX);"] {
            assert_eq!(found("gateway/src/a.rs", code), 0, "{code}");
        }
    }
}
