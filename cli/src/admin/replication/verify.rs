//! `admin replication verify`: asks for one part of the comparison after the other, and prints the result.

use super::Rpc;
use crate::support::connect::read;
use crate::support::exit::{Exit, Failure};
use crate::support::options::Options;
use crate::support::output::BytesJson;
use crate::support::progress::Progress;
use crate::support::{confirm, output};
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1::key_difference::Kind;
use rangedb_proto::v1::{KeyDifference, VerifyLinkRequest, VerifyLinkResponse};
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use rangedb_types::text::printable;
use serde::Serialize;
use std::time::Duration;
use tokio::time::sleep;

/// How often a part is requested while a side is unavailable. The first part is requested once.
const ATTEMPTS_MAX: usize = 10;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Default, Serialize)]
struct VerifiedJson {
    name: String,
    equal: bool,
    /// False if more keys differ than are named.
    complete: bool,
    /// The source was read at the link's position. Otherwise `note` says why the present keys were compared.
    at_one_version: bool,
    note: String,
    /// Those of the last part.
    source_version: String,
    local_version: String,
    /// The keys of this cluster that were compared.
    keys: u64,
    in_transit_keys: u64,
    differences: Vec<DifferenceJson>,
}

#[derive(Debug, Serialize)]
struct DifferenceJson {
    /// `different`, `only_in_source` or `only_here`.
    kind: String,
    #[serde(flatten)]
    key: BytesJson,
    #[serde(skip)]
    line: String,
}

pub async fn run(name: String, limit: usize, rpc: Rpc, options: &Options) -> Result<(), Failure> {
    let mut rpc = rpc.max_decoding_message_size(MESSAGE_BYTES_MAX);
    let progress = Progress::spinner("comparing");
    let mut next = VerifyLinkRequest { name: name.clone(), ..VerifyLinkRequest::default() };
    let mut result = VerifiedJson { name, ..VerifiedJson::default() };
    loop {
        let part = compare_part(&mut rpc, &next).await?;
        (next.start, next.local_version) = (part.next_key.clone(), part.local_version);
        result.add(part, limit);
        if next.start.is_empty() || !result.complete {
            break;
        }
        progress.set(&format!("compared {}", confirm::keys(result.keys)));
    }
    drop(progress);
    output::print(options.output, &result, VerifiedJson::text)?;
    if result.equal { Ok(()) } else { Err(Failure::new(Exit::NotMet, "")) }
}

async fn compare_part(
    rpc: &mut Rpc,
    part: &VerifyLinkRequest,
) -> Result<VerifyLinkResponse, Failure> {
    let mut attempts_left = if part.start.is_empty() { 1 } else { ATTEMPTS_MAX };
    loop {
        attempts_left -= 1;
        match read(rpc.verify_link(part.clone()).await) {
            Err(failure) if failure.exit == Exit::Unavailable && attempts_left > 0 => {}
            answer => return answer,
        }
        sleep(RETRY_PAUSE).await;
    }
}

impl DifferenceJson {
    fn new(difference: &KeyDifference) -> Self {
        let what = match difference.kind() {
            Kind::Different => "different",
            Kind::OnlyInSource => "only in the source",
            Kind::OnlyHere => "only here",
        };
        let key = BytesJson("key", difference.key.clone());
        let line = format!("{what:<18}  {key}\n");
        Self { kind: difference.kind().as_str_name().to_lowercase(), key, line }
    }
}

impl VerifiedJson {
    fn add(&mut self, part: VerifyLinkResponse, limit: usize) {
        let room = limit - self.differences.len();
        self.differences.extend(part.differences.iter().take(room).map(DifferenceJson::new));
        (self.equal, self.complete) = (self.differences.is_empty(), part.differences.len() <= room);
        if self.note.is_empty() {
            self.note = part.note;
        }
        self.at_one_version = self.note.is_empty();
        self.source_version = part.source_version.to_string();
        self.local_version = part.local_version.to_string();
        self.keys += part.keys;
        self.in_transit_keys += part.in_transit_keys;
    }

    fn text(&self) -> String {
        let Self { name, source_version, .. } = self;
        let (named, keys) =
            (confirm::keys(self.differences.len() as u64), confirm::keys(self.keys));
        let verdict = match (self.equal, self.complete) {
            (true, _) => format!("has the same {keys} as its source"),
            (false, true) => format!("differs from its source in {named}"),
            (false, false) => format!("differs from its source in more than {named} (see --limit)"),
        };
        let differences = self.differences.iter().map_to_vec(|it| it.line.as_str()).concat();
        let mut lines =
            vec![format!("{differences}link {name} {verdict}, at version {source_version}")];
        if self.in_transit_keys > 0 {
            let keys = confirm::keys(self.in_transit_keys);
            lines.push(format!(
                "not compared: {keys} with writes that had not reached the other cluster"
            ));
        }
        if !self.at_one_version {
            lines
                .push(format!("the present keys of both were compared: {}", printable(&self.note)));
        }
        lines.join("\n")
    }
}
