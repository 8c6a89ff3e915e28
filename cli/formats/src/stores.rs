//! Makes records of JSON objects: those of RangeDB, of etcd, of Consul, and any with fields that the user names.
//!
//! Invariant: the first object decides for the whole file, so no file is read partly as text and partly as base64.

use super::key::{self, KeyPart};
use super::object::compact;
use super::{
    BadRecord, Format, Lines, Notes, Object, Objects, Parsed, ReadError, ReadOptions, Record,
    excerpt,
};
use bytes::Bytes;

const ETCD_FIELDS: [&str; 4] = ["create_revision", "mod_revision", "version", "lease"];
/// Those of `consul kv export`, then those that its HTTP interface adds.
const CONSUL_FIELDS: [&str; 7] =
    ["flags", "namespace", "partition", "LockIndex", "CreateIndex", "ModifyIndex", "Session"];

/// The program whose objects the file contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Producer {
    RangeDb,
    Etcd,
    Consul,
    /// The options name the fields.
    Other,
}

pub struct JsonRecords {
    objects: Objects,
    /// `None` before the first object, unless the options decide.
    producer: Option<Producer>,
    options: ReadOptions,
    objects_read: u64,
    /// The namespace and the partition of the first object of Consul.
    namespace: Option<[Option<String>; 2]>,
}

impl JsonRecords {
    pub fn new(lines: Lines, format: Format, options: &ReadOptions) -> Self {
        let producer = match format {
            Format::Etcd => Some(Producer::Etcd),
            Format::Consul => Some(Producer::Consul),
            _ => options.selects_columns().then_some(Producer::Other),
        };
        let objects = Objects::new(lines, matches!(producer, None | Some(Producer::Etcd)));
        Self { objects, producer, options: options.clone(), objects_read: 0, namespace: None }
    }

    pub fn form(&self) -> String {
        let form = match self.producer {
            Some(Producer::Consul) => "an export of Consul, with values in base64",
            producer if producer == Some(Producer::Etcd) || self.objects.saw_response => {
                "an export of etcd, with keys and values in base64"
            }
            _ if self.objects.saw_array => "a JSON array",
            _ => "JSON lines",
        };
        form.to_owned()
    }

    pub fn next_record(&mut self, notes: &mut Notes) -> Parsed {
        let Some(object) = self.objects.next_object()? else {
            if let Some(line) = self.objects.cut_off_in {
                notes
                    .add(line, "etcd had more keys than the file contains; export without --limit");
            }
            return Ok(None);
        };
        self.objects_read += 1;
        let in_response = self.objects.saw_response;
        let record = match *self.producer.get_or_insert_with(|| producer_of(&object, in_response)) {
            Producer::RangeDb => own_record(&object),
            Producer::Etcd => etcd_record(&object, notes),
            Producer::Consul => self.consul_record(&object, notes),
            Producer::Other => selected_record(&object, self.objects_read, &self.options),
        };
        Ok(Some((object.line, record.map_err(|why| ReadError::bad(object.line, why))?)))
    }

    fn consul_record(&mut self, object: &Object, notes: &mut Notes) -> Result<Record, BadRecord> {
        object.check_fields(&CONSUL_FIELDS)?;
        let namespace = [object.text("namespace")?, object.text("partition")?];
        if *self.namespace.get_or_insert_with(|| namespace.clone()) != namespace {
            return Err(BadRecord::invalid(
                "the keys of several namespaces of Consul could overwrite each other; export one at a time",
            ));
        }
        if is_set(object, "flags")? {
            notes.add(object.line, "the flags of Consul are not stored");
        }
        let key =
            object.text("key")?.ok_or_else(|| BadRecord::invalid("`key` is required"))?.into();
        let hint = "if the file is not from Consul, add --value-column value";
        let value = object.base64("value").map_err(|why| why.hint(hint))?;
        Ok(Record { key, value: value.unwrap_or_default(), ttl: object.ttl()? })
    }
}

fn producer_of(object: &Object, in_response: bool) -> Producer {
    if in_response || object.has("mod_revision") {
        Producer::Etcd
    } else if object.has("flags") {
        Producer::Consul
    } else {
        Producer::RangeDb
    }
}

fn own_record(object: &Object) -> Result<Record, BadRecord> {
    let hint =
        "--key-row-number, or --key-column with --value-column or --row-as-json, reads any object";
    // `range` prints the version. It is ignored, because the importing cluster assigns new ones.
    object.check_fields(&["version"]).map_err(|why| why.hint(hint))?;
    Ok(Record { key: required(object, "key")?, value: own_value(object)?, ttl: object.ttl()? })
}

/// An object or array is stored as its JSON.
fn own_value(object: &Object) -> Result<Bytes, BadRecord> {
    match object.raw("value")? {
        Some(json) if json.starts_with(['{', '[']) && object.raw("value_base64")?.is_none() => {
            Ok(compact(json).into())
        }
        _ => required(object, "value"),
    }
}

fn required(object: &Object, name: &str) -> Result<Bytes, BadRecord> {
    let missing = || BadRecord::Invalid(format!("either `{name}` or `{name}_base64` is required"));
    object.bytes(name)?.ok_or_else(missing)
}

fn etcd_record(object: &Object, notes: &mut Notes) -> Result<Record, BadRecord> {
    object.check_fields(&ETCD_FIELDS)?;
    if is_set(object, "lease")? {
        notes.add(object.line, "the key had a lease in etcd, and does not expire here");
    }
    let key = object.base64("key")?.ok_or_else(|| BadRecord::invalid("`key` is required"))?;
    let value = object.base64("value")?;
    if value.is_none() {
        notes.add(object.line, "the value is empty, as all are after etcdctl get --keys-only");
    }
    Ok(Record { key, value: value.unwrap_or_default(), ttl: object.ttl()? })
}

/// True if the field is a number other than zero.
fn is_set(object: &Object, name: &str) -> Result<bool, BadRecord> {
    Ok(object.raw(name)?.is_some_and(|json| json.trim_matches('"') != "0"))
}

/// `number` counts the objects from 1.
fn selected_record(
    object: &Object,
    number: u64,
    options: &ReadOptions,
) -> Result<Record, BadRecord> {
    let part = |name: &String| {
        Ok(KeyPart::new(any_value(object, name)?, object.raw(name)?.unwrap_or_default().as_bytes()))
    };
    let key = match &options.key_columns[..] {
        [] if options.key_row_number => key::of_row_number(number),
        [] => required(object, "key")
            .map_err(|why| why.hint("or give --key-column or --key-row-number"))?,
        [only] => any_value(object, only)?,
        several => key::of_parts(&several.iter().map(part).collect::<Result<Vec<_>, BadRecord>>()?),
    };
    if options.stores_rows() {
        return Ok(Record { key, value: object.to_json().into(), ttl: None });
    }
    let is_selected = |name: &&str| {
        let mut selected = options.key_columns.iter().chain(&options.value_column);
        selected.any(|column| column.eq_ignore_ascii_case(name))
    };
    let ttl = if super::object::TTL_NAMES.iter().any(is_selected) { None } else { object.ttl()? };
    let value = options
        .value_column
        .as_ref()
        .map_or_else(|| own_value(object), |name| any_value(object, name))?;
    Ok(Record { key, value, ttl })
}

/// The text of a string, or the JSON of anything else.
fn any_value(object: &Object, name: &str) -> Result<Bytes, BadRecord> {
    match object.raw(name)? {
        None => Err(BadRecord::MissingField(excerpt(name.as_bytes()))),
        Some(json) if json.starts_with('"') => Ok(object.text(name)?.unwrap_or_default().into()),
        Some(json) => Ok(compact(json).into()),
    }
}
