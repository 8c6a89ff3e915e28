//! Makes records of JSON objects: those of RangeDB, of etcd, of Consul, and any with fields that the user names.
//!
//! Invariants: the start of a file decides for all of it, so no file is read partly as text and partly as base64; what
//! a record cannot keep is refused, unless an option gives it up.

use super::key::{self, KeyPart};
use super::object::{compact, decode_text};
use super::{
    BadRecord, Format, Lines, Object, Objects, Parsed, ReadError, ReadOptions, Record,
    SAMPLE_BYTES, consul, excerpt,
};
use bytes::Bytes;

const ETCD_FIELDS: [&str; 4] = ["create_revision", "mod_revision", "version", "lease"];
/// So many objects show who wrote a file.
const SAMPLE_OBJECTS_MAX: usize = 100;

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
    /// The first objects, until the producer is known.
    sample: Vec<Object>,
    options: ReadOptions,
    objects_read: u64,
    /// The line of the first key of etcd, while no key has had a value.
    keys_only_from: Option<u64>,
    /// The namespace and the partition of the first object of Consul.
    namespace: Option<[Option<String>; 2]>,
}

impl JsonRecords {
    pub fn new(mut lines: Lines, format: Format, options: &ReadOptions) -> Result<Self, ReadError> {
        let producer = match format {
            Format::Etcd => Some(Producer::Etcd),
            Format::Consul => Some(Producer::Consul),
            _ if options.selects_columns() => Some(Producer::Other),
            _ => options.format.map(|_| Producer::RangeDb),
        };
        let mut sample = Vec::new();
        if producer.is_none() {
            let text = lines.peek(SAMPLE_BYTES)?.to_vec();
            let mut first = Objects::new(lines.replay(&text), false);
            let objects = std::iter::from_fn(|| first.next_object().ok().flatten());
            sample.extend(objects.take(SAMPLE_OBJECTS_MAX));
        }
        Ok(Self {
            objects: Objects::new(lines, matches!(producer, None | Some(Producer::Etcd))),
            producer,
            sample,
            options: options.clone(),
            objects_read: 0,
            keys_only_from: None,
            namespace: None,
        })
    }

    /// True for the files of etcd and Consul.
    pub fn is_foreign(&self) -> bool {
        matches!(self.producer, Some(Producer::Etcd | Producer::Consul))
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

    pub fn next_record(&mut self) -> Parsed {
        let Some(object) = self.objects.next_object()? else {
            return self.check_complete().map(|()| None);
        };
        self.objects_read += 1;
        let record = self.record(&object).map_err(|why| ReadError::bad(object.line, why))?;
        Ok(Some((object.line, record)))
    }

    fn record(&mut self, object: &Object) -> Result<Record, BadRecord> {
        let producer = match self.producer {
            Some(known) => known,
            None => self.detect_producer(object)?,
        };
        self.producer = Some(producer);
        match producer {
            Producer::RangeDb => self.own_record(object),
            Producer::Etcd => self.etcd_record(object),
            Producer::Consul => self.consul_record(object),
            Producer::Other => {
                selected_record(object, self.options.rows_before + self.objects_read, &self.options)
            }
        }
    }

    fn detect_producer(&mut self, first: &Object) -> Result<Producer, BadRecord> {
        let sample = std::mem::take(&mut self.sample);
        if self.objects.saw_response || (first.has("create_revision") && first.has("mod_revision"))
        {
            return Ok(Producer::Etcd);
        }
        let objects = if sample.is_empty() { std::slice::from_ref(first) } else { &sample[..] };
        let is_consul = consul::is_export(objects, self.objects.saw_array)?;
        Ok(if is_consul { Producer::Consul } else { Producer::RangeDb })
    }

    /// Refuses a response of etcd that lacks keys or values.
    fn check_complete(&self) -> Result<(), ReadError> {
        let (line, what) = match (self.objects.cut_off_in, self.keys_only_from) {
            _ if self.options.allow_incomplete => return Ok(()),
            (Some(line), _) => (line, "etcd has more keys than the file; get them without --limit"),
            (_, Some(line)) => (line, "no key has a value; get them without --keys-only"),
            (None, None) => return Ok(()),
        };
        Err(ReadError::bad(line, format!("{what}, or give --allow-incomplete")))
    }

    fn check_flags(&self, object: &Object) -> Result<(), BadRecord> {
        if !self.options.drop_flags && is_set(object, "flags")? {
            return Err(BadRecord::invalid(
                "the key has flags, which cannot be stored; give --drop-flags to import it without them",
            ));
        }
        Ok(())
    }

    fn own_record(&self, object: &Object) -> Result<Record, BadRecord> {
        let hint = match object.has("kvs") || object.has("mod_revision") {
            true => "--format etcd reads the files of etcd",
            false => {
                "--key-row-number, or --key-column with --value-column or --row-as-json, reads any object"
            }
        };
        // `range` prints the version. It is ignored, because the importing cluster assigns new ones.
        object.check_fields(&["version", "flags"]).map_err(|why| why.hint(hint))?;
        self.check_flags(object)?;
        Ok(Record { key: required(object, "key")?, value: own_value(object)?, ttl: object.ttl()? })
    }

    fn etcd_record(&mut self, object: &Object) -> Result<Record, BadRecord> {
        object.check_fields(&ETCD_FIELDS)?;
        if !self.options.drop_leases && is_set(object, "lease")? {
            return Err(BadRecord::invalid(
                "the key has a lease in etcd, and would never expire here; `admin etcd import` keeps leases, and \
                 --drop-leases makes such keys permanent",
            ));
        }
        let key = object.base64("key")?.ok_or_else(|| BadRecord::invalid("`key` is required"))?;
        let value = object.base64("value")?;
        let first_line =
            if self.objects_read == 1 { Some(object.line) } else { self.keys_only_from };
        self.keys_only_from = first_line.filter(|_| value.is_none());
        Ok(Record { key, value: value.unwrap_or_default(), ttl: object.ttl()? })
    }

    fn consul_record(&mut self, object: &Object) -> Result<Record, BadRecord> {
        object.check_fields(&consul::FIELDS)?;
        let namespace = [object.text("namespace")?, object.text("partition")?];
        if *self.namespace.get_or_insert_with(|| namespace.clone()) != namespace {
            return Err(BadRecord::invalid(
                "the keys of several namespaces of Consul could overwrite each other; export one at a time",
            ));
        }
        self.check_flags(object)?;
        let key =
            object.text("key")?.ok_or_else(|| BadRecord::invalid("`key` is required"))?.into();
        let hint = "if the file is not from Consul, give --format json";
        let value = object.base64("value").map_err(|why| why.hint(hint))?;
        Ok(Record { key, value: value.unwrap_or_default(), ttl: object.ttl()? })
    }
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

/// True if the field is a number other than zero.
fn is_set(object: &Object, name: &str) -> Result<bool, BadRecord> {
    Ok(object.raw(name)?.is_some_and(|json| json.trim_matches('"') != "0"))
}

/// `number` is that of the record, for its key.
fn selected_record(
    object: &Object,
    number: u64,
    options: &ReadOptions,
) -> Result<Record, BadRecord> {
    let part = |name: &String| {
        let json = object.selected(name)?.unwrap_or_default();
        Ok(KeyPart::new(any_value(object, name)?, json.as_bytes()))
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
    match object.selected(name)? {
        None => Err(BadRecord::MissingField(excerpt(name.as_bytes()))),
        Some(json) if json.starts_with('"') => Ok(decode_text(name, &json)?.into()),
        Some(json) => Ok(compact(&json).into()),
    }
}
