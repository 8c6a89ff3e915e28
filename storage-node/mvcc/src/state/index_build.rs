//! The record of a secondary index that is complete for a span of keys. It belongs to the node, not to a range.

use super::{FORMAT, INDEX_BUILD};
use crate::codec::{Reader, put_bytes, seal, unseal};
use crate::{MvccError, Result};
use rangedb_engine::{Family, Snapshot, WriteBatch};
use rangedb_types::{FeatureLevel, Span};

/// The format of a build whose values were read by the rules of feature level 6. It has the same fields.
const FORMAT_OF_SIXTH: u8 = 2;

/// Identifies a build among those of one node. A later build has a greater id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BuildId(pub u64);

/// A secondary index, as placement defines it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexDefinition {
    /// A recovery of placement may give it to another index, so definitions are compared as a whole.
    pub id: u64,
    pub name: String,
    pub prefix: Vec<u8>,
    /// Empty only for the index by version, which belongs to feature level 6.
    pub fields: Vec<String>,
    /// The level by whose rules its values are read: 5 or 6.
    pub level: FeatureLevel,
}

/// While it exists, every put version in the span has an entry; in the index by version, every version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuildRecord {
    pub definition: IndexDefinition,
    pub span: Span,
    /// The versions that got an entry, and the records that were removed from the span since. Both may lag.
    pub entries: u64,
    pub removals: u64,
}

impl BuildRecord {
    pub fn key(id: BuildId) -> Vec<u8> {
        [&[INDEX_BUILD][..], &id.0.to_be_bytes()].concat()
    }

    pub fn encode(&self) -> Vec<u8> {
        let Self { definition, span, entries, removals } = self;
        let is_sixth = definition.level >= FeatureLevel::SIXTH;
        let mut record = vec![if is_sixth { FORMAT_OF_SIXTH } else { FORMAT }];
        for number in [definition.id, *entries, *removals] {
            record.extend_from_slice(&number.to_be_bytes());
        }
        let fixed: [&[u8]; 4] =
            [&span.start, &span.end, &definition.prefix, definition.name.as_bytes()];
        for bytes in fixed.into_iter().chain(definition.fields.iter().map(String::as_bytes)) {
            put_bytes(&mut record, bytes);
        }
        seal(record)
    }

    pub fn decode(record: &[u8]) -> Result<Self> {
        Reader::with_format(Family::Meta, record, FORMAT_OF_SIXTH)?;
        let mut reader = Reader::new(Family::Meta, unseal(Family::Meta, record)?);
        let level = if reader.u8()? == FORMAT { FeatureLevel::FIFTH } else { FeatureLevel::SIXTH };
        let (id, entries, removals) = (reader.u64()?, reader.u64()?, reader.u64()?);
        let span = Span { start: reader.bytes()?.to_vec(), end: reader.bytes()?.to_vec() };
        let (prefix, name) = (reader.bytes()?.to_vec(), text(&mut reader)?);
        let mut fields = Vec::new();
        while reader.remaining() > 0 {
            fields.push(text(&mut reader)?);
        }
        Ok(Self {
            definition: IndexDefinition { id, name, prefix, fields, level },
            span,
            entries,
            removals,
        })
    }

    /// All records of the node.
    pub fn load_all(snapshot: &dyn Snapshot) -> Result<Vec<(BuildId, Self)>> {
        let mut iter = snapshot.iterator(Family::Meta, &[INDEX_BUILD], &[INDEX_BUILD + 1])?;
        let (mut records, mut valid) = (Vec::new(), iter.seek_to_first()?);
        while valid {
            let id = iter.key()[1..].try_into().map_err(|_| MvccError::Damaged {
                family: Family::Meta,
                detail: "the key of an index build has the wrong length",
            })?;
            records.push((BuildId(u64::from_be_bytes(id)), Self::decode(iter.value())?));
            valid = iter.next()?;
        }
        Ok(records)
    }

    /// Appends the removal of all records to a batch. Only for a node that has not loaded them yet.
    pub fn remove_all(batch: &mut WriteBatch) {
        batch.delete_span(Family::Meta, &[INDEX_BUILD], &[INDEX_BUILD + 1]);
    }
}

fn text(reader: &mut Reader<'_>) -> Result<String> {
    String::from_utf8(reader.bytes()?.to_vec()).map_err(|_| reader.damaged("a name is not UTF-8"))
}
