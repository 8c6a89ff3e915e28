//! Links and exports as text and as JSON.

use crate::support::confirm::under;
use crate::support::moment::{time_of, version_text};
use crate::support::output::{duration_text, escape};
use crate::support::{confirm, output};
use indicatif::HumanBytes;
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::Version;
use rangedb_proto::v1::replication_link::State;
use rangedb_proto::v1::{
    RemoveReplicationResponse, ReplicationExport, ReplicationLink, ReplicationStatus,
};
use serde::Serialize;
use std::time::Duration;

/// Fractions of a second only for short times.
fn age_text(ms: u64) -> String {
    match ms {
        ..10_000 => format!("{:.1}s", Duration::from_millis(ms).as_secs_f64()),
        _ => humantime::format_duration(Duration::from_secs(ms / 1_000)).to_string(),
    }
}

fn prefix_cell(prefix: &str) -> String {
    if prefix.is_empty() { "(all keys)" } else { prefix }.to_owned()
}

pub fn state_name(link: &ReplicationLink) -> String {
    link.state().as_str_name().to_lowercase()
}

#[derive(Debug, Serialize)]
pub struct LinkJson {
    name: String,
    prefix: String,
    endpoints: Vec<String>,
    source_cluster_id: String,
    state: String,
    two_way: bool,
    /// The keys cannot be read, because a copy has not ended, or this cluster has lost some of them.
    closed: bool,
    source_version: Option<String>,
    lag_ms: u64,
    copied_keys: u64,
    copied_bytes: u64,
    total_bytes: u64,
    replaced_version: Option<String>,
    error: String,
    gateway: String,
    #[serde(skip)]
    details: String,
}

impl LinkJson {
    pub fn new(link: ReplicationLink) -> Self {
        Self {
            state: state_name(&link),
            details: details(&link),
            prefix: escape(&link.prefix),
            name: link.name,
            endpoints: link.endpoints,
            source_cluster_id: link.source_cluster_id,
            two_way: link.two_way,
            closed: link.closed,
            source_version: version_text(link.source_version),
            lag_ms: link.lag_ms,
            copied_keys: link.copied_keys,
            copied_bytes: link.copied_bytes,
            total_bytes: link.total_bytes,
            replaced_version: version_text(link.replaced_version),
            error: link.error,
            gateway: link.gateway,
        }
    }

    pub fn text(&self) -> String {
        format!("link {} {}: {}", self.name, self.state, self.details)
    }

    fn row(&self) -> Vec<String> {
        let (prefix, from) = (prefix_cell(&self.prefix), self.endpoints.join(","));
        vec![self.name.clone(), prefix, from, self.state.clone(), self.details.clone()]
    }
}

fn details(link: &ReplicationLink) -> String {
    let (version, lag) = (link.source_version, age_text(link.lag_ms));
    let (keys, done) = (confirm::keys(link.copied_keys), HumanBytes(link.copied_bytes));
    let progress = match link.state() {
        State::Promoted => {
            let time = time_of(Version(version));
            return format!("the last version of the source was {version} ({time})");
        }
        State::NeedsResync if link.closed => "closed".to_owned(),
        _ if link.closed && link.total_bytes > link.copied_bytes => {
            format!("closed; {keys} copied, {done} of about {}", HumanBytes(link.total_bytes))
        }
        _ if link.closed => format!("closed; {keys} copied, {done}"),
        State::Joining => format!("{lag} behind; read-only until both clusters are two-way"),
        _ if link.two_way => format!("{lag} behind; two-way"),
        _ => format!("{lag} behind; read-only"),
    };
    if link.error.is_empty() { progress } else { format!("{progress}; {}", link.error) }
}

#[derive(Debug, Serialize)]
pub struct ExportJson {
    name: String,
    prefix: String,
    /// Empty until a link has used the export.
    target_cluster_id: String,
    held_version: Option<String>,
    held_age_ms: u64,
    hold_ms: u64,
    hold_expired: bool,
    /// A switch has made the prefix read-only.
    frozen: bool,
}

impl ExportJson {
    pub fn new(export: ReplicationExport) -> Self {
        Self {
            prefix: escape(&export.prefix),
            name: export.name,
            target_cluster_id: export.target_cluster_id,
            held_version: version_text(export.held_version),
            held_age_ms: export.held_age_ms,
            hold_ms: export.hold_ms,
            hold_expired: export.hold_expired,
            frozen: export.frozen,
        }
    }

    fn details(&self) -> String {
        let hold = if self.hold_expired {
            "its hold has expired".to_owned()
        } else {
            format!("keeps the versions of the last {}", age_text(self.held_age_ms))
        };
        if self.frozen { format!("read-only for a switch; {hold}") } else { hold }
    }

    pub fn text(&self) -> String {
        let Self { name, .. } = self;
        if self.target_cluster_id.is_empty() {
            return format!(
                "export {name} waits for its link; in the other cluster, run `admin replication create {name} --from GATEWAYS`"
            );
        }
        format!("export {name} to cluster {}: {}", self.target_cluster_id, self.details())
    }

    fn row(&self) -> Vec<String> {
        let target = Some(&*self.target_cluster_id).filter(|id| !id.is_empty());
        let target = target.unwrap_or("(no link yet)").to_owned();
        vec![self.name.clone(), prefix_cell(&self.prefix), target, self.details()]
    }
}

#[derive(Debug, Serialize)]
pub struct StatusJson {
    cluster_id: String,
    links: Vec<LinkJson>,
    exports: Vec<ExportJson>,
    pub warnings: Vec<String>,
}

impl StatusJson {
    pub fn new(status: ReplicationStatus) -> Self {
        Self {
            cluster_id: status.cluster_id,
            links: status.links.into_iter().map_to_vec(LinkJson::new),
            exports: status.exports.into_iter().map_to_vec(ExportJson::new),
            warnings: status.warnings,
        }
    }

    pub fn text(&self) -> String {
        let mut tables = Vec::new();
        if !self.links.is_empty() {
            let head = ["LINK", "PREFIX", "FROM", "STATE", "DETAILS"];
            tables.push(output::table(&head, self.links.iter().map_to_vec(LinkJson::row)));
        }
        if !self.exports.is_empty() {
            let head = ["EXPORT", "PREFIX", "TO CLUSTER", "DETAILS"];
            tables.push(output::table(&head, self.exports.iter().map_to_vec(ExportJson::row)));
        }
        if tables.is_empty() {
            return "nothing is replicated; begin with `admin replication allow` on the source"
                .to_owned();
        }
        tables.join("\n\n")
    }
}

#[derive(Debug, Serialize)]
pub struct RemovedJson {
    link: Option<LinkJson>,
    export: Option<ExportJson>,
}

impl RemovedJson {
    pub fn new(removed: RemoveReplicationResponse) -> Self {
        Self { link: removed.link.map(LinkJson::new), export: removed.export.map(ExportJson::new) }
    }

    pub fn text(&self) -> String {
        let mut lines = Vec::new();
        if let Some(link) = &self.link {
            lines.push(format!("removed the link {}", link.name));
            if link.closed && link.state == "needs_resync" {
                lines.push("its keys may be incomplete".to_owned());
            } else if link.closed {
                lines.push("its copy had not ended, so its keys are incomplete".to_owned());
            }
            if let Some(version) = link.replaced_version.as_ref().filter(|_| link.closed) {
                lines.push(format!(
                    "`admin rewind PREFIX --to {version}` restores the earlier keys"
                ));
            }
        }
        lines.extend(self.export.as_ref().map(|it| format!("removed the export {}", it.name)));
        if lines.is_empty() { "there was nothing to remove".to_owned() } else { lines.join("\n") }
    }
}

/// The result of a switch.
#[derive(Debug, Serialize)]
pub struct SwitchJson {
    name: String,
    prefix: String,
    /// The last version of the former source.
    source_version: String,
    /// How long no cluster took writes, at most. Absent if an earlier command began the switch.
    read_only_ms: Option<u64>,
    /// The link of the former source.
    reverse_link: LinkJson,
    #[serde(skip)]
    place: String,
}

impl SwitchJson {
    pub fn new(
        promoted: ReplicationLink,
        reverse_link: ReplicationLink,
        read_only: Option<Duration>,
    ) -> Self {
        Self {
            place: under(&promoted.prefix),
            prefix: escape(&promoted.prefix),
            name: promoted.name,
            source_version: promoted.source_version.to_string(),
            read_only_ms: read_only.map(output::milliseconds),
            reverse_link: LinkJson::new(reverse_link),
        }
    }

    pub fn text(&self) -> String {
        let pause = self.read_only_ms.map(|ms| {
            format!("; writes were refused for {}", duration_text(Duration::from_millis(ms)))
        });
        format!(
            "this cluster takes the writes of the keys {}, and the former source is its standby{}",
            self.place,
            pause.unwrap_or_default()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_says_what_applications_can_do() {
        let link = |state: State| ReplicationLink {
            name: "a".into(),
            state: state.into(),
            lag_ms: 1_250_000,
            ..ReplicationLink::default()
        };
        let text = |link| LinkJson::new(link).text();
        assert_eq!(text(link(State::Following)), "link a following: 20m 50s behind; read-only");
        let copying = ReplicationLink {
            closed: true,
            copied_keys: 1_000,
            copied_bytes: 1 << 20,
            total_bytes: 4 << 20,
            error: "no gateway responds".into(),
            ..link(State::Copying)
        };
        assert_eq!(
            text(copying),
            "link a copying: closed; 1,000 keys copied, 1.00 MiB of about 4.00 MiB; no gateway responds"
        );
    }
}
