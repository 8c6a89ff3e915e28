//! The public items of the Rust client, from its source: what `lib.rs` exports, with fields, variants, methods and
//! implemented traits. The generated messages are those of the module `proto`.

use crate::record::{self, Items, in_repository};
use anyhow::{Context as _, Result};
use quote::ToTokens;
use std::collections::BTreeMap;
use std::path::Path;
use syn::{Attribute, Fields, FnArg, ImplItem, Item, ItemImpl, Signature, TraitItem, UseTree};
use syn::{Type, Visibility};

/// The exported names by the names of their definitions.
type Exports = BTreeMap<String, String>;

#[test]
fn no_item_of_the_rust_client_disappears() -> Result<()> {
    let source = in_repository("client/rust/src");
    let (mut own, mut types) = (Exports::new(), Exports::new());
    for item in parse(&source.join("lib.rs"))? {
        match &item {
            Item::Use(import) if is_public(&import.vis) => {
                let is_foreign = text(&import.tree).starts_with("rangedb_types::");
                add_exports(if is_foreign { &mut types } else { &mut own }, &import.tree, &source)?;
            }
            item => own.extend(public_name(item).map(|name| (name.clone(), name))),
        }
    }
    let mut items: Items = own.values().chain(types.values()).cloned().collect();
    for (folder, exports) in [(source, own), (in_repository("common/types/src"), types)] {
        parse(&folder)?.iter().for_each(|item| add_item(&mut items, item, &exports));
    }
    record::check("rust-client", &items)
}

/// The items of a file, or of all files below a folder.
fn parse(path: &Path) -> Result<Vec<Item>> {
    let mut items = Vec::new();
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            items.extend(parse(&entry?.path())?);
        }
    } else if path.extension().is_some_and(|ending| ending == "rs") {
        let file = syn::parse_file(&std::fs::read_to_string(path)?);
        items = file.with_context(|| path.display().to_string())?.items;
    }
    Ok(items)
}

fn add_exports(exports: &mut Exports, tree: &UseTree, folder: &Path) -> Result<()> {
    match tree {
        UseTree::Path(path) => add_exports(exports, &path.tree, &folder.join(text(&path.ident)))?,
        UseTree::Name(name) => exports.extend([(text(&name.ident), text(&name.ident))]),
        UseTree::Rename(name) => exports.extend([(text(&name.ident), text(&name.rename))]),
        UseTree::Group(group) => {
            group.items.iter().try_for_each(|tree| add_exports(exports, tree, folder))?;
        }
        UseTree::Glob(_) => {
            let module = parse(&folder.with_extension("rs"))?;
            exports.extend(module.iter().filter_map(public_name).map(|name| (name.clone(), name)));
        }
    }
    Ok(())
}

const fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

fn public_name(item: &Item) -> Option<String> {
    let (visibility, name) = match item {
        Item::Const(it) => (&it.vis, &it.ident),
        Item::Enum(it) => (&it.vis, &it.ident),
        Item::Fn(it) => (&it.vis, &it.sig.ident),
        Item::Mod(it) => (&it.vis, &it.ident),
        Item::Struct(it) => (&it.vis, &it.ident),
        Item::Trait(it) => (&it.vis, &it.ident),
        Item::Type(it) => (&it.vis, &it.ident),
        _ => return None,
    };
    is_public(visibility).then(|| name.to_string())
}

fn add_item(items: &mut Items, item: &Item, exports: &Exports) {
    if let Item::Impl(block) = item {
        return add_impl(items, block, exports);
    }
    // A variable of the environment is an interface even if its constant is private.
    if let Item::Const(constant) = item
        && let Some(name) = text(&constant.expr).strip_prefix("\"RANGEDB_")
    {
        items.insert(format!("variable RANGEDB_{}", name.trim_end_matches('"')));
    }
    let Some(name) = public_name(item).and_then(|name| exports.get(&name)) else { return };
    match item {
        Item::Struct(it) => {
            add_derives(items, name, &it.attrs);
            add_fields(items, name, &it.fields, is_public);
        }
        Item::Enum(it) => {
            add_derives(items, name, &it.attrs);
            for variant in &it.variants {
                let path = format!("{name}::{}", variant.ident);
                add_fields(items, &path, &variant.fields, |_| true);
                items.insert(path);
            }
        }
        Item::Trait(it) => {
            for member in &it.items {
                if let TraitItem::Fn(method) = member {
                    items.insert(format!("{name}::{}", signature(&method.sig)));
                }
            }
        }
        Item::Fn(it) => items.extend([signature(&it.sig)]),
        Item::Type(it) => items.extend([format!("{name} = {}", text(&it.ty))]),
        _ => {}
    }
}

fn add_impl(items: &mut Items, block: &ItemImpl, exports: &Exports) {
    let Type::Path(own) = &*block.self_ty else { return };
    // A longer path, such as `v1::ChangeKind`, names a type of another crate.
    let name = own.path.segments.first().and_then(|first| exports.get(&text(&first.ident)));
    let Some(name) = name else { return };
    let implemented = block.trait_.as_ref().and_then(|(_, path, _)| path.segments.last());
    items.extend(implemented.map(|implemented| format!("{name}: {}", text(implemented))));
    items.extend(block.items.iter().filter_map(|member| match member {
        ImplItem::Fn(it) if is_public(&it.vis) => Some(format!("{name}::{}", signature(&it.sig))),
        ImplItem::Const(it) if is_public(&it.vis) => Some(format!("{name}::{}", it.ident)),
        ImplItem::Type(it) => Some(format!("{name}::{} = {}", it.ident, text(&it.ty))),
        _ => None,
    }));
}

fn add_derives(items: &mut Items, name: &str, attributes: &[Attribute]) {
    let derives = attributes.iter().filter(|attribute| attribute.path().is_ident("derive"));
    for list in derives.filter_map(|attribute| attribute.meta.require_list().ok()) {
        let traits = text(&list.tokens);
        let traits = traits.split(',').filter_map(|path| path.trim().rsplit("::").next());
        items.extend(traits.filter(|it| !it.is_empty()).map(|it| format!("{name}: {it}")));
    }
}

fn add_fields(items: &mut Items, path: &str, fields: &Fields, is_open: fn(&Visibility) -> bool) {
    for (index, field) in fields.iter().enumerate().filter(|(_, field)| is_open(&field.vis)) {
        let name = field.ident.as_ref().map_or_else(|| index.to_string(), text);
        items.insert(format!("{path}.{name}: {}", text(&field.ty)));
    }
}

/// A function without the names of its arguments, which no caller depends on.
fn signature(function: &Signature) -> String {
    let arguments = function.inputs.iter().map(|argument| match argument {
        FnArg::Receiver(receiver) if receiver.reference.is_none() => "self".to_owned(),
        FnArg::Receiver(receiver) => text(receiver),
        FnArg::Typed(argument) => text(&argument.ty),
    });
    let parts = [
        format!("{}({})", function.ident, arguments.collect::<Vec<_>>().join(", ")),
        text(&function.asyncness),
        text(&function.output),
        text(&function.generics.where_clause).trim_end_matches(',').to_owned(),
    ];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")
}

/// Tokens with about the spaces that source code has.
fn text(tokens: &impl ToTokens) -> String {
    let mut text = tokens.to_token_stream().to_string();
    for spaced in [" ::", ":: ", " <", "< ", " >", " ,", "& ", " :"] {
        text = text.replace(spaced, spaced.trim());
    }
    text
}
