//! The fields of all messages, from their descriptors.
//!
//! JSON is translated to and from encoded messages by this table, so that no code is generated for it, and no tree of
//! values is built that would be many times as large as its message.

use super::methods::{Method, ROUTES};
use crate::wire::FILE_DESCRIPTOR_SET;
use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// Messages that are nested more deeply cannot be decoded.
const DEPTH_MAX: usize = 100;

/// All messages and enums.
pub struct Schema {
    messages: Vec<Vec<Field>>,
    enums: Vec<EnumDescriptorProto>,
    /// The request and the response of each [`Method`].
    methods: Vec<(usize, usize)>,
}

/// One message type of a [`Schema`].
#[derive(Clone, Copy)]
pub struct Shape<'a> {
    pub(super) schema: &'a Schema,
    pub(super) fields: &'a [Field],
}

pub(super) struct Field {
    pub number: u32,
    pub name: String,
    /// The name in camelCase.
    pub json_name: String,
    pub kind: Kind,
    pub is_list: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Bool,
    Signed,
    Unsigned,
    /// A number in JSON, where those of 64 bits are strings.
    Unsigned32,
    Text,
    Bytes,
    Enum(usize),
    Message(usize),
}

/// Descriptors with their full names, such as `.etcdserverpb.Compare`.
#[derive(Default)]
struct Types<'a> {
    messages: Vec<(String, &'a DescriptorProto)>,
    enums: Vec<(String, &'a EnumDescriptorProto)>,
}

impl<'a> Types<'a> {
    fn add(
        &mut self,
        scope: &str,
        messages: &'a [DescriptorProto],
        enums: &'a [EnumDescriptorProto],
    ) {
        self.enums.extend(enums.iter().map(|it| (format!("{scope}.{}", it.name()), it)));
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type, &message.enum_type);
            self.messages.push((name, message));
        }
    }

    fn field(&self, field: &FieldDescriptorProto) -> Field {
        let kind = match field.r#type() {
            Type::Bool => Kind::Bool,
            Type::Int64 => Kind::Signed,
            Type::Uint64 => Kind::Unsigned,
            Type::Uint32 => Kind::Unsigned32,
            Type::String => Kind::Text,
            Type::Bytes => Kind::Bytes,
            Type::Enum => Kind::Enum(position(&self.enums, field.type_name())),
            Type::Message => Kind::Message(position(&self.messages, field.type_name())),
            other => panic!("no field of the API has the type {other:?}"),
        };
        let mut words = field.name().split('_');
        let mut json_name = words.next().unwrap_or_default().to_owned();
        for (first, rest) in words.filter_map(|word| word.split_at_checked(1)) {
            json_name.push_str(&first.to_ascii_uppercase());
            json_name.push_str(rest);
        }
        let (number, is_list) = (field.number().unsigned_abs(), field.label() == Label::Repeated);
        Field { number, name: field.name().to_owned(), json_name, kind, is_list }
    }
}

fn position<T>(named: &[(String, T)], name: &str) -> usize {
    named.iter().position(|(it, _)| it == name).expect("the descriptors are complete")
}

impl Default for Schema {
    fn default() -> Self {
        let files = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).expect("the build wrote them");
        let (mut types, mut calls) = (Types::default(), Vec::new());
        for file in &files.file {
            types.add(&format!(".{}", file.package()), &file.message_type, &file.enum_type);
            for service in &file.service {
                let path = format!("/{}.{}/", file.package(), service.name());
                calls.extend(service.method.iter().map(|it| (format!("{path}{}", it.name()), it)));
            }
        }
        let methods = ROUTES.iter().map(|route| {
            let call = calls[position(&calls, route.grpc_path)].1;
            let index = |name| position(&types.messages, name);
            (index(call.input_type()), index(call.output_type()))
        });
        let fields = |it: &DescriptorProto| -> Vec<Field> {
            it.field.iter().map(|field| types.field(field)).collect()
        };
        Self {
            messages: types.messages.iter().map(|(_, message)| fields(message)).collect(),
            enums: types.enums.iter().map(|(_, it)| EnumDescriptorProto::clone(it)).collect(),
            methods: methods.collect(),
        }
    }
}

impl Schema {
    pub fn request(&self, method: Method) -> Shape<'_> {
        self.message(self.methods[method as usize].0)
    }

    pub fn response(&self, method: Method) -> Shape<'_> {
        self.message(self.methods[method as usize].1)
    }

    pub(super) fn message(&self, index: usize) -> Shape<'_> {
        Shape { schema: self, fields: &self.messages[index] }
    }

    /// The names and numbers of an enum.
    pub(super) fn values(&self, index: usize) -> impl Iterator<Item = (&str, i64)> {
        self.enums[index].value.iter().map(|value| (value.name(), i64::from(value.number())))
    }
}

impl<'a> Shape<'a> {
    /// The number of messages within an encoded one. Each takes far more memory than its bytes once it is decoded.
    pub fn count_nested(self, encoded: &[u8]) -> usize {
        self.count_to_depth(encoded, DEPTH_MAX)
    }

    fn count_to_depth(self, mut encoded: &[u8], depth: usize) -> usize {
        let mut count = 0;
        while depth > 0
            && let Some(found) = self.next_field(&mut encoded)
        {
            if let Found {
                field: Some(Field { kind: Kind::Message(index), .. }), content, ..
            } = found
            {
                count += 1 + self.schema.message(*index).count_to_depth(content, depth - 1);
            }
        }
        count
    }

    /// Removes the first field from `encoded`. `None` at the end, and if the encoding is wrong.
    pub(super) fn next_field<'b>(self, encoded: &mut &'b [u8]) -> Option<Found<'a, 'b>> {
        if encoded.is_empty() {
            return None;
        }
        let (tag, wire_type) = decode_key(encoded).ok()?;
        let (number, length) = match wire_type {
            WireType::Varint => (decode_varint(encoded).ok()?, 0),
            WireType::LengthDelimited => (0, usize::try_from(decode_varint(encoded).ok()?).ok()?),
            WireType::SixtyFourBit => (0, 8),
            WireType::ThirtyTwoBit => (0, 4),
            WireType::StartGroup | WireType::EndGroup => (0, 0),
        };
        let rest: &'b [u8] = encoded;
        let (content, rest) = rest.split_at_checked(length)?;
        *encoded = rest;
        Some(Found { field: self.fields.iter().find(|it| it.number == tag), number, content })
    }
}

/// A field of an encoded message. Its value is either `number` or `content`.
pub(super) struct Found<'a, 'b> {
    /// `None` for an unknown one.
    pub field: Option<&'a Field>,
    pub number: u64,
    pub content: &'b [u8],
}
