//! Lists and objects as values. They stay JSON text, and only the level that is needed is taken apart.

use std::fmt;
use std::sync::Arc;

use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::{Fault, plain, unfit};
use crate::payload::Payload;
use crate::value::Value;

/// Maximum size of a value that is made, in bytes. It is the limit of all values.
pub(crate) const BYTES_MAX: usize = 64 << 20;
pub(crate) const TOO_LARGE: Fault = "the result would be larger than 64 MiB";
pub(super) const NOT_JSON: Fault = "the value is not JSON";

/// The fields of an object, in the order of the document.
pub(crate) type Fields = Vec<(Arc<str>, Value)>;

/// Return the text of a JSON value.
pub(super) fn json_of(value: &Value) -> Option<&[u8]> {
    match value {
        Value::Encoded(text, _, true) | Value::Json(text) => Some(text.trim_ascii_start()),
        _ => None,
    }
}

/// Return the type of a plain value: none, bool, number, text, bytes, list, object or other.
pub(crate) fn type_of(value: &Value) -> &'static str {
    match (value, json_of(value).and_then(<[u8]>::first)) {
        (Value::None, _) => "none",
        (Value::Bool(_), _) => "bool",
        (Value::Int(_) | Value::Float(_), _) => "number",
        (Value::Str(_), _) => "text",
        (Value::Bytes(_), _) => "bytes",
        (Value::List(_), _) | (_, Some(b'[')) => "list",
        (_, Some(b'{')) => "object",
        _ => "other",
    }
}

/// Return a part of a document as a value. Lists, objects and ints beyond 64 bits stay JSON.
pub(super) fn read(raw: &RawValue) -> Value {
    let text = raw.get();
    let scalar = match text.as_bytes().first() {
        Some(b'[' | b'{') => None,
        Some(b'n') => Some(Value::None),
        Some(first @ (b't' | b'f')) => Some(Value::Bool(*first == b't')),
        Some(b'"') if !text.contains('\\') => Some(Value::Str(text[1..text.len() - 1].into())),
        Some(b'"') => serde_json::from_str(text).ok().map(Value::Str),
        _ if text.contains(['.', 'e', 'E']) => {
            let float = text.parse().ok();
            float
                .filter(|float: &f64| float.is_finite())
                .map(Value::Float)
        }
        _ => text.parse().ok().map(Value::Int),
    };
    scalar.unwrap_or_else(|| Value::Json(Payload::copy(text.as_bytes())))
}

/// Return the items of a list.
pub(crate) fn items(list: &Value) -> Result<Vec<Value>, Fault> {
    if let Value::List(values) = list {
        return Ok(values.iter().map(plain).collect());
    }
    let raw: Option<Vec<&RawValue>> =
        json_of(list).and_then(|text| serde_json::from_slice(text).ok());
    Ok(raw
        .ok_or_else(|| unfit(list, "the value is not a list"))?
        .into_iter()
        .map(read)
        .collect())
}

/// Return the fields of an object.
pub(crate) fn fields(object: &Value) -> Result<Fields, Fault> {
    let read = |text| {
        serde_json::Deserializer::from_slice(text)
            .deserialize_map(InOrder)
            .ok()
    };
    json_of(object)
        .and_then(read)
        .ok_or_else(|| unfit(object, "the value is not an object"))
}

/// Return one field of an object, if it is there.
pub(crate) fn field<'a>(fields: &'a Fields, name: &str) -> Option<&'a Value> {
    fields
        .iter()
        .find(|field| *field.0 == *name)
        .map(|field| &field.1)
}

struct InOrder;

impl<'de> Visitor<'de> for InOrder {
    type Value = Fields;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Fields, A::Error> {
        let mut fields = Vec::new();
        while let Some((name, raw)) = map.next_entry()? {
            fields.push((name, read(raw)));
        }
        Ok(fields)
    }
}

/// Append a value as JSON.
pub(crate) fn write(value: &Value, to: &mut Vec<u8>) -> Result<(), Fault> {
    let written = match value.plain() {
        Value::None => serde_json::to_writer(&mut *to, &()),
        Value::Bool(truth) => serde_json::to_writer(&mut *to, truth),
        Value::Int(int) => serde_json::to_writer(&mut *to, int),
        Value::Float(float) if !float.is_finite() => return Err("JSON has no NaN and no infinity"),
        Value::Float(float) => serde_json::to_writer(&mut *to, float),
        Value::Str(text) => serde_json::to_writer(&mut *to, text),
        Value::List(values) => return write(&list(values.iter().cloned().map(Ok))?, to),
        // Another node can send `1,2` as a value, which would become two items of a list.
        Value::Encoded(text, _, true) if crate::json::check(text).is_err() => return Err(NOT_JSON),
        other => {
            to.extend_from_slice(json_of(other).ok_or("the value has no JSON form")?);
            Ok(())
        }
    };
    if written.is_err() || to.len() > BYTES_MAX {
        return Err(TOO_LARGE);
    }
    Ok(())
}

/// Make a JSON list. Stops at the first fault.
pub(crate) fn list(items: impl IntoIterator<Item = Result<Value, Fault>>) -> Result<Value, Fault> {
    let mut text = vec![b'['];
    for item in items {
        if text.len() > 1 {
            text.push(b',');
        }
        write(&item?, &mut text)?;
    }
    text.push(b']');
    Ok(Value::Json(text.into()))
}

/// Make a JSON object. The names must differ.
pub(crate) fn object(fields: &[(impl AsRef<str>, Value)]) -> Result<Value, Fault> {
    let mut text = vec![b'{'];
    for (name, value) in fields {
        if text.len() > 1 {
            text.push(b',');
        }
        serde_json::to_writer(&mut text, name.as_ref()).map_err(|_| TOO_LARGE)?;
        text.push(b':');
        write(value, &mut text)?;
    }
    text.push(b'}');
    Ok(Value::Json(text.into()))
}

/// Make an object in which later fields replace earlier ones of the same name, as in a `dict`.
pub(crate) fn merged(all: impl IntoIterator<Item = (Arc<str>, Value)>) -> Result<Value, Fault> {
    let (mut fields, mut places) = (Fields::new(), std::collections::BTreeMap::new());
    for (name, value) in all {
        let place = *places.entry(name.clone()).or_insert(fields.len());
        match fields.get_mut(place) {
            Some(field) => field.1 = value,
            None => fields.push((name, value)),
        }
    }
    object(&fields)
}

/// Whether two lists or two objects are equal. The order of fields does not matter.
pub(super) fn equal(a: &Value, b: &Value) -> bool {
    // The check limits the depth, and with it the recursion.
    let sound = |value| json_of(value).is_none_or(|text| crate::json::check(text).is_ok());
    if type_of(a) != type_of(b) || !sound(a) || !sound(b) {
        return false;
    }
    if let (Ok(a), Ok(b)) = (items(a), items(b)) {
        return a.len() == b.len() && a.iter().zip(&b).all(|(a, b)| super::ops::equal(a, b));
    }
    let (Ok(mut left), Ok(mut right)) = (fields(a), fields(b)) else {
        return json_of(a).is_some() && json_of(a) == json_of(b);
    };
    for side in [&mut left, &mut right] {
        side.sort_by(|a, b| a.0.cmp(&b.0));
    }
    let mut pairs = left.iter().zip(&right);
    left.len() == right.len() && pairs.all(|(a, b)| a.0 == b.0 && super::ops::equal(&a.1, &b.1))
}
