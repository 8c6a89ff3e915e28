//! `admin meta`: reading the system's metadata.

use super::{Admin, read};
use crate::support::exit::{Effect, Failure};
use crate::support::output::{self, BytesJson, Output, OutputFormat, escape};
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1::{GetMetaRequest, ListMetaRequest, MetaEntry, MetaEvent, WatchMetaRequest};
use serde::Serialize;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List the entries whose key has this prefix
    List {
        #[arg(default_value = "_/")]
        prefix: String,
    },
    /// Show an entry
    Get { key: String },
    /// Show changes until interrupted
    Watch {
        #[arg(default_value = "_/")]
        prefix: String,
        /// Start with the changes of this revision [default: the next one]
        #[arg(long, value_name = "REVISION", default_value = "0", hide_default_value = true)]
        from_revision: u64,
    },
}

#[derive(Debug, Serialize)]
struct MetaJson {
    key: String,
    #[serde(flatten)]
    value: Option<BytesJson>,
    revision: u64,
}

impl MetaJson {
    fn new(entry: &MetaEntry) -> Self {
        let value = Some(BytesJson("value", entry.value.clone()));
        Self { key: entry.key.clone(), value, revision: entry.revision }
    }
}

#[derive(Debug, Serialize)]
struct EventJson {
    event: &'static str,
    #[serde(flatten)]
    entry: MetaJson,
}

impl EventJson {
    fn new(event: &MetaEvent) -> Self {
        let mut entry = MetaJson::new(&event.entry.clone().unwrap_or_default());
        entry.value.take_if(|_| event.deleted);
        Self { event: if event.deleted { "delete" } else { "put" }, entry }
    }
}

pub async fn run(command: Command, mut admin: Admin) -> Result<(), Failure> {
    match command {
        Command::List { prefix } => list(prefix, admin).await,
        Command::Get { key } => {
            let entry = read(admin.client.get_meta(GetMetaRequest { key }).await)?;
            output::print(admin.output, &MetaJson::new(&entry), |_| escape(&entry.value))
        }
        Command::Watch { prefix, from_revision } => watch(prefix, from_revision, admin).await,
    }
}

async fn list(prefix: String, mut admin: Admin) -> Result<(), Failure> {
    let mut entries = Vec::new();
    let mut after = String::new();
    loop {
        let request = ListMetaRequest { prefix: prefix.clone(), after, limit: 0 };
        let page = read(admin.client.list_meta(request).await)?;
        if !page.note.is_empty() {
            eprintln!("rangedb-cli: {}", page.note);
        }
        after = page.entries.last().map(|entry| entry.key.clone()).unwrap_or_default();
        entries.extend(page.entries);
        // Without entries there is no key to continue after.
        if !page.more || after.is_empty() {
            break;
        }
    }
    let json = entries.iter().map_to_vec(MetaJson::new);
    let row = |entry: &MetaEntry| {
        vec![entry.key.clone(), entry.revision.to_string(), escape(&entry.value)]
    };
    output::print(admin.output, &json, |_| {
        output::table(&["KEY", "REVISION", "VALUE"], entries.iter().map_to_vec(row))
    })
}

/// Prints the changes of all keys with a prefix until interrupted.
pub async fn watch(prefix: String, from_revision: u64, admin: Admin) -> Result<(), Failure> {
    // Without a deadline, because the watch ends only when it is interrupted.
    let request = WatchMetaRequest { prefix, from_revision };
    let mut events = read(admin.database.admin().watch_meta(request).await)?;
    let failed = |status| Failure::of_status(&status, Effect::Read);
    let mut output = Output::default();
    while let Some(event) = events.message().await.map_err(failed)? {
        let json = EventJson::new(&event);
        match admin.output {
            OutputFormat::Json => output.json(&json)?,
            OutputFormat::Table => output.line(text(&json).as_bytes())?,
        }
        output.flush()?;
    }
    Err(Failure::new(crate::support::exit::Exit::Unavailable, "the gateway ended the watch"))
}

fn text(EventJson { event, entry }: &EventJson) -> String {
    let key = rangedb_types::text::printable(&entry.key);
    let value = entry.value.as_ref().map(ToString::to_string).unwrap_or_default();
    format!("{}\t{event}\t{key}\t{value}", entry.revision).trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn events_as_json() {
        let entry = MetaEntry { key: "_/a".into(), value: Bytes::from_static(b"v"), revision: 9 };
        let put = MetaEvent { entry: Some(entry.clone()), deleted: false };
        let delete = MetaEvent { entry: Some(entry), deleted: true };
        assert_eq!(
            serde_json::to_string(&EventJson::new(&put)).unwrap(),
            r#"{"event":"put","key":"_/a","value":"v","revision":9}"#
        );
        assert_eq!(
            serde_json::to_string(&EventJson::new(&delete)).unwrap(),
            r#"{"event":"delete","key":"_/a","revision":9}"#
        );
        assert_eq!(text(&EventJson::new(&put)), "9\tput\t_/a\tv");
    }
}
