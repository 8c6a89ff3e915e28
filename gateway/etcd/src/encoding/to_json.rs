//! Writes responses as etcd does: the names of the protos, base64, numbers as strings, and no defaults.
//!
//! Relies on prost's encoding, which leaves defaults out and keeps the elements of a list together.

use super::schema::{Found, Kind, Shape};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// Where the text goes.
enum Output<'a> {
    Length(&'a mut usize),
    Text(&'a mut String),
}

impl Output<'_> {
    fn push(&mut self, part: &str) {
        match self {
            Self::Length(length) => **length += part.len(),
            Self::Text(text) => text.push_str(part),
        }
    }

    fn push_quoted(&mut self, part: &str) {
        for part in ["\"", part, "\""] {
            self.push(part);
        }
    }

    fn push_base64(&mut self, bytes: &[u8]) {
        self.push("\"");
        match self {
            Self::Length(length) => **length += bytes.len().div_ceil(3) * 4,
            Self::Text(text) => STANDARD.encode_string(bytes, text),
        }
        self.push("\"");
    }
}

impl Shape<'_> {
    /// Appends an encoded response to `text`.
    pub fn write_json(self, encoded: &[u8], text: &mut String) {
        self.write(encoded, &mut Output::Text(text));
    }

    /// The length of what [`Self::write_json`] appends.
    pub fn json_bytes(self, encoded: &[u8]) -> usize {
        let mut length = 0;
        self.write(encoded, &mut Output::Length(&mut length));
        length
    }

    fn write(self, mut encoded: &[u8], output: &mut Output<'_>) {
        output.push("{");
        let (mut previous, mut is_in_list) = (None, false);
        while let Some(found) = self.next_field(&mut encoded) {
            let Some(field) = found.field else { continue };
            if previous == Some(field.number) {
                output.push(",");
            } else {
                output.push(if is_in_list { "]" } else { "" });
                output.push(if previous.is_some() { "," } else { "" });
                output.push_quoted(&field.name);
                output.push(if field.is_list { ":[" } else { ":" });
            }
            (previous, is_in_list) = (Some(field.number), field.is_list);
            self.write_value(field.kind, &found, output);
        }
        output.push(if is_in_list { "]}" } else { "}" });
    }

    fn write_value(self, kind: Kind, found: &Found<'_, '_>, output: &mut Output<'_>) {
        let (signed, content) = (found.number.cast_signed(), found.content);
        match kind {
            Kind::Bool => output.push(if signed == 0 { "false" } else { "true" }),
            Kind::Signed => output.push_quoted(&signed.to_string()),
            Kind::Unsigned => output.push_quoted(&found.number.to_string()),
            Kind::Unsigned32 => output.push(&found.number.to_string()),
            Kind::Text => {
                output.push(&serde_json::Value::from(String::from_utf8_lossy(content)).to_string());
            }
            Kind::Bytes => output.push_base64(content),
            Kind::Enum(index) => match self.schema.values(index).find(|it| it.1 == signed) {
                Some((name, _)) => output.push_quoted(name),
                None => output.push(&signed.to_string()),
            },
            Kind::Message(index) => self.schema.message(index).write(content, output),
        }
    }
}
