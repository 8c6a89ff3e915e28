//! Decides from the checksums of a range whether one replica is damaged. Pure.

/// How a replica compares with the voters of its range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Agreement {
    /// A majority has the same checksum.
    Confirmed,
    /// A majority has one other checksum: the replica is damaged.
    Outvoted,
    /// Checksums differ, and none has a majority.
    Undecided,
    /// Too few voters answered, and none of them differs.
    Unknown,
}

/// `voters` has the checksum of every voter, including the replica itself if it votes; `None` if it did not answer.
pub(super) fn agreement(own: u64, voters: &[Option<u64>]) -> Agreement {
    let count = |sum: u64| voters.iter().filter(|it| **it == Some(sum)).count();
    match voters.iter().find_map(|sum| sum.filter(|sum| 2 * count(*sum) > voters.len())) {
        Some(sum) if sum == own => Agreement::Confirmed,
        Some(_) => Agreement::Outvoted,
        None if voters.iter().any(|sum| sum.is_some_and(|sum| sum != own)) => Agreement::Undecided,
        None => Agreement::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::Agreement::{Confirmed, Outvoted, Undecided, Unknown};
    use super::*;

    #[test]
    fn only_a_strict_majority_of_all_voters_outvotes_a_replica() {
        // The replica has checksum 1; 0 stands for a voter that did not answer.
        let cases: [(&[u64], _); 10] = [
            (&[1], Confirmed),
            (&[1, 1, 2], Confirmed),
            (&[1, 2, 2], Outvoted),
            (&[1, 2, 2, 2, 0], Outvoted),
            (&[1, 2], Undecided),
            (&[1, 2, 3], Undecided),
            (&[1, 2, 0], Undecided),
            (&[1, 1, 2, 2], Undecided),
            (&[1, 2, 2, 0, 0], Undecided),
            (&[1, 0, 0], Unknown),
        ];
        for (sums, expected) in cases {
            let voters: Vec<_> = sums.iter().map(|sum| (*sum > 0).then_some(*sum)).collect();
            assert_eq!(agreement(1, &voters), expected, "{sums:?}");
        }
    }
}
