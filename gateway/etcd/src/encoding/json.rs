//! Translates between JSON and encoded messages. `prost-reflect` does the work; this file adds the ways in which etcd
//! differs from protobuf's standard JSON, and keeps the library's trees of values small.

use super::methods::{Method, ROUTES};
use crate::error::Error;
use crate::wire::FILE_DESCRIPTOR_SET;
use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, SerializeOptions};
use rangedb_types::text::{excerpt, shortened};
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{self, Deserializer, IntoDeserializer, Unexpected, Visitor};
use serde::ser::{Error as _, Serialize, SerializeMap as _, Serializer};
use serde_json::Value;
use std::io;
use tonic::Code;

/// Maximum number of requests in one body.
const MESSAGES_MAX: usize = 256;
/// Messages that are nested more deeply cannot be decoded.
const DEPTH_MAX: usize = 100;
/// Some errors of the parser quote a whole string.
const ERROR_BYTES_MAX: usize = 512;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// Larger numbers with a fraction or an exponent are not exact.
const EXACT_FLOAT_MAX: f64 = (1_u64 << 53) as f64;
/// The memory of an object, and of a member or an element, in a tree of values.
const OBJECT_BYTES: usize = 1_024;
const ELEMENT_BYTES: usize = 160;
const AS_ETCD: SerializeOptions = SerializeOptions::new().use_proto_field_name(true);

/// The request and the response of each [`Method`].
pub struct Schema(Vec<[Shape; 2]>);

/// One message type.
pub struct Shape(MessageDescriptor);

impl Default for Schema {
    fn default() -> Self {
        let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("the build wrote it");
        let shapes = ROUTES.iter().map(|route| {
            let (service, name) = route.grpc_path[1..].split_once('/')?;
            let call = pool.get_service_by_name(service)?.methods().find(|it| it.name() == name)?;
            Some([call.input(), call.output()].map(Shape))
        });
        Self(shapes.collect::<Option<_>>().expect("every route is a call of the descriptors"))
    }
}

impl Schema {
    pub fn request(&self, method: Method) -> &Shape {
        &self.0[method as usize][0]
    }

    pub fn response(&self, method: Method) -> &Shape {
        &self.0[method as usize][1]
    }
}

/// The memory that [`Shape::read_json`] needs for the structure of a text. None of these characters occurs in base64.
pub fn tree_bytes(text: &[u8]) -> usize {
    let bytes = text.iter().map(|character| match character {
        b'{' => OBJECT_BYTES,
        b'[' | b',' => ELEMENT_BYTES,
        _ => 0,
    });
    bytes.sum()
}

impl Shape {
    /// Encodes the JSON objects that follow each other in `text`.
    pub fn read_json(&self, text: &[u8]) -> Result<Vec<Bytes>, Error> {
        let invalid =
            |why: &str| Error::other(Code::InvalidArgument, shortened(why, ERROR_BYTES_MAX));
        if text.starts_with(b"\xff\xfe") || text.starts_with(b"\xfe\xff") {
            return Err(invalid("the request is in UTF-16; send it in UTF-8"));
        }
        let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
        let encode = |count: usize, json: serde_json::Result<Value>| {
            if count == MESSAGES_MAX {
                return Err(format!("a body has at most {MESSAGES_MAX} requests"));
            }
            let mut json = json.map_err(|error| error.to_string())?;
            standardise(&mut json, &Kind::Message(self.0.clone()), "")?;
            let message = DynamicMessage::deserialize(self.0.clone(), Standardised(json));
            Ok(Bytes::from(message.map_err(|error| error.to_string())?.encode_to_vec()))
        };
        let mut messages = Vec::new();
        for json in serde_json::Deserializer::from_slice(text).into_iter() {
            messages.push(encode(messages.len(), json).map_err(|why| invalid(&why))?);
        }
        Ok(messages)
    }

    /// Writes an encoded response.
    pub fn write_json(&self, encoded: &Bytes, text: &mut dyn io::Write) {
        let response = Encoded(self.0.clone(), encoded.clone());
        serde_json::to_writer(text, &response).expect("the gateway has encoded it");
    }

    /// The length of what [`Self::write_json`] writes.
    pub fn json_bytes(&self, encoded: &Bytes) -> usize {
        let mut length = Length(0);
        self.write_json(encoded, &mut length);
        length.0
    }

    /// The number of messages within an encoded one. Each takes far more memory than its bytes once it is decoded.
    pub fn count_nested(&self, encoded: &Bytes) -> usize {
        count_nested(&self.0, encoded.clone(), DEPTH_MAX)
    }
}

/// Removes what etcd accepts and the library does not, and refuses what only the library accepts. The library's own
/// option to ignore unknown fields would also ignore a misspelt value of an enum, and so change a comparison.
fn standardise(json: &mut Value, kind: &Kind, name: &str) -> Result<(), String> {
    match (json, kind) {
        (Value::Array(list), _) => {
            list.retain(|element| !element.is_null());
            list.iter_mut().try_for_each(|element| standardise(element, kind, name))?;
        }
        (Value::Object(members), Kind::Message(message)) => {
            let (mut oneofs, mut result) = (Vec::new(), Ok(()));
            members.retain(|name, value| {
                let field = message.get_field_by_name(name);
                let field = field.or_else(|| message.get_field_by_json_name(name));
                let Some(field) = field.filter(|_| result.is_ok() && !value.is_null()) else {
                    return false;
                };
                result = standardise(value, &field.kind(), name);
                // Of several members of a oneof, etcd takes any one.
                let oneof = field.containing_oneof();
                let is_first = oneof.as_ref().is_none_or(|it| !oneofs.contains(it));
                oneofs.extend(oneof);
                is_first
            });
            result?;
        }
        (Value::String(text), Kind::Bytes) => {
            // The program `base64` breaks its output into lines.
            text.retain(|character| !matches!(character, '\r' | '\n'));
            // Without its padding, a key that the caller forgot to encode would become another one.
            if !text.len().is_multiple_of(4) {
                let found = excerpt(text.as_bytes());
                return Err(format!("expected a string in base64 in `{name}`, not `{found}`"));
            }
        }
        (Value::Number(number), _)
            if number.is_f64() && number.as_f64().is_some_and(|it| it.abs() >= EXACT_FLOAT_MAX) =>
        {
            return Err(format!("expected an integer of 64 bits in `{name}`, not `{number}`"));
        }
        _ => {}
    }
    Ok(())
}

/// The result of [`standardise`]. Unlike a `Value`, it offers an object only as a message. etcd has no maps and no
/// `google.protobuf.Any`, whose decoder would otherwise be compiled, with well over a thousand functions.
struct Standardised(Value);

impl Standardised {
    fn member((name, value): (String, Value)) -> (String, Self) {
        (name, Self(value))
    }
}

impl<'de> Deserializer<'de> for Standardised {
    type Error = serde_json::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> serde_json::Result<V::Value> {
        match self.0 {
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(value),
            Value::Number(number) => number.deserialize_any(visitor),
            Value::String(text) => visitor.visit_str(&text),
            Value::Array(list) => {
                visitor.visit_seq(SeqDeserializer::new(list.into_iter().map(Self)))
            }
            Value::Object(_) => Err(de::Error::invalid_type(Unexpected::Map, &visitor)),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> serde_json::Result<V::Value> {
        match self.0 {
            Value::Object(members) => {
                visitor.visit_map(MapDeserializer::new(members.into_iter().map(Self::member)))
            }
            other => Self(other).deserialize_any(visitor),
        }
    }

    /// No member is null.
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> serde_json::Result<V::Value> {
        visitor.visit_some(self)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct seq tuple tuple_struct struct enum identifier ignored_any
    }
}

impl IntoDeserializer<'_, serde_json::Error> for Standardised {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// A message that is decoded part by part while it is written. The tree of a whole list of small keys would be twenty
/// times as large as its encoding. Relies on prost, which keeps the elements of a list together.
struct Encoded(MessageDescriptor, Bytes);

impl Serialize for Encoded {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(message, encoded) = self;
        let decode = |part| DynamicMessage::decode(message.clone(), part).map_err(S::Error::custom);
        if message.fields().all(|field| field.kind().as_message().is_none()) {
            return decode(encoded.clone())?.serialize_with_options(serializer, &AS_ETCD);
        }
        let mut map = serializer.serialize_map(None)?;
        let mut rest = encoded.clone();
        while let Some((number, content)) = next_field(&mut rest.clone()) {
            let (mut part, mut ahead) = (rest.clone(), rest.clone());
            while next_field(&mut ahead).is_some_and(|(next, _)| next == number) {
                rest.clone_from(&ahead);
            }
            part.truncate(part.len() - rest.len());
            let Some(field) = message.get_field(number) else { continue };
            match field.kind() {
                Kind::Message(nested) if field.is_list() => {
                    map.serialize_entry(field.name(), &EncodedList(nested, part))?;
                }
                Kind::Message(nested) => {
                    map.serialize_entry(field.name(), &Encoded(nested, content))?;
                }
                _ => {
                    let json = decode(part)?
                        .serialize_with_options(serde_json::value::Serializer, &AS_ETCD);
                    let json = json.map_err(S::Error::custom)?;
                    map.serialize_entry(field.name(), &json[field.name()])?;
                }
            }
        }
        map.end()
    }
}

/// The type of the elements, and the encoded fields that hold them.
struct EncodedList(MessageDescriptor, Bytes);

impl Serialize for EncodedList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut rest = self.1.clone();
        let elements = std::iter::from_fn(|| next_field(&mut rest));
        serializer.collect_seq(elements.map(|(_, content)| Encoded(self.0.clone(), content)))
    }
}

struct Length(usize);

impl io::Write for Length {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn count_nested(message: &MessageDescriptor, mut encoded: Bytes, depth: usize) -> usize {
    let fields = std::iter::from_fn(|| next_field(&mut encoded)).take_while(|_| depth > 0);
    let counts = fields.filter_map(|(number, content)| {
        let kind = message.get_field(number)?.kind();
        Some(1 + count_nested(kind.as_message()?, content, depth - 1))
    });
    counts.sum()
}

/// Removes the first field, and returns its number, and its content if it has a length. `None` at the end, and if the
/// encoding is wrong.
pub fn next_field(encoded: &mut Bytes) -> Option<(u32, Bytes)> {
    if encoded.is_empty() {
        return None;
    }
    let (number, wire_type) = decode_key(encoded).ok()?;
    if wire_type != WireType::LengthDelimited {
        skip_field(wire_type, number, encoded, DecodeContext::default()).ok()?;
        return Some((number, Bytes::new()));
    }
    let length = usize::try_from(decode_varint(encoded).ok()?).ok()?;
    (length <= encoded.len()).then(|| (number, encoded.split_to(length)))
}
