//! Reads requests as etcd does: either form of a name, numbers with or without quotes, enums by name or number. Unknown
//! fields and nulls are ignored.

use super::schema::{Field, Kind, Shape};
use crate::error::Error;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint};
use rangedb_types::text::{excerpt, shortened};
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use std::fmt;
use tonic::Code;

/// Maximum number of requests in one body.
const MESSAGES_MAX: usize = 256;
/// Some errors of the parser quote a whole string.
const ERROR_BYTES_MAX: usize = 512;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// Larger numbers with a fraction or an exponent are not exact.
const EXACT_FLOAT_MAX: f64 = (1_u64 << 53) as f64;

impl Shape<'_> {
    /// Encodes the JSON objects that follow each other in `text`.
    pub fn read_json(self, text: &[u8]) -> Result<Vec<Bytes>, Error> {
        let invalid = |why: &dyn fmt::Display| {
            Error::other(Code::InvalidArgument, shortened(&why.to_string(), ERROR_BYTES_MAX))
        };
        if text.starts_with(b"\xff\xfe") || text.starts_with(b"\xfe\xff") {
            return Err(invalid(&"the request is in UTF-16; send it in UTF-8"));
        }
        let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
        let (mut json, mut messages) = (serde_json::Deserializer::from_slice(text), Vec::new());
        // This skips white space, and nothing else.
        while json.end().is_err() {
            if messages.len() == MESSAGES_MAX {
                return Err(invalid(&format_args!("a body has at most {MESSAGES_MAX} requests")));
            }
            let message = json.deserialize_map(Object(self));
            messages.push(Bytes::from(message.map_err(|error| invalid(&error))?));
        }
        Ok(messages)
    }
}

/// Encodes one message.
struct Object<'a>(Shape<'a>);

impl<'de> Visitor<'de> for Object<'_> {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<u8>, A::Error> {
        let (Self(shape), mut encoded) = (self, Vec::new());
        while let Some(name) = map.next_key::<String>()? {
            match shape.fields.iter().find(|it| it.name == name || it.json_name == name) {
                Some(field) => {
                    let is_list = field.is_list;
                    map.next_value_seed(Value { shape, field, is_list, encoded: &mut encoded })?;
                }
                None => {
                    map.next_value::<IgnoredAny>()?;
                }
            }
        }
        Ok(encoded)
    }
}

/// Appends the value of a field to its message.
struct Value<'a> {
    shape: Shape<'a>,
    field: &'a Field,
    /// False for the elements of a list.
    is_list: bool,
    encoded: &'a mut Vec<u8>,
}

impl Value<'_> {
    /// `None` where a list is expected.
    fn kind(&self) -> Option<Kind> {
        (!self.is_list).then_some(self.field.kind)
    }

    fn refuse<E: de::Error>(&self, found: &str) -> E {
        let expected: &dyn de::Expected = self;
        E::custom(format_args!("expected {expected}, not `{}`", excerpt(found.as_bytes())))
    }

    fn put_varint(self, number: u64) {
        encode_key(self.field.number, WireType::Varint, self.encoded);
        encode_varint(number, self.encoded);
    }

    fn put_content(self, content: &[u8]) {
        encode_key(self.field.number, WireType::LengthDelimited, self.encoded);
        encode_varint(content.len() as u64, self.encoded);
        self.encoded.extend_from_slice(content);
    }

    fn put_integer<E: de::Error>(self, number: i128) -> Result<(), E> {
        let fitting = match self.kind() {
            Some(Kind::Signed) => i64::try_from(number).ok().map(i64::cast_unsigned),
            Some(Kind::Unsigned) => u64::try_from(number).ok(),
            Some(Kind::Unsigned32) => u32::try_from(number).ok().map(u64::from),
            Some(Kind::Enum(_)) => {
                i32::try_from(number).ok().map(|it| i64::from(it).cast_unsigned())
            }
            _ => None,
        };
        let fitting = fitting.ok_or_else(|| self.refuse::<E>(&number.to_string()))?;
        self.put_varint(fitting);
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Value<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Value<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.kind() {
            None => "a list",
            Some(Kind::Bool) => "true or false",
            Some(Kind::Signed | Kind::Unsigned) => "an integer of 64 bits",
            Some(Kind::Unsigned32) => "an integer of 32 bits",
            Some(Kind::Text) => "a string",
            Some(Kind::Bytes) => "a string in base64",
            Some(Kind::Enum(_)) => "a value of its enum",
            Some(Kind::Message(_)) => "an object",
        };
        write!(f, "{what} in `{}`", self.field.name)
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        if self.kind() != Some(Kind::Bool) {
            return Err(self.refuse(&value.to_string()));
        }
        self.put_varint(value.into());
        Ok(())
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<(), E> {
        self.put_integer(number.into())
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<(), E> {
        self.put_integer(number.into())
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<(), E> {
        if number.fract() != 0.0 || number.abs() >= EXACT_FLOAT_MAX {
            return Err(self.refuse(&number.to_string()));
        }
        self.put_integer(number as i128)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        let number = match self.kind() {
            Some(Kind::Text) => {
                self.put_content(text.as_bytes());
                return Ok(());
            }
            Some(Kind::Bytes) => {
                // The program `base64` breaks its output into lines.
                let joined = text.replace(['\r', '\n'], "");
                let bytes = STANDARD.decode(&joined).or_else(|_| URL_SAFE.decode(&joined));
                let bytes = bytes.map_err(|_| self.refuse::<E>(text))?;
                self.put_content(&bytes);
                return Ok(());
            }
            Some(Kind::Enum(index)) => {
                self.shape.schema.values(index).find(|it| it.0 == text).map(|it| i128::from(it.1))
            }
            _ => None,
        };
        let number = number.or_else(|| text.parse().ok()).ok_or_else(|| self.refuse::<E>(text))?;
        self.put_integer(number)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if !self.is_list {
            return Err(self.refuse("[…]"));
        }
        let Self { shape, field, encoded, .. } = self;
        loop {
            let element = Value { shape, field, is_list: false, encoded: &mut *encoded };
            if list.next_element_seed(element)?.is_none() {
                return Ok(());
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        let Some(Kind::Message(index)) = self.kind() else { return Err(self.refuse("{…}")) };
        let content = Object(self.shape.schema.message(index)).visit_map(map)?;
        self.put_content(&content);
        Ok(())
    }
}
