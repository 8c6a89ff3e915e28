//! What a rewind would change, for `admin rewind --dry-run` and for its question. Invariant: it only reads, and finds
//! the keys that the first pass of the gateway's job would write. It holds one part of each version, however many keys differ.

use crate::support::confirm::keys;
use crate::support::exit::Failure;
use crate::support::moment::time_of;
use crate::support::output::{self, BytesJson, EntryJson, Output, OutputFormat};
use crate::support::progress::Progress;
use crate::support::{connect, moment};
use futures::TryStreamExt as _;
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::{Client, Entry, RangeQuery, Version};
use rangedb_proto::v1::{Eviction, ListKeyspacesRequest};
use rangedb_types::Span;
use rangedb_types::key::next_key;
use serde::Serialize;
use std::cmp::Ordering;
use std::collections::VecDeque;

/// The number of keys that are named.
const EXAMPLES_MAX: usize = 20;
/// A version is read in parts of this size, so that no open stream waits for that of the other version.
const PART_ENTRIES_MAX: usize = 10_000;
const PART_BYTES_MAX: usize = 16 << 20;
const COMPARING: &str = "comparing keys";

#[derive(Debug, Default, Serialize)]
pub struct RewindPlan {
    version: String,
    time: String,
    /// Keys that did not exist then.
    deleted: u64,
    /// Keys that no longer exist.
    restored: u64,
    /// Keys with another value or time to live.
    changed: u64,
    unchanged: u64,
    /// Whether a part of the keys is left as it is, because it lies in key spaces that evict.
    skips_caches: bool,
    /// The first differences, in key order.
    examples: Vec<DifferenceJson>,
}

#[derive(Clone, Debug, Serialize)]
struct DifferenceJson {
    /// delete | restore | change
    action: &'static str,
    #[serde(flatten)]
    key: BytesJson,
}

/// A line of `--list`.
#[derive(Serialize)]
struct ListedJson<'a> {
    #[serde(flatten)]
    difference: &'a DifferenceJson,
    /// The entry that the rewind brings back. Null if the key did not exist then.
    old: Option<EntryJson<'a>>,
    /// The present entry. Null if the key no longer exists.
    new: Option<EntryJson<'a>>,
}

/// A key that a rewind would write.
struct Difference {
    named: DifferenceJson,
    old: Option<Entry>,
    new: Option<Entry>,
}

impl Difference {
    fn write(&self, output: &mut Output, format: OutputFormat) -> Result<(), Failure> {
        let entries = [self.old.as_ref(), self.new.as_ref()];
        if format == OutputFormat::Json {
            let [old, new] = entries.map(|entry| entry.map(entry_json));
            return output.json(&ListedJson { difference: &self.named, old, new });
        }
        let [old, new] =
            entries.map(|entry| entry.map_or_else(|| "-".to_owned(), |it| it.version.to_string()));
        let DifferenceJson { action, key } = &self.named;
        output.line(format!("{action}\t{key}\t{old}\t{new}").as_bytes())
    }
}

fn entry_json(entry: &Entry) -> EntryJson<'_> {
    EntryJson::without_key(&entry.value, entry.version.0).expires_in(entry.expires_in)
}

/// Prints every difference as it is found, and at the end their numbers on stderr.
pub async fn list(
    client: &Client,
    prefix: &[u8],
    to: Version,
    format: OutputFormat,
) -> Result<(), Failure> {
    // A terminal shows the lines themselves, and so may the program behind a pipe.
    let progress = output::is_file().then(|| Progress::spinner(COMPARING));
    let mut output = Output::default();
    let write = |difference: &Difference| difference.write(&mut output, format);
    let plan = RewindPlan::compare(client, prefix, to, progress, write).await?;
    output.flush()?;
    for line in plan.conclusion() {
        eprintln!("rangedb-cli: {line}");
    }
    Ok(())
}

impl RewindPlan {
    pub async fn read(client: &Client, prefix: &[u8], to: Version) -> Result<Self, Failure> {
        Self::compare(client, prefix, to, Some(Progress::spinner(COMPARING)), |_| Ok(())).await
    }

    /// Compares the present keys with those of the version `to`, and passes on the differences in key order.
    async fn compare(
        client: &Client,
        prefix: &[u8],
        to: Version,
        progress: Option<Progress>,
        mut on_difference: impl FnMut(&Difference) -> Result<(), Failure>,
    ) -> Result<Self, Failure> {
        let now = moment::now(client).await?;
        if to > now {
            return Err(Failure::usage("the moment must lie in the past"));
        }
        let whole = Span::of_prefix(prefix);
        let spans = whole.clone().without(&caches(client).await?);
        if spans.is_empty() {
            return Err(Failure::not_met("a key space that evicts cannot be rewound"));
        }
        let (version, time, skips_caches) = (to.to_string(), time_of(to), spans != [whole]);
        let mut plan = Self { version, time, skips_caches, ..Self::default() };
        for span in spans {
            let mut present = Reader::new(client, span.clone(), now);
            let mut wanted = Reader::new(client, span, to);
            loop {
                tokio::try_join!(present.fill(), wanted.fill())?;
                if present.entries.is_empty() && wanted.entries.is_empty() {
                    break;
                }
                while let Some([new, old]) = take_first(&mut present, &mut wanted) {
                    if let Some(difference) = plan.count(old, new) {
                        on_difference(&difference)?;
                    }
                }
                if let Some(progress) = &progress {
                    progress
                        .set(&format!("compared {}", keys(plan.differences() + plan.unchanged)));
                }
            }
        }
        Ok(plan)
    }

    /// Counts a key by its two entries. `None` if a rewind leaves it as it is.
    fn count(&mut self, old: Option<Entry>, new: Option<Entry>) -> Option<Difference> {
        let (action, count, entry) = match (&new, &old) {
            (None, None) => return None,
            (Some(present), Some(wanted)) if is_same(present, wanted) => {
                self.unchanged += 1;
                return None;
            }
            (Some(present), Some(_)) => ("change", &mut self.changed, present),
            (Some(present), None) => ("delete", &mut self.deleted, present),
            (None, Some(wanted)) => ("restore", &mut self.restored, wanted),
        };
        *count += 1;
        // The copy does not keep the whole answer of the gateway in memory.
        let named = DifferenceJson { action, key: BytesJson("key", entry.key.to_vec().into()) };
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(named.clone());
        }
        Some(Difference { named, old, new })
    }

    pub const fn differences(&self) -> u64 {
        self.deleted + self.restored + self.changed
    }

    /// For example `delete 1 key, restore 2 keys and change 0 keys`.
    pub fn summary(&self) -> String {
        let [deleted, restored, changed] = [self.deleted, self.restored, self.changed].map(keys);
        format!("delete {deleted}, restore {restored} and change {changed}")
    }

    pub fn text(&self) -> String {
        let line = |it: &DifferenceJson| format!("{:<8}{}", it.action, it.key);
        let mut lines = self.examples.iter().map_to_vec(line);
        let unnamed = self.differences() - self.examples.len() as u64;
        if unnamed > 0 {
            lines.push(format!("and {} more; --list names all", keys(unnamed)));
        }
        lines.extend(self.conclusion());
        lines.join("\n")
    }

    fn conclusion(&self) -> Vec<String> {
        let Self { time, version, .. } = self;
        let mut lines =
            vec![format!("a rewind to {time} (version {version}) would {}", self.summary())];
        if self.skips_caches {
            lines.push("key spaces that evict would be left as they are".to_owned());
        }
        lines
    }
}

/// Takes the entries of the smallest key from both versions. `None` if one of them needs its next part, or both have ended.
fn take_first(present: &mut Reader<'_>, wanted: &mut Reader<'_>) -> Option<[Option<Entry>; 2]> {
    if present.needs_fill() || wanted.needs_fill() {
        return None;
    }
    let order = match (present.entries.front(), wanted.entries.front()) {
        (Some(present), Some(wanted)) => present.key.cmp(&wanted.key),
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (None, None) => return None,
    };
    Some([
        present.entries.pop_front_if(|_| order.is_le()),
        wanted.entries.pop_front_if(|_| order.is_ge()),
    ])
}

/// A key that was written again with a time to live expires at another time.
fn is_same(present: &Entry, wanted: &Entry) -> bool {
    let expires = present.expires_in.is_some() || wanted.expires_in.is_some();
    present.value == wanted.value && (!expires || present.version == wanted.version)
}

/// The key spaces that evict, in key order.
async fn caches(client: &Client) -> Result<Vec<Span>, Failure> {
    let listed =
        connect::read(connect::admin(client).list_keyspaces(ListKeyspacesRequest {}).await)?;
    let keyspaces = listed.keyspaces.into_iter().filter_map(|status| status.keyspace);
    let caches = keyspaces.filter(|keyspace| keyspace.eviction() != Eviction::None);
    Ok(caches.map_to_vec(|cache| Span::of_prefix(&cache.prefix)))
}

/// Reads a span at one version, part by part.
struct Reader<'a> {
    client: &'a Client,
    version: Version,
    /// The keys that were not read yet.
    rest: Option<Span>,
    entries: VecDeque<Entry>,
}

impl<'a> Reader<'a> {
    const fn new(client: &'a Client, span: Span, version: Version) -> Self {
        Self { client, version, rest: Some(span), entries: VecDeque::new() }
    }

    fn needs_fill(&self) -> bool {
        self.entries.is_empty() && self.rest.is_some()
    }

    /// Reads the next part if the last one is used up.
    async fn fill(&mut self) -> Result<(), Failure> {
        let is_empty = self.entries.is_empty();
        let Some(Span { start, end }) = self.rest.take_if(|_| is_empty) else { return Ok(()) };
        let query = RangeQuery::between(start, end.clone()).at(self.version);
        let mut entries = self.client.range(query.limit(PART_ENTRIES_MAX as u32)).await?;
        let mut bytes = 0;
        while let Some(entry) = entries.try_next().await? {
            bytes += entry.key.len() + entry.value.len();
            let is_last = bytes >= PART_BYTES_MAX || self.entries.len() + 1 == PART_ENTRIES_MAX;
            let next = is_last.then(|| next_key(&entry.key));
            self.entries.push_back(entry);
            if let Some(next) = next {
                self.rest = Span::new(next, end).ok();
                break;
            }
        }
        Ok(())
    }
}
