//! `admin debug bundle`: the state of all processes in one archive (docs/operate/diagnosis.md).
//!
//! Invariants: answers of placement are copied field by field, so a new field that holds a key does not get in;
//! whatever is left out is named in `summary.json`.

use super::collector::{Collector, Scope, require_gateway};
use super::data_folder;
use super::doctor::DoctorJson;
use crate::admin::nodes::NodeJson;
use crate::admin::placement::MemberJson;
use crate::support::exit::Failure;
use crate::support::files::Access;
use crate::support::options::Options;
use crate::support::progress::Progress;
use crate::support::{clock, files, output, user_file};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::future::join;
use rangedb_cli_formats::MapToVec as _;
use rangedb_diagnosis::{ClusterFacts, Survey, SurveyedProcess};
use rangedb_host::{blocking, join_few};
use rangedb_proto::v1::RangeStatus;
use rangedb_service::encryption::{EncryptionArgs, EncryptionSettings};
use rangedb_service::redaction::{redact_json, redact_text};
use serde::Serialize;
use serde_json::{Value, json};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum size of all files before compression. With the summary, a bundle stays below 100 MB.
const CONTENT_BYTES_MAX: usize = 95_000_000;
/// What the tar format adds to a file at most.
const FILE_OVERHEAD_BYTES: usize = 2048;
/// Time limit for a data folder, whose disk may hang.
const FOLDER_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Collect settings, metrics, logs and threads of all processes, without keys, values and secrets
    Bundle {
        /// The archive to write (.tar.gz); - means stdout
        file: PathBuf,
        /// Also read this data folder, for a process on this machine that is dead or frozen; may be repeated
        #[arg(long, value_name = "FOLDER")]
        data_dir: Vec<PathBuf>,
        #[command(flatten)]
        encryption: EncryptionArgs,
    },
}

#[derive(Debug, Serialize)]
struct BundleJson {
    file: String,
    bytes: usize,
    missing: Vec<String>,
}

pub async fn run(command: &Command, options: &Options) -> Result<(), Failure> {
    let Command::Bundle { file, data_dir, encryption } = command;
    let progress = Progress::spinner("collecting from all processes");
    let surveying = Collector::new(options, Scope::Details)?.survey();
    let (survey, folders) =
        join(surveying, join_few(data_dir.iter().map(|it| read_folder(it, encryption.into()))))
            .await;
    let (survey, mut bundle) = (survey?, Bundle::default());
    let has_folder = folders.iter().any(Result::is_ok);
    for (number, folder) in (1..).zip(folders) {
        match folder {
            Ok(files) => {
                for (name, text) in files {
                    match text {
                        Ok(text) => bundle.add(format!("folder-{number}/{name}"), text),
                        Err(why) => bundle.missing.push(format!("folder-{number}/{name}: {why}")),
                    }
                }
            }
            Err(why) => bundle.missing.push(why),
        }
    }
    if let (false, Err(failure)) = (has_folder, require_gateway(&survey)) {
        bundle.missing.push(failure.message);
        let why = bundle.missing.join("; ");
        return Err(Failure::new(
            failure.exit,
            format!("nothing to collect without a gateway or a --data-dir: {why}"),
        ));
    }
    progress.set("writing the archive");
    bundle.add_survey(survey);
    let archive = bundle.to_archive(data_dir)?;
    files::write(file, &archive, Access::Owner)?;
    drop(progress);
    if user_file::is_stdout(file) {
        for part in &bundle.missing {
            eprintln!("warning: missing: {}", rangedb_cli_formats::printable(part.as_bytes()));
        }
        return Ok(());
    }
    let json = BundleJson {
        file: file.display().to_string(),
        bytes: archive.len(),
        missing: bundle.missing,
    };
    output::print(options.output, &json, |json| {
        let written = format!("wrote {} ({} bytes)", json.file, json.bytes);
        if json.missing.is_empty() {
            return written;
        }
        let hint =
            "For a node or member that does not respond, run this on its machine with --data-dir.";
        format!("{written}\n\nMISSING\n{}\n\n{hint}", json.missing.join("\n"))
    })
}

async fn read_folder(
    folder: &Path,
    keys: EncryptionSettings,
) -> Result<Vec<data_folder::Part>, String> {
    let path = folder.to_owned();
    let reading = blocking(move || data_folder::read(&path, &keys)).catch_panic();
    let read =
        async { tokio::time::timeout(FOLDER_TIMEOUT, reading).await?.map_err(io::Error::other)? };
    read.await.map_err(|error: io::Error| {
        format!("{} cannot be read as a data folder: {error}", folder.display())
    })
}

#[derive(Default)]
struct Bundle {
    files: Vec<(String, String)>,
    bytes: usize,
    missing: Vec<String>,
}

impl Bundle {
    fn add(&mut self, name: String, content: String) {
        let bytes = self.bytes + content.len() + FILE_OVERHEAD_BYTES;
        if bytes > CONTENT_BYTES_MAX {
            return self.missing.push(format!("{name}: the bundle is full"));
        }
        self.bytes = bytes;
        self.files.push((name, content));
    }

    fn add_survey(&mut self, survey: Survey) {
        let mut doctor = DoctorJson::new(&survey);
        doctor.problems.iter_mut().for_each(|it| it.problem = redact_text(&it.problem));
        self.add("doctor.txt".to_owned(), doctor.text() + "\n");
        match &survey.cluster {
            Ok(cluster) => {
                self.add("cluster.json".to_owned(), format!("{:#}\n", cluster_json(cluster)));
                self.add(
                    "ranges.jsonl".to_owned(),
                    cluster.ranges.iter().map(range_line).collect(),
                );
            }
            Err(why) => self.missing.push(format!("cluster status and range map: {why}")),
        }
        survey.processes.into_iter().for_each(|process| self.add_process(process));
    }

    fn add_process(&mut self, process: SurveyedProcess) {
        let name = process.to_string();
        let mut report = match process.report {
            Ok(report) => report,
            Err(why) => return self.missing.push(format!("{name} does not respond: {why}")),
        };
        let address =
            process.address.replace(|it: char| !it.is_ascii_alphanumeric() && it != '.', "_");
        let folder = format!("{}-{address}", process.kind.name());
        let details = report.details.take();
        self.add(format!("{folder}/report.json"), format!("{:#}\n", json!(report)));
        let Some(details) = details else {
            return self.missing.push(format!("details of {name}: the bundle is full"));
        };
        self.add(format!("{folder}/settings.json"), format!("{:#}\n", details.settings));
        self.add(format!("{folder}/metrics.txt"), details.metrics);
        self.add(format!("{folder}/threads.tsv"), details.threads);
        self.add(format!("{folder}/log.jsonl"), details.log);
    }

    fn to_archive(&self, folders: &[PathBuf]) -> io::Result<Vec<u8>> {
        let now = clock::unix_now();
        let summary = json!({
            "time": clock::date(now),
            "cli_version": env!("CARGO_PKG_VERSION"),
            "folders": folders.iter().map_to_vec(|it| it.to_string_lossy()),
            "missing": self.missing,
        });
        let summary = ("summary.json".to_owned(), format!("{summary:#}\n"));
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for (name, content) in std::iter::once(&summary).chain(&self.files) {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(now);
            archive.append_data(
                &mut header,
                format!("rangedb-debug/{name}"),
                content.as_bytes(),
            )?;
        }
        archive.into_inner()?.finish()
    }
}

fn cluster_json(cluster: &ClusterFacts) -> Value {
    let ClusterFacts { status, upgrade, settings, holds, .. } = cluster;
    let operators = status.operators.iter().map_to_vec(
        |it| json!({ "range_id": it.range_id, "description": it.description, "reason": it.reason }),
    );
    let releases = upgrade.processes.iter().map_to_vec(|it| {
        json!({
            "kind": it.kind, "id": it.id, "address": it.address, "software_version": it.software_version,
            "level_min": it.level_min, "level_max": it.level_max, "halted": it.halted,
        })
    });
    let holds = holds.iter().map_to_vec(|it| {
        json!({ "hold_id": it.hold_id, "version": it.version.to_string(), "expires_ms": it.expires_ms })
    });
    let mut values = json!({});
    for it in settings {
        values[it.name.as_str()] = it.value.as_str().into();
    }
    let mut json = json!({
        "cluster_id": status.cluster_id,
        "placement": status.placement.iter().map_to_vec(MemberJson::new),
        "nodes": status.nodes.iter().map_to_vec(NodeJson::new),
        "under_replicated": status.under_replicated,
        "operators": operators,
        "pending": status.pending.iter().map_to_vec(|it| it.reason.clone()),
        "active_level": upgrade.active_level,
        "target_level": upgrade.target_level,
        "releases": releases,
        "settings": values,
        "holds": holds,
    });
    redact_json("", &mut json);
    json
}

fn range_line(range: &RangeStatus) -> String {
    let replicas = range.replicas.iter().map_to_vec(
        |it| json!({ "node_id": it.node_id, "replica_id": it.replica_id, "role": it.role }),
    );
    let json = json!({
        "range_id": range.range_id,
        "version": range.version,
        "conf_version": range.conf_version,
        "leader_node_id": range.leader_node_id,
        "replicas": replicas,
        "lagging_node_ids": range.lagging_node_ids,
        "size_bytes": range.size_bytes,
        "reads_per_second": range.reads_per_second,
        "writes_per_second": range.writes_per_second,
    });
    format!("{json}\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::v1::{OperatorStatus, VersionHold};

    #[test]
    fn what_does_not_fit_is_named() {
        let mut bundle = Bundle { bytes: CONTENT_BYTES_MAX - 10_000, ..Bundle::default() };
        bundle.add("large".to_owned(), "x".repeat(10_000));
        bundle.add("small".to_owned(), "x".to_owned());
        assert_eq!(bundle.files, [("small".to_owned(), "x".to_owned())]);
        assert_eq!(bundle.missing, ["large: the bundle is full"]);
    }

    #[test]
    fn operators_and_holds_show_no_keys() {
        let mut cluster = ClusterFacts::default();
        let description = "split range 7 at ann".to_owned();
        cluster.status.operators.push(OperatorStatus { description, ..Default::default() });
        cluster
            .holds
            .push(VersionHold { purpose: "export of ann".to_owned(), ..Default::default() });
        let text = cluster_json(&cluster).to_string();
        assert!(text.contains("split range 7") && !text.contains("ann"), "{text}");
    }
}
