//! The keys of the transactions. They lie in zones, each of which has keys of every kind, so that a transaction can
//! stay in one range or span several.

use crate::pace;
use anyhow::{Context as _, Result};
use rangedb_checkers::isolation::Key;
use rangedb_client::{Isolation, RangeQuery};
use rangedb_sim_world::random;
use std::cell::Cell;
use std::ops::Range;

pub const ZONES: u32 = 3;
const KEYS_PER_KIND: u32 = 100_000;
const KEYS_PER_ZONE: u32 = 10 * KEYS_PER_KIND;
/// After this many values, new lists and an empty block are used.
const VALUES_PER_GENERATION: u32 = 100;
const BLOCK_LENGTH: u32 = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    List,
    Register,
    /// A register in a block that is being filled, which provokes phantoms.
    Slot,
    /// Written by one transaction only.
    Receipt,
}

impl Kind {
    pub fn key(self, zone: u32, number: u32) -> Key {
        Key(zone * KEYS_PER_ZONE + self as u32 * KEYS_PER_KIND + number)
    }

    pub fn span(self, zone: u32) -> Range<Key> {
        self.key(zone, 0)..self.key(zone, KEYS_PER_KIND)
    }
}

pub fn zone_of(key: Key) -> u32 {
    key.0 / KEYS_PER_ZONE
}

pub fn below(count: u32) -> u32 {
    random::below(count as usize) as u32
}

pub struct Table {
    pub isolation: Isolation,
    pub prefix: String,
    /// The number of registers in a zone, and of lists in use.
    width: u32,
    values: Cell<u32>,
}

impl Table {
    pub fn new(isolation: Isolation) -> Self {
        let prefix = format!("transactions/{isolation:?}/").to_lowercase();
        Self {
            isolation,
            prefix,
            width: 2 + below(4) + pace::load() as u32 / 4,
            values: Cell::new(0),
        }
    }

    pub fn name(&self, key: Key) -> String {
        format!("{}{:07}", self.prefix, key.0)
    }

    pub fn key(&self, name: &[u8]) -> Result<Key> {
        let number = str::from_utf8(name)?.strip_prefix(&self.prefix).context("a foreign key")?;
        Ok(Key(number.parse()?))
    }

    pub fn query(&self, span: &Range<Key>) -> RangeQuery {
        RangeQuery::between(self.name(span.start), self.name(span.end))
    }

    /// Between the zones, and within the span of one zone's registers.
    pub fn split_keys(&self) -> impl Iterator<Item = String> {
        let zones = (1..ZONES).map(|zone| Kind::List.key(zone, 0));
        zones.chain([Kind::Register.key(0, 1)]).map(|key| self.name(key))
    }

    pub fn new_value(&self) -> u64 {
        self.values.replace(self.values.get() + 1).into()
    }

    fn generation(&self) -> u32 {
        self.values.get() / VALUES_PER_GENERATION
    }

    pub fn pick_list(&self, zone: u32) -> Key {
        Kind::List.key(zone, self.generation() * self.width + below(self.width))
    }

    pub fn pick_register(&self, zone: u32) -> Key {
        Kind::Register.key(zone, below(self.width))
    }

    pub fn block(&self, zone: u32) -> Range<Key> {
        let start = self.generation() * BLOCK_LENGTH;
        Kind::Slot.key(zone, start)..Kind::Slot.key(zone, start + BLOCK_LENGTH)
    }

    /// All registers, and all lists that were ever in use.
    pub fn lists_and_registers(&self) -> impl Iterator<Item = Key> {
        let lists = (self.generation() + 1) * self.width;
        Self::first_keys(Kind::List, lists).chain(self.registers())
    }

    pub fn registers(&self) -> impl Iterator<Item = Key> {
        Self::first_keys(Kind::Register, self.width)
    }

    fn first_keys(kind: Kind, count: u32) -> impl Iterator<Item = Key> {
        (0..ZONES).flat_map(move |zone| (0..count).map(move |number| kind.key(zone, number)))
    }
}
