//! Rules that cut a call's time in different files do not know of each other, and add up. So servers divide it in one
//! file. This rule finds a share of a remaining time, and a deadline that is moved forward, anywhere else.
//!
//! A client must keep time for another gateway, because one that hangs applies no budget. Each does that in one file too.

use super::{Finding, has_word};
use crate::repository::Text;
use crate::source::Source;

const BUDGET: &str = "common/service/src/budget.rs";
/// The code that serves calls on keys.
const SERVERS: [&str; 3] = ["gateway/", "storage-node/src/", "common/service/"];
/// The usual names of a deadline, and of the time until it.
const DEADLINES: [&str; 3] = ["deadline", "waits_end", "expires"];
const TIMES_LEFT: [&str; 2] = ["timeout", "time_left"];
/// What may be subtracted from a deadline: the result is the time that is left.
const PRESENT: [&str; 2] = ["now", "Instant::now()"];
/// The folder of each client, and its file that divides the time of calls.
const CLIENTS: [(&str, &str); 4] = [
    ("client/go/", "budget.go"),
    ("client/rust/src/", "attempts.rs"),
    ("client/python/src/rangedb/", "_limit.py"),
    ("client/typescript/src/", "gateways.ts"),
];
/// Further names of the time that is left, in the clients.
const CLIENT_TIMES: [&str; 5] = ["left", "leftMs", "timeoutMs", "timeout_ms", "seconds"];
/// Multiplications and divisions by this number only change the unit.
const MILLIS: &str = "1000";

pub fn check(source: &Source) -> Vec<Finding> {
    if source.path == BUDGET || !SERVERS.iter().any(|place| source.path.starts_with(place)) {
        return Vec::new();
    }
    let lines = source.code_lines().filter(|(line, _)| !source.is_test(*line));
    let what = format!("a call's time is divided here: use its `Budget`, or extend {BUDGET}");
    let found = lines.filter(|(_, code)| takes_share(code) || shortens(code));
    found.map(|(line, _)| Finding::new(&source.path, line, &what)).collect()
}

pub fn check_client(text: &Text) -> Vec<Finding> {
    let client = CLIENTS.iter().find(|(folder, _)| text.path.starts_with(folder));
    let Some(home) = client.map(|(folder, file)| format!("{folder}{file}")) else {
        return Vec::new();
    };
    let product = text.content.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let is_comment = |code: &str| ["//", "#", "/*", "*"].iter().any(|it| code.starts_with(it));
    let lines = (1..).zip(product.lines()).filter(|(_, code)| !is_comment(code.trim_start()));
    let found = lines.filter(|(_, code)| text.path != home && scales_time(code));
    let what = format!("a call's time is divided here: do that in {home}");
    found.map(|(line, _)| Finding::new(&text.path, line, &what)).collect()
}

/// True if the operand before a multiplication or a division is the time of a call, or a bracket that ends with its rest.
fn scales_time(code: &str) -> bool {
    let signs = [" / ", " // ", " * ", ".mul_f", ".div_f"];
    signs.into_iter().flat_map(|sign| code.match_indices(sign)).any(|(at, sign)| {
        let (before, after) = (&code[..at], &code[at + sign.len()..]);
        let operand = match before.strip_suffix(')').filter(|it| it.contains(" - ")) {
            Some(_) => before,
            None => before.rsplit([' ', '(']).next().unwrap_or_default(),
        };
        let mut names = DEADLINES.iter().chain(&TIMES_LEFT).chain(&CLIENT_TIMES);
        // An allowance counts round trips, and is no part of a call's time.
        names.any(|name| has_word(operand, name))
            && !has_word(operand, "allowance")
            && !after.starts_with(MILLIS)
    })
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
    fn each_client_divides_the_time_in_one_file() {
        let found =
            |path: String, code: &str| check_client(&Text { path, content: code.to_owned() }).len();
        for (folder, home) in CLIENTS {
            for code in ["f(left / 2)", "a = (deadline - now()) * SHARE", "self.timeout.mul_f64(x)"]
            {
                assert_eq!(found(format!("{folder}other"), code), 1, "{code}");
                assert_eq!(found(format!("{folder}{home}"), code), 0, "{code}");
            }
            for code in ["ms = timeout * 1000", "left - ttl / 10", "# timeout / 2"] {
                assert_eq!(found(format!("{folder}other"), code), 0, "{code}");
            }
        }
    }

    #[test]
    fn the_time_that_is_left_may_be_computed_and_limited() {
        for code in ["let left = deadline - now;", "let until = deadline.min(now + WAIT_MAX);"] {
            assert_eq!(found("gateway/src/a.rs", code), 0, "{code}");
        }
    }
}
