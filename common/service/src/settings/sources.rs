//! Turns the flags and the defaults into one nested table of settings each. Invariant: the table of the flags contains
//! only the keys that were given.

use super::SettingsError;
use crate::text::one_line;
use figment::value::{Dict, Value};
use serde::Serialize;

/// The values given on the command line.
pub(super) fn flags(overrides: &impl Serialize) -> Result<Dict, SettingsError> {
    table(overrides).map(only_given)
}

/// Serializes a struct or map to a nested table, with `None` as an empty value.
pub(super) fn table(values: &impl Serialize) -> Result<Dict, SettingsError> {
    into_table(Value::serialize(values))
}

fn into_table(serialized: Result<Value, figment::Error>) -> Result<Dict, SettingsError> {
    let refused = |why: String| SettingsError::Flags { why: one_line(&why) };
    match serialized.map_err(|error| refused(error.to_string()))? {
        Value::Dict(_, table) => Ok(table),
        Value::Empty(..) => Ok(Dict::new()),
        other => Err(refused(format!("expected a table, found {}", other.to_actual()))),
    }
}

/// Removes `None`, empty lists, and tables that contain nothing else.
fn only_given(table: Dict) -> Dict {
    table.into_iter().filter_map(given).collect()
}

fn given((key, value): (String, Value)) -> Option<(String, Value)> {
    match value {
        Value::Empty(..) => None,
        Value::Array(_, list) if list.is_empty() => None,
        Value::Dict(tag, table) => {
            let table = only_given(table);
            (!table.is_empty()).then_some((key, Value::Dict(tag, table)))
        }
        value => Some((key, value)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_not_given_are_absent() {
        #[derive(Serialize)]
        struct Inner {
            format: Option<String>,
        }
        #[derive(Serialize)]
        struct Flags {
            listen: Option<String>,
            placement: Vec<String>,
            id: Option<u64>,
            log: Inner,
        }
        let given = flags(&Flags {
            listen: None,
            placement: Vec::new(),
            id: Some(3),
            log: Inner { format: None },
        })
        .unwrap();
        assert_eq!(given.keys().cloned().collect::<Vec<_>>(), ["id"]);
    }
}
