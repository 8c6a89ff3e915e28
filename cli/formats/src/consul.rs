//! Tells the export of Consul, whose values are base64, from records that merely have a field `flags`.

use super::{BadRecord, Object};

/// The fields of `consul kv export`, then those that its HTTP interface adds.
pub const FIELDS: [&str; 7] =
    ["flags", "namespace", "partition", "LockIndex", "CreateIndex", "ModifyIndex", "Session"];

/// Judges by the first objects of a file, of which there is at least one.
pub fn is_export(objects: &[Object], is_array: bool) -> Result<bool, BadRecord> {
    if !objects.iter().all(|it| it.has("flags") && it.check_fields(&FIELDS).is_ok()) {
        return Ok(false);
    }
    if objects[0].has("CreateIndex") && objects[0].has("ModifyIndex") {
        return Ok(true);
    }
    let (mut values, mut encoded, mut are_valid) = (0, 0, true);
    for object in objects {
        let text = object.text("value").ok().flatten().unwrap_or_default();
        let decoded = object.base64("value");
        values += usize::from(!text.is_empty());
        are_valid &= decoded.is_ok();
        // Every word of four letters is valid base64, but few have padding or decode to text.
        let is_encoded = |it: &[u8]| !it.is_empty() && (text.ends_with('=') || is_text(it));
        encoded += usize::from(decoded.ok().flatten().is_some_and(|it| is_encoded(&it)));
    }
    let looks_encoded = 2 * encoded >= values;
    let has_form = is_array && objects[0].names().take(3).eq(["key", "flags", "value"]);
    match (has_form, looks_encoded) {
        (true, true) => Ok(true),
        (false, false) => Ok(false),
        _ if values == 0 || !are_valid => Ok(false),
        _ => Err(BadRecord::invalid(
            "the values may be text, or base64 from Consul; give --format json or --format consul",
        )),
    }
}

fn is_text(bytes: &[u8]) -> bool {
    str::from_utf8(bytes)
        .is_ok_and(|text| !text.contains(|it: char| it.is_control() && !it.is_whitespace()))
}
