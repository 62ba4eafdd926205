//! JSON objects whose keys are not known beforehand.

use std::fmt;

use serde::de::{self, Deserialize, Deserializer, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use super::Text;
use crate::service::Error;
use crate::service::error::clip;
use crate::service::inflight::account::{charge, reserve};

/// A key in the table that finds duplicates, including the growth of that table.
const KEY_BYTES: usize = 128;
/// An element or member of a `Value`, including the growth of its container.
const NODE_BYTES: usize = 160;
/// The first allocation of an object in a `Value`.
const MAP_BYTES: usize = 768;

/// The members of an object in order, with their values unparsed. Duplicate keys are an error.
#[derive(Debug, Default)]
pub(crate) struct Members<'a>(pub(crate) Vec<(Text<'a>, &'a RawValue)>);

impl<'a> Members<'a> {
    pub(crate) fn get(&self, key: &str) -> Option<&'a RawValue> {
        self.0.iter().find(|(name, _)| name.as_str() == key).map(|(_, value)| *value)
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Members<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct MembersVisitor;
        impl<'de> Visitor<'de> for MembersVisitor {
            type Value = Members<'de>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }
            fn visit_map<A: de::MapAccess<'de>>(self, mut map: A) -> Result<Members<'de>, A::Error> {
                let mut members = Vec::new();
                // A body may hold millions of keys: each is looked up, never searched for.
                let mut known = hashbrown::HashSet::new();
                while let Some(key) = map.next_key::<Text<'de>>()? {
                    let charged = charge(KEY_BYTES + key.0.len()).and_then(|()| reserve(&mut members, 1));
                    charged.map_err(de::Error::custom)?;
                    let name = clip(key.as_str(), 100);
                    if !known.insert(key.0.clone()) {
                        return Err(de::Error::custom(format_args!("{name} is there twice")));
                    }
                    let value = map
                        .next_value()
                        .map_err(|error| de::Error::custom(format_args!("{name}: {error}")))?;
                    members.push((key, value));
                }
                Ok(Members(members))
            }
        }
        deserializer.deserialize_map(MembersVisitor)
    }
}

/// Like [`Members`], with parsed values.
#[derive(Debug, Default)]
pub(crate) struct Object(pub(crate) Vec<(String, Value)>);

impl Object {
    pub(crate) fn get(&self, key: &str) -> Option<&Value> {
        self.0.iter().find(|(name, _)| name == key).map(|(_, value)| value)
    }
}

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (Members(members), mut object) = (Members::deserialize(deserializer)?, Vec::new());
        reserve(&mut object, members.len()).map_err(de::Error::custom)?;
        for (key, raw) in members {
            let named = |error| de::Error::custom(format_args!("{}: {error}", clip(key.as_str(), 100)));
            let value = tree(raw).map_err(named)?;
            object.push((key.0.into_owned(), value));
        }
        Ok(Object(object))
    }
}

/// Parses a part of a request as a `Value`, which can take a hundred times its text.
///
/// # Errors
/// The rejection of the charge, or `bad_body` for a number or string that `Value` cannot hold.
pub(crate) fn tree(raw: &RawValue) -> Result<Value, Error> {
    let text = raw.get();
    let node_bytes = |byte| match byte {
        b',' | b'[' => NODE_BYTES,
        b'{' => MAP_BYTES,
        _ => 0,
    };
    let nodes = if text.starts_with(['[', '{']) { text.bytes().map(node_bytes).sum() } else { 0 };
    // Its strings, and the copies that unescaping them or quoting the value in an error makes.
    charge(nodes + 4 * text.len())?;
    serde_json::from_str(text).map_err(|error| {
        // The position is relative to the value, and would mislead.
        let text = error.to_string();
        Error::bad_body(text.rsplit_once(" at line ").map_or(&*text, |(cause, _)| cause))
    })
}
