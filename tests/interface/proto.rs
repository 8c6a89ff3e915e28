//! Names, numbers and types of the wire, from the compiled descriptors.

use crate::record::{self, Items};
use anyhow::Result;
use prost::Message as _;
use prost_types::field_descriptor_proto::Label;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorProto, FileDescriptorSet};

/// The descriptors of all public and internal files.
pub fn files() -> Result<Vec<FileDescriptorProto>> {
    Ok(FileDescriptorSet::decode(rangedb_proto::internal::v1::FILE_DESCRIPTOR_SET)?.file)
}

#[test]
fn no_public_name_or_number_disappears() -> Result<()> {
    record::check("proto", &items_of("rangedb.v1")?)
}

/// Processes of two releases exchange these messages during an upgrade, and Raft logs contain some of them.
#[test]
fn no_internal_name_or_number_disappears() -> Result<()> {
    record::check("proto-internal", &items_of("rangedb.internal.v1")?)
}

fn items_of(package: &str) -> Result<Items> {
    let mut items = Items::new();
    for file in files()?.iter().filter(|file| file.package() == package) {
        // Generated modules are named after the file.
        let messages = file.message_type.iter().map(DescriptorProto::name);
        let enums = file.enum_type.iter().map(EnumDescriptorProto::name);
        let names = messages.chain(enums).chain(file.service.iter().map(|it| it.name()));
        items.extend(names.map(|name| format!("{package}.{name} in {}", file.name())));
        file.message_type.iter().for_each(|message| add_message(&mut items, package, message));
        file.enum_type.iter().for_each(|values| add_enum(&mut items, package, values));
        for service in &file.service {
            for method in &service.method {
                let stream = |is_stream| if is_stream { "stream " } else { "" };
                items.insert(format!(
                    "{package}.{}/{}({}{}) returns ({}{})",
                    service.name(),
                    method.name(),
                    stream(method.client_streaming()),
                    method.input_type().trim_start_matches('.'),
                    stream(method.server_streaming()),
                    method.output_type().trim_start_matches('.'),
                ));
            }
        }
    }
    Ok(items)
}

fn add_message(items: &mut Items, scope: &str, message: &DescriptorProto) {
    let name = format!("{scope}.{}", message.name());
    for field in &message.field {
        let oneof = field.oneof_index.and_then(|index| usize::try_from(index).ok());
        let label = match oneof {
            _ if field.label() == Label::Repeated => "repeated ".to_owned(),
            _ if field.proto3_optional() => "optional ".to_owned(),
            Some(index) => format!("oneof {} ", message.oneof_decl[index].name()),
            None => String::new(),
        };
        let kind = match &field.type_name {
            Some(kind) => kind.trim_start_matches('.').to_owned(),
            None => field.r#type().as_str_name().trim_start_matches("TYPE_").to_lowercase(),
        };
        items.insert(format!("{name}.{} = {}: {label}{kind}", field.name(), field.number()));
    }
    for nested in &message.nested_type {
        items.insert(format!("{name}.{}", nested.name()));
        add_message(items, &name, nested);
    }
    message.enum_type.iter().for_each(|values| add_enum(items, &name, values));
}

fn add_enum(items: &mut Items, scope: &str, values: &EnumDescriptorProto) {
    for value in &values.value {
        items.insert(format!("{scope}.{}.{} = {}", values.name(), value.name(), value.number()));
    }
}
