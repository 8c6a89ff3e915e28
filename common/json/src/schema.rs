//! What the derived JSON Schemas cannot say: which members go together, and the limits that all documents share.
//!
//! These rules are written in JSON Schema 2020-12.

use crate::ELEMENTS_MAX;
use crate::batch::CONDITION_FORMS;
use crate::operation::{OPERATION_FORMS, WRITE_FORMS};
use rangedb_types::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use serde_json::{Map, Value, json};

pub use crate::forms::{Choice, Forms, KEY, Member};

/// Standard base64 with padding, whose unused bits are zero.
pub const BASE64_PATTERN: &str =
    "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$";

/// A bound may lie just after the longest key.
pub const BOUND_BYTES_MAX: usize = KEY_BYTES_MAX + 1;

/// Completes derived schemas, given by their names. They must include that of [`BatchJson`](crate::BatchJson).
pub fn refine(schemas: &mut Value) {
    for schema in schemas.as_object_mut().into_iter().flat_map(Map::values_mut) {
        let members = schema.get_mut("properties").and_then(Value::as_object_mut);
        for (name, member) in members.into_iter().flatten() {
            flatten_enum(member);
            if let Some(text) = name.strip_suffix("_base64") {
                member["description"] = json!(format!("Replaces `{text}` for any bytes."));
                member["contentEncoding"] = json!("base64");
                member["pattern"] = json!(BASE64_PATTERN);
            }
        }
    }
    let mut write = schemas["Operation"].clone();
    write["description"] = schemas["Write"]["description"].take();
    write["properties"]["op"]["enum"] =
        json!(["put", "delete", "check", "increment", "delete_range"]);
    schemas["Write"] = write;
    restrict(&mut schemas["Write"], WRITE_FORMS);
    restrict(&mut schemas["Operation"], OPERATION_FORMS);
    for name in ["Write", "Operation"] {
        allow_empty_start(&mut schemas[name]);
    }
    restrict(&mut schemas["Condition"], CONDITION_FORMS);

    let mut any = schemas["AnyBatch"].take();
    restrict(&mut any, &[]);
    schemas["Batch"] = part(&any, "writes", &[]);
    schemas["ConditionalBatch"] = part(&any, "conditions", &["then", "otherwise"]);
    let parts = ["Batch", "ConditionalBatch"].map(reference);
    schemas["AnyBatch"] = json!({ "description": any["description"], "oneOf": parts });
}

/// The `key` of a `delete_range` is a bound, which may be empty. So only the other forms keep the minimum length.
fn allow_empty_start(operation: &mut Value) {
    for name in ["key", "key_base64"] {
        operation["properties"][name]["minLength"] = json!(0);
        for form in operation["oneOf"].as_array_mut().into_iter().flatten() {
            let members = &mut form["properties"];
            if members["op"]["enum"][0] != "delete_range" && members[name]["type"] == "string" {
                members[name]["minLength"] = json!(1);
            }
        }
    }
}

/// A reference to a schema of an OpenAPI document.
pub fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

/// Generators of clients make an enum only of a list of values that stands directly at the member.
fn flatten_enum(member: &mut Value) {
    let Some(alternatives) = member.get("oneOf").and_then(Value::as_array) else { return };
    let Some(mut flat) = alternatives.iter().find(|it| it["enum"].is_array()).cloned() else {
        return;
    };
    if alternatives.iter().any(|it| it["type"] == "null")
        && let Some(values) = flat["enum"].as_array_mut()
    {
        values.push(Value::Null);
        flat["type"] = json!(["string", "null"]);
    }
    *member = flat;
}

/// Restricts an object of a request to its forms, and its keys, values and lists to their limits.
pub fn restrict(schema: &mut Value, forms: Forms) {
    for (name, member) in schema["properties"].as_object_mut().into_iter().flatten() {
        let bytes_max = match name.trim_end_matches("_base64") {
            "key" => {
                member["minLength"] = json!(1);
                KEY_BYTES_MAX
            }
            "prefix" | "start" | "end" => BOUND_BYTES_MAX,
            // Tools fold a length into the pattern of base64, which becomes too large for them.
            "value" if !name.ends_with("_base64") => VALUE_BYTES_MAX,
            _ if member.get("items").is_some() => {
                member["maxItems"] = json!(ELEMENTS_MAX);
                continue;
            }
            _ => continue,
        };
        let is_base64 = name.ends_with("_base64");
        member["maxLength"] = json!(if is_base64 { bytes_max.div_ceil(3) * 4 } else { bytes_max });
    }
    let mut all = vec![json!({ "type": "object", "required": [], "properties": {} })];
    for choice in forms {
        let pairs = all.iter().flat_map(|form| choice.iter().map(move |chosen| (form, *chosen)));
        all = pairs.map(|(form, chosen)| with_alternative(form, schema, choice, chosen)).collect();
    }
    if !forms.is_empty() {
        schema["oneOf"] = all.into();
    }
}

fn with_alternative(form: &Value, schema: &Value, choice: Choice, chosen: &[Member]) -> Value {
    let mut form = form.clone();
    for other in choice.iter().copied().flatten() {
        // Missing or null. TypeScript clients (openapi-fetch) do not accept a member whose only type is `null`.
        let kind = &schema["properties"][other.name()]["type"][0];
        form["properties"][other.name()] = json!({ "not": { "type": kind } });
    }
    for member in chosen {
        let types = &schema["properties"][member.name()]["type"];
        form["properties"][member.name()] = match member {
            Member::Set(_) => json!({ "type": types[0] }),
            Member::May(_) => json!({ "type": types }),
            Member::Is(_, values) => json!({ "type": "string", "enum": values }),
        };
        if let Some(required) = form["required"].as_array_mut()
            && !matches!(member, Member::May(_))
        {
            required.push(member.name().into());
        }
    }
    form
}

/// An object with some members of another: a list that is not empty, and optional ones.
fn part(whole: &Value, list: &str, optional: &[&str]) -> Value {
    let mut part = json!({ "type": "object", "required": [list], "additionalProperties": false });
    for name in optional.iter().copied().chain([list]) {
        part["properties"][name] = whole["properties"][name].clone();
    }
    part["properties"][list]["type"] = json!("array");
    part["properties"][list]["minItems"] = json!(1);
    part
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BatchJson;
    use utoipa::{PartialSchema as _, ToSchema as _};

    fn schemas() -> Value {
        let mut named = vec![(BatchJson::name().into_owned(), BatchJson::schema())];
        BatchJson::schemas(&mut named);
        let mut schemas = named.into_iter().map(|(name, schema)| (name, json!(schema))).collect();
        refine(&mut schemas);
        schemas
    }

    /// True if exactly one of the forms allows an object without nulls.
    fn allows(schema: &Value, object: &Value) -> bool {
        let allowing = schema["oneOf"].as_array().unwrap().iter().filter(|form| {
            let mut required = form["required"].as_array().unwrap().iter();
            required.all(|name| object.get(name.as_str().unwrap()).is_some())
                && object.as_object().unwrap().iter().all(|(name, value)| {
                    let member = &form["properties"][name];
                    member["not"].is_null()
                        && member["enum"].as_array().is_none_or(|values| values.contains(value))
                })
        });
        allowing.count() == 1
    }

    #[test]
    fn the_forms_are_exactly_the_combinations_of_members_that_are_accepted() {
        let schemas = schemas();
        let ops = ["put", "delete", "check", "get", "increment", "delete_range"];
        for (name, list, ops) in [
            ("Write", "writes", &ops[..]),
            ("Operation", "then", &ops[..]),
            ("Condition", "conditions", &[""][..]),
        ] {
            let members = schemas[name]["properties"].as_object().unwrap();
            for (set, op) in
                (0..1 << members.len()).flat_map(|set| ops.iter().map(move |op| (set, op)))
            {
                let chosen = members.iter().enumerate().filter(|(bit, _)| (set >> bit) & 1 == 1);
                let value = |member: &Value| match member["type"][0].as_str() {
                    Some("string") => json!("1234"),
                    Some("integer") => json!(1),
                    Some("boolean") => json!(true),
                    _ => json!(op),
                };
                let object: Value =
                    chosen.map(|(_, (name, it))| (name.clone(), value(it))).collect();
                let text = json!({ list: [object] }).to_string();
                let batch = crate::from_slice::<BatchJson>(text.as_bytes());
                let is_accepted = batch.is_ok_and(|batch| batch.into_batch().is_ok());
                assert_eq!(allows(&schemas[name], &object), is_accepted, "{text}");
            }
        }
    }
}
