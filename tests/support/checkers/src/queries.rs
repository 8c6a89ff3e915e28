//! Random rows and queries, and their answers by an evaluation that shares no code with the database.
//!
//! The rows have mixed types on purpose, so each comparison tests the type of its field.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_client::Entry;
use serde_json::{Value, json};
use std::cmp::Ordering;

pub const PREFIX: &str = "indexes/";
const FIELDS: [&str; 2] = ["a", "b.c"];
const OPERATORS: [&str; 6] = ["=", "<", "<=", ">", ">=", "!="];

pub fn key(number: usize) -> String {
    format!("{PREFIX}{number:04}")
}

/// Mostly small numbers and short strings. Large integers and long strings share their encoding in an index.
fn scalar(random: &mut StdRng) -> Value {
    match random.random_range(0..20) {
        0 => Value::Null,
        1 => json!(random.random_bool(0.5)),
        2 => json!((1_i64 << 53) + random.random_range(-1..3_i64)),
        3 => json!(format!("{}{}", "s".repeat(255), random.random_range(8..12))),
        4..10 => json!(format!("s{}", random.random_range(0..40))),
        _ => json!(random.random_range(-10..40)),
    }
}

/// A value. Some are long, too long to be parsed for an index, or no JSON. `n` tells the writes of a key apart.
pub fn value(seed: u64, padding_bytes_max: usize) -> String {
    let random = &mut StdRng::seed_from_u64(seed);
    let n = random.random_range(0..1_000_000);
    let length = match random.random_range(0..1_000) {
        0..2 => 300_000,
        2..100 => 1_500,
        100..130 => return format!(r#"{{"a": 1, "n": {n}"#),
        130..160 => return json!({"a": [1], "b": 2, "n": n}).to_string(),
        _ => 0,
    };
    let pad = "p".repeat(padding_bytes_max.min(length));
    json!({"a": scalar(random), "b": {"c": scalar(random)}, "n": n, "pad": pad}).to_string()
}

enum Filter {
    Compare(&'static str, &'static str, Value),
    In(&'static str, Vec<Value>),
    IsNull(&'static str),
    Prefix(&'static str, String),
    And(Box<Self>, Box<Self>),
    Or(Box<Self>, Box<Self>),
    Not(Box<Self>),
}

fn literal(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), |text| format!("'{text}'"))
}

/// The result of `typeof`.
const fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn field<'a>(row: &'a Value, path: &str) -> &'a Value {
    path.split('.').fold(row, |value, name| &value[name])
}

/// `None` is unknown.
fn order(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
        (Value::Number(left), Value::Number(right)) => Some(left.as_i64().cmp(&right.as_i64())),
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        _ => None,
    }
}

/// The order of `ORDER BY`. All arrays are equal, because [`value`] makes only one.
fn total_order(left: &Value, right: &Value) -> Ordering {
    let rank = |it: &Value| [it.is_array(), it.is_string(), it.is_number(), it.is_boolean()];
    order(left, right).unwrap_or_else(|| rank(left).cmp(&rank(right)))
}

fn either(left: Option<bool>, right: Option<bool>) -> Option<bool> {
    if left == Some(true) || right == Some(true) { Some(true) } else { left.and(right) }
}

impl Filter {
    fn random(random: &mut StdRng, depth: usize) -> Self {
        let path = FIELDS[random.random_range(0..FIELDS.len())];
        let inner = |random: &mut StdRng| Box::new(Self::random(random, depth - 1));
        match random.random_range(0..if depth == 0 { 10 } else { 18 }) {
            0..4 => Self::Compare(path, "=", scalar(random)),
            4..7 => {
                let operator = OPERATORS[random.random_range(0..OPERATORS.len())];
                Self::Compare(path, operator, scalar(random))
            }
            7 => Self::In(path, (0..3).map(|_| scalar(random)).collect()),
            8 => Self::IsNull(path),
            9 => Self::Prefix(path, format!("s{}", random.random_range(0..10))),
            10..15 => Self::And(inner(random), inner(random)),
            15..17 => Self::Or(inner(random), inner(random)),
            _ => Self::Not(inner(random).with_lists_of_one_type()),
        }
    }

    /// Before feature level 6, a list of several types gives unknown instead of false. Only a negation shows that.
    fn with_lists_of_one_type(mut self: Box<Self>) -> Box<Self> {
        *self = match *self {
            Self::In(path, mut values) => {
                let kind = type_of(&values[0]);
                values.retain(|it| type_of(it) == kind);
                Self::In(path, values)
            }
            Self::And(left, right) => {
                Self::And(left.with_lists_of_one_type(), right.with_lists_of_one_type())
            }
            Self::Or(left, right) => {
                Self::Or(left.with_lists_of_one_type(), right.with_lists_of_one_type())
            }
            other => other,
        };
        self
    }

    fn sql(&self) -> String {
        match self {
            Self::Compare(path, operator, value) => {
                let (kind, value) = (type_of(value), literal(value));
                format!("({path} {operator} {value} AND typeof({path}) = '{kind}')")
            }
            Self::In(path, values) => {
                let kinds: Vec<_> = values.iter().map(|it| format!("'{}'", type_of(it))).collect();
                let values: Vec<_> = values.iter().map(literal).collect();
                let (kinds, values) = (kinds.join(", "), values.join(", "));
                format!("(typeof({path}) IN ({kinds}) AND {path} IN ({values}))")
            }
            Self::IsNull(path) => format!("{path} IS NULL"),
            Self::Prefix(path, prefix) => {
                format!("(typeof({path}) = 'text' AND {path} LIKE '{prefix}%')")
            }
            Self::And(left, right) => format!("({} AND {})", left.sql(), right.sql()),
            Self::Or(left, right) => format!("({} OR {})", left.sql(), right.sql()),
            Self::Not(inner) => format!("NOT ({})", inner.sql()),
        }
    }

    fn holds(&self, row: &Value) -> Option<bool> {
        let not = |truth: Option<bool>| truth.map(|truth| !truth);
        let has_type_of = |path: &str, value: &Value| type_of(field(row, path)) == type_of(value);
        match self {
            Self::Compare(path, _, value) if !has_type_of(path, value) => Some(false),
            Self::Compare(path, operator, value) => {
                let order = order(field(row, path), value)?;
                Some(match *operator {
                    "=" => order.is_eq(),
                    "<" => order.is_lt(),
                    "<=" => order.is_le(),
                    ">" => order.is_gt(),
                    ">=" => order.is_ge(),
                    _ => order.is_ne(),
                })
            }
            Self::In(path, values) if !values.iter().any(|it| has_type_of(path, it)) => Some(false),
            Self::In(path, values) => {
                let compared = values.iter().filter(|it| it.is_null() || has_type_of(path, it));
                let equal = compared.map(|it| order(field(row, path), it).map(Ordering::is_eq));
                equal.fold(Some(false), either)
            }
            Self::IsNull(path) => Some(field(row, path).is_null()),
            Self::Prefix(path, prefix) => {
                Some(field(row, path).as_str().is_some_and(|it| it.starts_with(prefix)))
            }
            Self::And(left, right) => not(either(not(left.holds(row)), not(right.holds(row)))),
            Self::Or(left, right) => either(left.holds(row), right.holds(row)),
            Self::Not(inner) => not(inner.holds(row)),
        }
    }
}

/// The rows of one version, in key order. A value that is no JSON is null.
pub struct Rows(Vec<(String, Value)>);

impl Rows {
    pub fn new(entries: &[Entry]) -> Self {
        let row = |entry: &Entry| {
            let key = String::from_utf8_lossy(&entry.key).into_owned();
            (key, serde_json::from_slice(&entry.value).unwrap_or_default())
        };
        Self(entries.iter().map(row).collect())
    }

    /// For each row and field, the query for its value. One of them notices if a single entry of an index is missing.
    pub fn lookups(&self) -> Vec<RandomQuery> {
        let lookup = |row: &Value, path: &'static str| {
            let filter = match field(row, path) {
                Value::Null => Filter::IsNull(path),
                Value::Array(_) | Value::Object(_) => return None,
                value => Filter::Compare(path, "=", value.clone()),
            };
            Some(RandomQuery {
                filter,
                start: PREFIX.to_owned(),
                limit: Some(self.0.len() + 1),
                sort: None,
            })
        };
        self.0.iter().flat_map(|(_, row)| FIELDS.map(|path| lookup(row, path))).flatten().collect()
    }
}

pub struct RandomQuery {
    filter: Filter,
    /// Only keys from this one on.
    start: String,
    /// `None`: a count and a sum.
    limit: Option<usize>,
    /// A field or `_key`, and `ASC` or `DESC`.
    sort: Option<(&'static str, &'static str)>,
}

impl RandomQuery {
    /// A query of a table with so many keys.
    pub fn new(seed: u64, keys: usize) -> Self {
        let random = &mut StdRng::seed_from_u64(seed);
        let start = if random.random_bool(0.2) { random.random_range(0..keys) } else { 0 };
        let start = if start == 0 { PREFIX.to_owned() } else { key(start) };
        let limit = [None, Some(3), Some(keys), Some(keys)][random.random_range(0..4_usize)];
        let filter = Filter::random(random, 2);
        let by = FIELDS.get(random.random_range(0..=FIELDS.len())).unwrap_or(&"_key");
        let direction = if random.random_bool(0.5) { "ASC" } else { "DESC" };
        Self { filter, start, limit, sort: random.random_bool(0.5).then_some((*by, direction)) }
    }

    pub fn sql(&self) -> String {
        let rows = format!(
            "FROM '{PREFIX}' WHERE _key >= '{}' AND typeof(_value) = 'object' AND {}",
            self.start,
            self.filter.sql()
        );
        let sort = self
            .sort
            .map(|(by, direction)| format!(" ORDER BY {by} {direction}"))
            .unwrap_or_default();
        match self.limit {
            Some(limit) => format!("SELECT _key, n {rows}{sort} LIMIT {limit}"),
            None => format!("SELECT count(*), sum(n) {rows}"),
        }
    }

    pub fn answer(&self, rows: &Rows) -> Vec<String> {
        let matching = rows.0.iter().filter(|(key, row)| {
            *key >= self.start && row.is_object() && self.filter.holds(row) == Some(true)
        });
        if let Some(limit) = self.limit {
            let mut sorted: Vec<_> = matching.collect();
            if let Some((by, direction)) = self.sort {
                sorted.sort_by(|a, b| {
                    let (a, b) = if direction == "DESC" { (b, a) } else { (a, b) };
                    if by == "_key" {
                        a.0.cmp(&b.0)
                    } else {
                        total_order(field(&a.1, by), field(&b.1, by))
                    }
                });
            }
            return sorted
                .into_iter()
                .take(limit)
                .map(|(key, row)| format!("\"{key}\" {}", row["n"]))
                .collect();
        }
        let numbers: Vec<_> = matching.map(|(_, row)| row["n"].as_i64()).collect();
        let sum = numbers.iter().flatten().copied().reduce(|sum, n| sum + n);
        vec![format!("{} {}", numbers.len(), json!(sum))]
    }
}
