//! Compares the schema with the released one, to find the types that `schema` cannot share with `pb`.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};

use crate::{PACKAGE, Result};

/// The name of each request's reply.
pub(crate) type Replies<'a> = BTreeMap<&'a str, &'a str>;

/// What has become of the released types.
pub(crate) struct Growth {
    /// The messages and enums that both modules share.
    pub(crate) unchanged: BTreeSet<String>,
    /// The messages that have gained a field, or that contain or are answered by a type that has grown.
    pub(crate) grown_messages: Vec<String>,
}

impl Growth {
    /// Fails if the schema has changed other than by growing.
    pub(crate) fn between(
        released: &FileDescriptorSet,
        current: &FileDescriptorSet,
        replies: &Replies<'_>,
    ) -> Result<Self> {
        let mut unchanged = BTreeSet::new();
        for old in enums(released) {
            let new = enums(current).find(|new| new.name == old.name);
            if !has_grown(old.name(), &old.value, new.map(|new| &new.value[..]))? {
                unchanged.insert(old.name().to_owned());
            }
        }
        for old in messages(released) {
            let new = messages(current).find(|new| new.name == old.name);
            if !has_grown(old.name(), &fields(old), new.map(fields).as_deref())? {
                unchanged.insert(old.name().to_owned());
            }
        }
        while let Some(affected) = messages(released).find(|message| {
            unchanged.contains(message.name())
                && !used_types(message, replies).all(|name| unchanged.contains(name))
        }) {
            unchanged.remove(affected.name());
        }
        let names = messages(released).map(|message| message.name().to_owned());
        let grown_messages = names.filter(|name| !unchanged.contains(name)).collect();
        Ok(Self { unchanged, grown_messages })
    }
}

fn has_grown<T: PartialEq>(name: &str, old: &[T], new: Option<&[T]>) -> Result<bool> {
    match new {
        Some(new) if old.iter().all(|member| new.contains(member)) => Ok(new.len() > old.len()),
        _ => {
            Err(format!("{name} is released: add fields or values to it, but change and remove none").into())
        }
    }
}

/// Describes each field as a peer sees it. A `oneof` is named, because its index changes when another is added.
fn fields(message: &DescriptorProto) -> Vec<impl PartialEq> {
    let described = message.field.iter().map(|field| {
        let oneof = field.oneof_index.and_then(|index| message.oneof_decl.get(usize::try_from(index).ok()?));
        (field.name(), field.number(), field.label(), field.r#type(), field.type_name(), oneof)
    });
    described.collect()
}

fn used_types<'a>(message: &'a DescriptorProto, replies: &Replies<'a>) -> impl Iterator<Item = &'a str> {
    let contained = message.field.iter().filter_map(|field| field.type_name().strip_prefix(PACKAGE));
    contained.chain(replies.get(message.name()).copied())
}

fn messages(schema: &FileDescriptorSet) -> impl Iterator<Item = &DescriptorProto> {
    schema.file.iter().flat_map(|file| &file.message_type)
}

fn enums(schema: &FileDescriptorSet) -> impl Iterator<Item = &EnumDescriptorProto> {
    schema.file.iter().flat_map(|file| &file.enum_type)
}
