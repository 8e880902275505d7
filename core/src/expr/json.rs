//! Reads one field of a JSON document without parsing the whole document.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::{Fault, MISSING, PathSegment, document};
use crate::value::Value;

/// Return the value at a path. A missing field is a fault.
pub(super) fn find(text: &[u8], path: &[PathSegment]) -> Result<Value, Fault> {
    let mut reader = serde_json::Deserializer::from_slice(text);
    match Path(path).deserialize(&mut reader) {
        Ok(Some(value)) => Ok(value),
        Ok(None) => Err(MISSING),
        Err(_) => Err(document::NOT_JSON),
    }
}

struct Path<'a>(&'a [PathSegment]);

impl<'de> DeserializeSeed<'de> for Path<'_> {
    type Value = Option<Value>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        if self.0.is_empty() {
            return serde::Deserialize::deserialize(deserializer)
                .map(|raw| Some(document::read(raw)));
        }
        deserializer.deserialize_any(self)
    }
}

/// Compares a key with the start of a path, without copying it. If they match, it returns the rest of the path.
struct Name<'a>(&'a [PathSegment]);

impl<'de, 'a> DeserializeSeed<'de> for Name<'a> {
    type Value = Option<Path<'a>>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'a> Visitor<'_> for Name<'a> {
    type Value = Option<Path<'a>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        Ok(match self.0 {
            [PathSegment::Name(wanted), rest @ ..] if *wanted == *name => Some(Path(rest)),
            _ => None,
        })
    }
}

/// A scalar before the end of the path means that the field is missing.
macro_rules! scalar {
    ($name:ident, $kind:ty) => {
        fn $name<E>(self, _: $kind) -> Result<Self::Value, E> {
            Ok(None)
        }
    };
}

impl<'de> Visitor<'de> for Path<'_> {
    type Value = Option<Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    scalar!(visit_bool, bool);
    scalar!(visit_i64, i64);
    scalar!(visit_u64, u64);
    scalar!(visit_f64, f64);
    scalar!(visit_str, &str);

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        while let Some(rest) = map.next_key_seed(Name(self.0))? {
            match rest {
                Some(rest) => found = map.next_value_seed(rest)?,
                None => {
                    map.next_value::<IgnoredAny>()?;
                }
            }
        }
        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let (mut found, mut at) = (None, 0);
        loop {
            let here = match self.0.split_first() {
                Some((PathSegment::Place(wanted), rest)) if *wanted == at => Some(rest),
                _ => None,
            };
            match here {
                Some(rest) => match list.next_element_seed(Path(rest))? {
                    Some(value) => found = value,
                    None => return Ok(found),
                },
                None => {
                    if list.next_element::<IgnoredAny>()?.is_none() {
                        return Ok(found);
                    }
                }
            }
            at += 1;
        }
    }
}
