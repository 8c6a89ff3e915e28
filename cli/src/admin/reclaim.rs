//! `admin reclaim`. Removes old versions immediately.

use super::{Admin, read};
use crate::support::confirm::Confirmation;
use crate::support::exit::Failure;
use crate::support::{confirm, connect, output, progress};
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1::{ReclaimRequest, ReclaimResponse};
use serde::Serialize;
use std::ffi::OsString;
use std::time::Duration;

/// The default timeout is no limit in practice: the gateway limits the time of each range.
const LIMIT: Duration = Duration::from_secs(30 * 86_400);

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Prefix of the keys
    #[arg(value_name = "PREFIX", allow_hyphen_values = true, required_unless_present = "all")]
    prefix: Option<OsString>,
    /// All keys, instead of a PREFIX
    #[arg(long, conflicts_with = "prefix")]
    all: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

#[derive(Debug, Serialize)]
struct ReclaimedJson {
    version: String,
    ranges: u64,
    versions: u64,
    bytes: u64,
    holds: Vec<HoldJson>,
    unreachable_node_ids: Vec<u64>,
    erased: bool,
}

#[derive(Debug, Serialize)]
struct HoldJson {
    hold_id: u64,
    purpose: String,
}

impl ReclaimedJson {
    fn new(response: &ReclaimResponse) -> Self {
        let holds = response.holds.iter();
        Self {
            version: response.version.to_string(),
            ranges: response.ranges,
            versions: response.versions,
            bytes: response.bytes,
            holds: holds.map_to_vec(|hold| HoldJson {
                hold_id: hold.hold_id,
                purpose: hold.purpose.clone(),
            }),
            unreachable_node_ids: response.unreachable_node_ids.clone(),
            erased: response.erased,
        }
    }

    fn text(&self) -> String {
        let bytes = indicatif::BinaryBytes(self.bytes);
        let mut text = format!(
            "removed {} old versions in {} ranges: {bytes} on each replica, before compression\n",
            self.versions, self.ranges
        );
        if self.erased {
            text.push_str("the prefix is erased; logs, backups and standbys may still have copies (docs/operate/erasing.md)\n");
        }
        for hold in &self.holds {
            let purpose =
                if hold.purpose.is_empty() { "without description" } else { &hold.purpose };
            let purpose = rangedb_types::text::printable(purpose);
            text.push_str(&format!(
                "hold {} ({purpose}) keeps newer versions; {}\n",
                hold.hold_id,
                rangedb_diagnosis::hold_advice(hold.hold_id, &hold.purpose)
            ));
        }
        for node in &self.unreachable_node_ids {
            text.push_str(&format!("node {node} did not respond; it frees its space later\n"));
        }
        text
    }
}

pub async fn run(arguments: Arguments, mut admin: Admin) -> Result<(), Failure> {
    let prefix = confirm::chosen_prefix(arguments.prefix)?;
    if arguments.confirmation.is_needed() {
        let place = confirm::under(&prefix);
        let question = format!(
            "Remove the old versions of all keys {place}, so that no rewind can bring them back, even with a --history?"
        );
        confirm::ask(&admin.options, &question).await?;
    }
    let message = ReclaimRequest { prefix: prefix.into(), all_keys: arguments.all };
    let request = connect::request(message, admin.options.timeout.unwrap_or(LIMIT));
    let response =
        read(progress::during("removing old versions", admin.client.reclaim(request)).await)?;
    output::print(admin.output, &ReclaimedJson::new(&response), ReclaimedJson::text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::v1::VersionHold;

    #[test]
    fn the_result_contains_the_holds_that_keep_versions() {
        let hold = VersionHold { hold_id: 3, purpose: "backup".into(), ..VersionHold::default() };
        let response = ReclaimResponse {
            version: 1 << 60,
            ranges: 2,
            versions: 7,
            bytes: 2_048,
            holds: vec![hold],
            unreachable_node_ids: vec![4],
            erased: false,
        };
        let reclaimed = ReclaimedJson::new(&response);
        let text = reclaimed.text();
        for words in ["7 old versions", "hold 3 (backup)", "admin holds release 3", "node 4"] {
            assert!(text.contains(words), "{words}: {text}");
        }
        let json = serde_json::to_string(&reclaimed).unwrap();
        assert!(json.starts_with(r#"{"version":"1152921504606846976","ranges":2,"#), "{json}");
    }
}
