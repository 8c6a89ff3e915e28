//! `admin keys status`. Decides when a master key may be removed. Invariant: a key is never called unused while a
//! process has not answered.

use super::{Collector, Scope, require_gateway};
use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::{output, progress};
use rangedb_cli_formats::MapToVec as _;
use rangedb_diagnosis::{ServerKind, SurveyedProcess};
use rangedb_service::encryption::EncryptionStatus;
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::Duration;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Show the master key of each node and placement member, and which keys may be removed; the exit code is 1 if one
    /// of them does not respond or cannot refresh its keys
    Status,
}

#[derive(Debug, Serialize)]
struct KeysJson {
    /// True if placement has listed all processes, and all have answered.
    complete: bool,
    processes: Vec<ProcessJson>,
    master_keys: Vec<MasterKeyJson>,
}

#[derive(Debug, Serialize)]
struct ProcessJson {
    kind: &'static str,
    id: u64,
    address: String,
    /// `encrypted`, `rotating`, `failing`, `not encrypted` or `no response`.
    state: &'static str,
    #[serde(flatten)]
    keys: EncryptionStatus,
}

#[derive(Debug, Serialize)]
struct MasterKeyJson {
    fingerprint: String,
    /// The number of processes that need it to start, or are about to.
    needed_by: usize,
    may_be_removed: bool,
}

const NO_RESPONSE: &str = "no response";

impl ProcessJson {
    fn new(process: SurveyedProcess) -> Self {
        let (state, keys) = match process.report.map(|report| report.encryption) {
            Err(why) => {
                (NO_RESPONSE, EncryptionStatus { last_error: Some(why), ..Default::default() })
            }
            Ok(None) => ("not encrypted", EncryptionStatus::default()),
            Ok(Some(keys)) if keys.last_error.is_some() => ("failing", keys),
            Ok(Some(keys)) if keys.offered_master_keys.first() != Some(&keys.master_key) => {
                ("rotating", keys)
            }
            Ok(Some(keys)) => ("encrypted", keys),
        };
        Self { kind: process.kind.name(), id: process.id, address: process.address, state, keys }
    }

    fn needs(&self, fingerprint: &String) -> bool {
        self.keys.master_key == *fingerprint
            || self.keys.offered_master_keys.first() == Some(fingerprint)
    }

    fn row(&self) -> Vec<String> {
        let Self { kind, id, address, state, keys } = self;
        let mut row = vec![format!("{kind} {id}"), address.clone(), (*state).to_owned()];
        if keys.data_keys > 0 {
            let age = Duration::from_secs(match keys.data_key_age_seconds {
                seconds @ 0..60 => seconds,
                seconds => seconds / 60 * 60,
            });
            row.extend([
                keys.master_key.clone(),
                keys.offered_master_keys.join(","),
                keys.data_keys.to_string(),
                humantime::format_duration(age).to_string(),
            ]);
        }
        row
    }
}

impl KeysJson {
    fn new(processes: Vec<ProcessJson>, is_listed: bool) -> Self {
        let complete = is_listed && processes.iter().all(|it| it.state != NO_RESPONSE);
        let mut fingerprints = BTreeSet::new();
        for ProcessJson { keys, .. } in &processes {
            if keys.data_keys > 0 {
                fingerprints.insert(keys.master_key.clone());
                fingerprints.extend(keys.offered_master_keys.iter().cloned());
            }
        }
        let describe = |fingerprint: &String| {
            let needed_by = processes.iter().filter(|it| it.needs(fingerprint)).count();
            let may_be_removed = complete && needed_by == 0;
            MasterKeyJson { fingerprint: fingerprint.clone(), needed_by, may_be_removed }
        };
        let master_keys = fingerprints.iter().map_to_vec(describe);
        Self { complete, processes, master_keys }
    }

    fn text(&self) -> String {
        let head =
            ["PROCESS", "ADDRESS", "STATE", "MASTER KEY", "OFFERED", "DATA KEYS", "NEWEST AGE"];
        let mut lines = vec![
            output::table(&head, self.processes.iter().map_to_vec(ProcessJson::row)),
            String::new(),
        ];
        for ProcessJson { kind, id, keys, .. } in &self.processes {
            lines.extend(keys.last_error.as_ref().map(|error| format!("{kind} {id}: {error}")));
        }
        for MasterKeyJson { fingerprint, needed_by, may_be_removed } in &self.master_keys {
            lines.push(match (needed_by, may_be_removed) {
                (_, true) => format!("master key {fingerprint} is not needed and may be removed"),
                (0, _) => format!("master key {fingerprint}: keep it until all processes answer"),
                _ => format!(
                    "master key {fingerprint} is needed by {needed_by} of {} processes",
                    self.processes.len()
                ),
            });
        }
        if self.complete && self.master_keys.is_empty() {
            lines.push("nothing is encrypted; see --encryption-key-file of the servers".to_owned());
        }
        lines.join("\n")
    }
}

pub async fn status(options: &Options) -> Result<(), Failure> {
    let surveying = Collector::new(options, Scope::Summary)?.survey();
    let survey = progress::during("asking all processes", surveying).await?;
    require_gateway(&survey)?;
    let servers = survey.processes.into_iter().filter(|it| it.kind != ServerKind::Gateway);
    let json = KeysJson::new(servers.map_to_vec(ProcessJson::new), survey.cluster.is_ok());
    output::print(options.output, &json, KeysJson::text)?;
    match survey.cluster {
        Err(why) => Err(Failure::not_met(format!("processes may be missing from the list: {why}"))),
        Ok(_) if json.processes.iter().any(|it| it.keys.last_error.is_some()) => {
            Err(Failure::not_met(""))
        }
        Ok(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_service::inspection::ProcessReport;
    use std::time::SystemTime;

    fn process(report: Result<Option<EncryptionStatus>, String>) -> ProcessJson {
        let (asked, answered) = (SystemTime::UNIX_EPOCH, SystemTime::UNIX_EPOCH);
        ProcessJson::new(SurveyedProcess {
            kind: ServerKind::Node,
            id: 1,
            address: "a:1".to_owned(),
            is_discovered: false,
            asked,
            answered,
            report: report.map(|encryption| ProcessReport { encryption, ..Default::default() }),
        })
    }

    fn using(master_key: &str) -> ProcessJson {
        process(Ok(Some(EncryptionStatus {
            master_key: master_key.to_owned(),
            offered_master_keys: vec!["new".to_owned(), "old".to_owned()],
            data_keys: 1,
            ..Default::default()
        })))
    }

    fn removable(processes: Vec<ProcessJson>, is_listed: bool) -> Vec<String> {
        let keys = KeysJson::new(processes, is_listed).master_keys.into_iter();
        keys.filter(|key| key.may_be_removed).map(|key| key.fingerprint).collect()
    }

    #[test]
    fn an_old_key_may_go_only_when_every_process_has_answered_and_rotated() {
        assert_eq!(removable(vec![using("new"), process(Ok(None))], true), ["old"]);
        assert!(removable(vec![using("new"), using("old")], true).is_empty());
        assert!(removable(vec![using("old")], true).is_empty());
        assert!(removable(vec![using("new"), process(Err("down".to_owned()))], true).is_empty());
        assert!(removable(vec![using("new")], false).is_empty());
    }
}
