//! `watch`: prints changes of keys as they are committed.

use crate::data::keys::Encoding;
use crate::support::connect::client;
use crate::support::exit::Failure;
use crate::support::moment::{Moment, version_of};
use crate::support::options::Options;
use crate::support::output::{self, Output, OutputFormat, escape};
use bytes::Bytes;
use futures::StreamExt as _;
use rangedb_client::{Change, ChangeKind, Error, WatchQuery};
use rangedb_json::ChangeJson;
use std::ffi::OsString;
use std::pin::pin;

/// Maximum number of changes that are printed together, if so many have arrived.
const CHANGES_PER_FLUSH: usize = 1024;

#[derive(Debug, clap::Args)]
pub struct WatchArguments {
    /// Watch the keys with this prefix; '' means all keys
    #[arg(
        value_name = "PREFIX",
        allow_negative_numbers = true,
        required_unless_present_any = ["start", "end"],
        conflicts_with_all = ["start", "end"]
    )]
    prefix: Option<OsString>,
    /// Watch the keys from this one on, instead of a PREFIX
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    start: Option<OsString>,
    /// Watch the keys before this one, instead of a PREFIX
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    end: Option<OsString>,
    /// Begin with the changes after this moment: a version, a time ago like 5m, or a time like 2026-12-24T18:00+01:00 [default: now]
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true, value_parser = Moment::parse)]
    from: Option<Moment>,
    /// Also print the values that were replaced or removed
    #[arg(long)]
    previous: bool,
    /// End after this number of changes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    #[command(flatten)]
    encoding: Encoding,
}

impl WatchArguments {
    fn query(self) -> Result<WatchQuery, Failure> {
        let encoding = self.encoding;
        let bound = |key: Option<OsString>| key.map_or(Ok(Bytes::new()), |key| encoding.bytes(key));
        let query = match self.prefix {
            Some(prefix) => WatchQuery::prefix(encoding.bytes(prefix)?),
            None => WatchQuery::between(bound(self.start)?, bound(self.end)?),
        };
        Ok(if self.previous { query.previous_values() } else { query })
    }
}

/// Prints changes until interrupted.
pub async fn run(arguments: WatchArguments, options: &Options) -> Result<(), Failure> {
    let limit = arguments.limit.map_or(usize::MAX, |limit| limit as usize);
    let (from, mut query) = (arguments.from, arguments.query()?);
    let client = client(options).await?;
    if let Some(version) = version_of(from, &client).await? {
        query = query.after(version);
    }
    let changes = client.watch(query).await.map_err(failure)?;
    if options.is_interactive() {
        eprintln!("watching; Ctrl-C ends it");
    }
    let mut chunks = changes.take(limit).ready_chunks(CHANGES_PER_FLUSH);
    let mut closed = pin!(output::closed());
    let mut output = Output::default();
    loop {
        let chunk = tokio::select! {
            chunk = chunks.next() => chunk,
            // Without this, the command would end only with the next change.
            () = &mut closed => return Ok(()),
        };
        let Some(chunk) = chunk else { return Ok(()) };
        for change in chunk {
            let change = change.map_err(failure)?;
            match options.output {
                OutputFormat::Json => output.json(&change_json(&change))?,
                OutputFormat::Table => output.line(text(&change).as_bytes())?,
            }
        }
        output.flush()?;
    }
}

fn failure(error: Error) -> Failure {
    match error {
        Error::VersionTooOld { oldest } => Failure::usage(format!(
            "changes are kept only after version {oldest}; to miss nothing, start `watch` without \
             --from, and then read the keys with `range`"
        )),
        error => error.into(),
    }
}

const fn json_kind(kind: ChangeKind) -> rangedb_json::ChangeKind {
    match kind {
        ChangeKind::Put => rangedb_json::ChangeKind::Put,
        ChangeKind::Delete => rangedb_json::ChangeKind::Delete,
        ChangeKind::Expire => rangedb_json::ChangeKind::Expire,
        ChangeKind::DeleteRange => rangedb_json::ChangeKind::DeleteRange,
    }
}

/// The columns are the version, the kind, the key, and depending on the kind the value or the end of the range.
fn text(change: &Change) -> String {
    let (version, kind) = (change.version, json_kind(change.kind).name());
    let mut line = format!("{version}\t{kind}\t{}", escape(&change.key));
    let last = match change.kind {
        ChangeKind::Put => Some(&change.value),
        ChangeKind::DeleteRange => Some(&change.end),
        ChangeKind::Delete | ChangeKind::Expire => None,
    };
    if let Some(last) = last {
        line.push_str(&format!("\t{}", escape(last)));
    }
    if let Some(previous) = &change.previous {
        line.push_str(&format!("\t(was {})", escape(&previous.value)));
    }
    line
}

fn change_json(change: &Change) -> ChangeJson<'_> {
    ChangeJson::from(rangedb_json::Change {
        kind: json_kind(change.kind),
        key: &change.key,
        value: Some(&change.value),
        end: &change.end,
        version: change.version.0,
        ttl: change.ttl,
        previous: change.previous.as_ref().map(|it| (&it.value[..], it.version.0)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::exit::Exit;
    use rangedb_client::{Value, Version};
    use std::time::Duration;

    fn change(kind: ChangeKind, key: &'static [u8]) -> Change {
        let (key, version) = (Bytes::from_static(key), Version(1 << 60));
        let (value, end) = (Bytes::new(), Bytes::new());
        Change { kind, key, value, version, end, previous: None, ttl: None }
    }

    #[test]
    fn every_kind_of_change_has_a_line() {
        let previous = Value { value: "1\t".into(), version: Version(7), expires_in: None };
        let put = Change {
            value: "2".into(),
            previous: Some(previous.clone()),
            ttl: Some(Duration::from_secs(30)),
            ..change(ChangeKind::Put, b"k")
        };
        let expire = Change { previous: Some(previous), ..change(ChangeKind::Expire, b"k") };
        let delete_range = Change { end: "b".into(), ..change(ChangeKind::DeleteRange, b"a") };
        let table = [
            (
                put,
                "put\tk\t2\t(was 1\\t)",
                r#"{"kind":"put","key":"k","value":"2","version":"V","ttl_ms":30000,"previous":{"value":"1\t","version":"7"}}"#,
            ),
            (
                change(ChangeKind::Delete, b"\xff"),
                "delete\t\\xff",
                r#"{"kind":"delete","key_base64":"/w==","version":"V"}"#,
            ),
            (
                expire,
                "expire\tk\t(was 1\\t)",
                r#"{"kind":"expire","key":"k","version":"V","previous":{"value":"1\t","version":"7"}}"#,
            ),
            (
                delete_range,
                "delete_range\ta\tb",
                r#"{"kind":"delete_range","key":"a","end":"b","version":"V"}"#,
            ),
        ];
        let version = (1_u64 << 60).to_string();
        for (change, line, json) in table {
            assert_eq!(text(&change), format!("{version}\t{line}"));
            let found = serde_json::to_string(&change_json(&change)).unwrap();
            assert_eq!(found, json.replace('V', &version));
        }
    }

    #[test]
    fn a_version_that_is_gone_is_reported_with_the_oldest_one_and_what_to_do() {
        let failure = failure(Error::VersionTooOld { oldest: Version(70) });
        assert_eq!(failure.exit, Exit::Usage);
        for words in ["version 70", "without --from", "`range`"] {
            assert!(failure.message.contains(words), "{failure}");
        }
    }
}
