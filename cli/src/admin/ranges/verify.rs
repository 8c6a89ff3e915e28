//! `admin ranges verify`. Compares the checksums of a range's replicas.

use super::walk::{self, RangeVisitor};
use crate::admin::{Admin, read};
use crate::support::exit::Failure;
use crate::support::output;
use crate::support::progress::Progress;
use bytes::Bytes;
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1::{
    ListRangesRequest, RangeStatus, ReplicaChecksum, VerifyRangeRequest, VerifyRangeResponse,
};
use serde::Serialize;
use std::time::Duration;

/// Minimum timeout of a verification, which reads all data of a range.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(120);
/// The default timeout is no limit in practice: the gateway limits the time of each slice of a range.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30 * 86_400);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Comparison {
    Equal,
    /// Replicas that answered differ.
    Different,
    /// A replica returned no checksum, and the others are equal.
    Incomplete,
}

impl Comparison {
    fn of(response: &VerifyRangeResponse) -> Self {
        if response.consistent {
            return Self::Equal;
        }
        let answered = response.replicas.iter().filter(|replica| replica.error.is_empty());
        let mut states = answered.map(|replica| (replica.applied_index, replica.checksum));
        let first = states.next();
        if states.all(|state| Some(state) == first) { Self::Incomplete } else { Self::Different }
    }

    const fn label(self) -> &'static str {
        match self {
            Self::Equal => "equal",
            Self::Different => "DIFFERENT",
            Self::Incomplete => "INCOMPLETE",
        }
    }
}

#[derive(Debug, Serialize)]
struct VerificationJson {
    range_id: u64,
    consistent: bool,
    result: Comparison,
    replicas: Vec<ChecksumJson>,
}

#[derive(Debug, Serialize)]
struct ChecksumJson {
    node_id: u64,
    replica_id: u64,
    applied_index: u64,
    checksum: String,
    entries: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    error: String,
}

impl VerificationJson {
    fn new(range_id: u64, response: &VerifyRangeResponse) -> Self {
        let checksum = |replica: &ReplicaChecksum| ChecksumJson {
            node_id: replica.node_id,
            replica_id: replica.replica_id,
            applied_index: replica.applied_index,
            checksum: format!("{:016x}", replica.checksum),
            entries: replica.entries,
            error: replica.error.clone(),
        };
        Self {
            range_id,
            consistent: response.consistent,
            result: Comparison::of(response),
            replicas: response.replicas.iter().map_to_vec(checksum),
        }
    }
}

async fn verify(admin: &mut Admin, range_id: u64) -> Result<VerificationJson, Failure> {
    let timeout_min =
        if admin.options.timeout.is_some() { VERIFY_TIMEOUT } else { DEFAULT_TIMEOUT };
    let request = admin.slow_request(VerifyRangeRequest { range_id }, timeout_min);
    Ok(VerificationJson::new(range_id, &read(admin.client.verify_range(request).await)?))
}

/// The results so far, each with the first key of its range.
#[derive(Default)]
struct Results(Vec<(Bytes, VerificationJson)>);

impl Results {
    /// Replaces the results of keys that were verified again. A difference stays, because a repair may have followed it.
    fn add(&mut self, start: &Bytes, result: VerificationJson) {
        let is_replaced = |(earlier, it): &mut (Bytes, VerificationJson)| {
            *earlier >= *start && it.result != Comparison::Different
        };
        while self.0.pop_if(is_replaced).is_some() {}
        self.0.push((start.clone(), result));
    }
}

struct Verifier<'a> {
    admin: &'a mut Admin,
    progress: &'a Progress,
    results: Results,
}

impl RangeVisitor for Verifier<'_> {
    async fn first_from(&mut self, key: Bytes) -> Result<Option<RangeStatus>, Failure> {
        let request = ListRangesRequest { start: key, limit: 1, ..ListRangesRequest::default() };
        Ok(read(self.admin.client.list_ranges(request).await)?.ranges.into_iter().next())
    }

    async fn visit(&mut self, range: &RangeStatus) -> Result<(), Failure> {
        self.results.add(&range.start, verify(self.admin, range.range_id).await?);
        self.progress.set(&format!("verified {} ranges", self.results.0.len()));
        Ok(())
    }
}

/// Verifies one range, or without an id the ranges of all keys.
pub async fn run(range_id: Option<u64>, mut admin: Admin) -> Result<(), Failure> {
    let progress = Progress::spinner("verifying ranges");
    let results = match range_id {
        Some(range_id) => vec![verify(&mut admin, range_id).await?],
        None => {
            let mut verifier =
                Verifier { admin: &mut admin, progress: &progress, results: Results::default() };
            walk::visit_all(&mut verifier).await?;
            verifier.results.0.into_iter().map_to_vec(|(_, result)| result)
        }
    };
    drop(progress);
    output::print(admin.output, &results, |results| table(results))?;
    problems(&results).map_or(Ok(()), |text| Err(Failure::not_met(text)))
}

/// `None` if all replicas of all ranges are equal.
fn problems(results: &[VerificationJson]) -> Option<String> {
    let sentence = |(result, what): (Comparison, &str)| {
        let count = results.iter().filter(|it| it.result == result).count();
        (count > 0).then(|| format!("{count} of {} ranges have {what}", results.len()))
    };
    let kinds = [
        (Comparison::Different, "inconsistent replicas"),
        (Comparison::Incomplete, "a replica that returned no checksum; its row has the error"),
    ];
    let sentences: Vec<_> = kinds.into_iter().filter_map(sentence).collect();
    (!sentences.is_empty()).then(|| sentences.join(", and "))
}

fn table(results: &[VerificationJson]) -> String {
    let mut rows = Vec::new();
    for range in results {
        for replica in &range.replicas {
            rows.push(vec![
                range.range_id.to_string(),
                range.result.label().to_owned(),
                replica.node_id.to_string(),
                replica.replica_id.to_string(),
                replica.applied_index.to_string(),
                replica.checksum.clone(),
                replica.entries.to_string(),
                replica.error.clone(),
            ]);
        }
    }
    let head = ["RANGE", "RESULT", "NODE", "REPLICA", "APPLIED", "CHECKSUM", "ENTRIES", "ERROR"];
    output::table(&head, rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A checksum of 0 stands for a replica that does not answer.
    fn verified(consistent: bool, checksums: [u64; 3]) -> VerificationJson {
        let replica = |checksum| ReplicaChecksum {
            checksum,
            error: if checksum == 0 { "no response in time" } else { "" }.to_owned(),
            ..ReplicaChecksum::default()
        };
        let replicas = checksums.map(replica).into();
        VerificationJson::new(1, &VerifyRangeResponse { replicas, consistent })
    }

    #[test]
    fn a_replica_that_does_not_answer_is_not_called_inconsistent() {
        let results =
            [verified(true, [7, 7, 7]), verified(false, [0, 7, 7]), verified(false, [7, 0, 8])];
        let labels = results.each_ref().map(|range| range.result.label());
        assert_eq!(labels, ["equal", "INCOMPLETE", "DIFFERENT"]);
        assert_eq!(problems(&results[..1]), None);
        let silent = problems(&results[..2]).unwrap();
        assert!(silent.starts_with("1 of 2 ranges have a replica that returned no"), "{silent}");
        let both = problems(&results).unwrap();
        assert!(both.starts_with("1 of 3 ranges have inconsistent replicas, and 1 of 3"), "{both}");
    }

    #[test]
    fn a_repeated_verification_replaces_earlier_results_but_no_difference() {
        let mut results = Results::default();
        results.add(&"a".into(), verified(false, [7, 7, 8]));
        results.add(&"b".into(), verified(true, [7, 7, 7]));
        results.add(&"c".into(), verified(false, [0, 7, 7]));
        results.add(&"a".into(), verified(true, [7, 7, 7]));
        let labels: Vec<_> = results.0.iter().map(|(_, it)| it.result.label()).collect();
        assert_eq!(labels, ["DIFFERENT", "equal"]);
    }

    #[test]
    fn a_verification_shows_every_checksum() {
        let replica = ReplicaChecksum { node_id: 1, checksum: 0xab, ..ReplicaChecksum::default() };
        let response = VerifyRangeResponse { replicas: vec![replica], consistent: true };
        let result = VerificationJson::new(7, &response);
        assert_eq!(
            serde_json::to_string(&result).unwrap(),
            concat!(
                r#"{"range_id":7,"consistent":true,"result":"equal","replicas":[{"node_id":1,"#,
                r#""replica_id":0,"applied_index":0,"checksum":"00000000000000ab","entries":0}]}"#
            )
        );
        assert!(table(&[result]).contains("00000000000000ab"));
    }
}
