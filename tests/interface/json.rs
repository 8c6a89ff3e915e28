//! The fields of JSON documents as items.

use crate::record::Items;
use serde_json::Value;

/// Adds the path of every field behind `prefix`, such as `.operators[].reason`.
pub fn add_fields(items: &mut Items, prefix: &str, value: &Value) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                let path = format!("{prefix}.{name}");
                add_fields(items, &path, value);
                items.insert(path);
            }
        }
        Value::Array(elements) => {
            elements.iter().for_each(|value| add_fields(items, &format!("{prefix}[]"), value));
        }
        _ => {}
    }
}

/// The lines of a text that are JSON objects or arrays.
pub fn documents(text: &str) -> Vec<Value> {
    let values = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    values.filter(|value| value.is_object() || value.is_array()).collect()
}

#[test]
fn fields_are_named_by_their_path() {
    let mut items = Items::new();
    add_fields(&mut items, "", &serde_json::json!({ "a": [{ "b": 1 }, { "c": null }], "d": [2] }));
    assert_eq!(Vec::from_iter(items), [".a", ".a[].b", ".a[].c", ".d"]);
}
