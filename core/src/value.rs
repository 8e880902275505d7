//! Values that operators exchange. They are decoded only when an operator needs them.

pub mod object;
pub mod translation;

use std::cmp::Ordering;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::event::Event;
use crate::number::Number;
use crate::payload::Payload;
use object::Object;
use translation::translated;

/// Why an expression or a stage has no value for an item.
pub type Fault = &'static str;

/// One step of a path into a JSON document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathSegment {
    /// A key of an object.
    Name(String),
    /// An index of an array, from 0.
    Place(usize),
}

/// How the values of a route are encoded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Codec {
    /// The engine cannot decode the values. The caller's schema does.
    #[default]
    Foreign,
    /// Bytes, unchanged.
    Bytes,
    /// IEEE 754 binary64, little-endian.
    Float,
    /// Two's complement, 64 bits, little-endian.
    Int,
    /// One byte, 0 or 1.
    Bool,
    /// UTF-8.
    Str,
    /// A JSON document. The engine can read its fields, and the caller checks its structure.
    Json,
}

impl Codec {
    /// Return the codec for a kind of schema.
    pub fn named(kind: &str) -> Self {
        match kind {
            "bytes" => Self::Bytes,
            "float" => Self::Float,
            "int" => Self::Int,
            "bool" => Self::Bool,
            "str" => Self::Str,
            "json" => Self::Json,
            _ => Self::Foreign,
        }
    }
}

/// A value that operators process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Value {
    /// No value, such as the missing side of a join.
    #[default]
    None,
    /// A float.
    Float(f64),
    /// An integer.
    Int(i64),
    /// A bool.
    Bool(bool),
    /// Text.
    Str(Arc<str>),
    /// Bytes of the `bytes` schema.
    Bytes(Payload),
    /// A JSON document that an operator created.
    Json(Payload),
    /// The encoded value of an event. The route with this index has the schema that decodes it.
    Encoded(Payload, u32, bool),
    /// Several values, such as the contents of a window or the sides of a join.
    List(Arc<[Value]>),
    /// An event with its envelope, and the codec and index of its route.
    Event(Arc<Event>, Codec, u32),
    /// An object of the caller.
    Object(Object),
    /// Only the metadata of the event was sent. An operator that needs the value fails.
    Gone,
    /// The unopened lazy payload of this event. Operators can pass it on, and the caller fetches it for its functions.
    Lazy(Arc<Event>),
    /// The same, after the caller has checked that it has the schema of the route that it is sent to.
    Forwarded(Arc<Event>),
}

impl From<Number> for Value {
    fn from(number: Number) -> Self {
        match number {
            Number::Int(int) => Self::Int(int),
            Number::Float(float) => Self::Float(float),
        }
    }
}

/// In place of the index of a route: the payload was encoded for the route that it is sent to.
const ANY_ROUTE: u32 = u32::MAX;
/// The same, but the caller has yet to validate the payload with the schema of that route.
pub const UNVALIDATED: u32 = u32::MAX - 1;

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Value::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Value::deserialize(deserializer).map(translated)
    }
}

impl Value {
    /// Let it refer to the routes of another graph, which has each at the index in a list.
    pub(crate) fn reroute(&mut self, routes: &[Option<usize>]) {
        match self {
            Self::Encoded(_, route, _) | Self::Event(_, _, route) => {
                let other = routes.get(*route as usize).copied().flatten();
                *route = other.map_or(*route, |index| index as u32);
            }
            Self::List(values) => {
                let values = Arc::make_mut(values).iter_mut();
                values.for_each(|value| value.reroute(routes));
            }
            _ => {}
        }
    }

    /// Make a text.
    pub fn text(text: &str) -> Self {
        Self::Str(text.into())
    }

    /// Make an int from a size or an index.
    pub fn count(count: usize) -> Self {
        Self::Int(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// Make a result that is already encoded for its route.
    pub fn encoded(payload: Payload) -> Self {
        Self::Encoded(payload, ANY_ROUTE, false)
    }

    /// Return the value that operators use.
    pub fn plain(&self) -> &Self {
        match self {
            Self::Object(object) => object.plain().unwrap_or(self),
            _ => self,
        }
    }

    /// Return the value of an event. Other values are returned unchanged.
    #[must_use]
    pub fn open(&self) -> Self {
        match self {
            Self::Event(event, codec, route) => Self::of(event, *codec, *route as usize),
            _ => self.clone(),
        }
    }

    /// Return the value of an event on a route.
    #[inline]
    pub fn of(event: &Event, codec: Codec, route: usize) -> Self {
        if event.is_lazy() {
            return Self::Lazy(Arc::new(event.clone()));
        }
        Self::decode(codec, event.payload.as_ref(), route)
    }

    /// Return the value for an event that is copied to a route with the same schema. Only a lazy payload needs one.
    #[inline]
    pub fn forwarded(event: &Event) -> Self {
        if event.is_lazy() {
            return Self::Forwarded(Arc::new(event.clone()));
        }
        Self::None
    }

    /// Decode a payload of a route.
    pub fn decode(codec: Codec, payload: Option<&Payload>, route: usize) -> Self {
        let Some(payload) = payload else {
            return Self::Gone;
        };
        let eight = || <[u8; 8]>::try_from(&payload[..]);
        let encoded = || Self::Encoded(payload.clone(), route as u32, codec == Codec::Json);
        match codec {
            Codec::Float => eight().map_or_else(
                |_| encoded(),
                |eight| Self::Float(f64::from_le_bytes(eight)),
            ),
            Codec::Int => {
                eight().map_or_else(|_| encoded(), |eight| Self::Int(i64::from_le_bytes(eight)))
            }
            Codec::Bool => match payload[..] {
                [byte @ (0 | 1)] => Self::Bool(byte == 1),
                _ => encoded(),
            },
            Codec::Str => std::str::from_utf8(payload)
                .map_or_else(|_| encoded(), |text| Self::Str(text.into())),
            Codec::Bytes => Self::Bytes(payload.clone()),
            Codec::Json | Codec::Foreign => encoded(),
        }
    }

    /// Encode the value for a route with this codec. Returns None if only the caller can do that.
    pub fn encode(&self, codec: Codec, route: usize) -> Option<Payload> {
        #[allow(clippy::cast_precision_loss, reason = "checked to be exact")]
        match (codec, self.plain()) {
            (_, Self::Encoded(payload, of, _)) if *of as usize == route || *of == ANY_ROUTE => {
                Some(payload.clone())
            }
            (Codec::Float, Self::Float(float)) => Some(Payload::eight(float.to_le_bytes())),
            (Codec::Float, Self::Int(int)) if int.unsigned_abs() <= 1 << 53 => {
                Some(Payload::eight((*int as f64).to_le_bytes()))
            }
            (Codec::Int, Self::Int(int)) => Some(Payload::eight(int.to_le_bytes())),
            (Codec::Bool, Self::Bool(truth)) => Some(Payload::copy(&[u8::from(*truth)])),
            (Codec::Str, Self::Str(text)) => Some(Payload::copy(text.as_bytes())),
            (Codec::Bytes, Self::Bytes(bytes)) => Some(bytes.clone()),
            // The engine replaces this with a reference when it builds the event.
            (_, Self::Forwarded(_)) => Some(Payload::copy(&[])),
            _ => None,
        }
    }

    /// Return the value as a number, if it is one.
    pub fn numeric(&self) -> Option<Number> {
        match self.plain() {
            Self::Float(float) => Some(Number::Float(*float)),
            Self::Int(int) => Some(Number::Int(*int)),
            _ => None,
        }
    }

    /// Return the nearest float, if the value is a number.
    pub fn number(&self) -> Option<f64> {
        self.numeric().map(Number::float)
    }

    /// Whether it is None or NaN, which aggregates leave out.
    pub fn is_missing(&self) -> bool {
        match self.plain() {
            Self::None => true,
            Self::Float(float) => float.is_nan(),
            _ => false,
        }
    }

    /// Whether both values are the same. Here, NaN equals NaN, so that `distinct` treats it as unchanged.
    pub fn same(&self, other: &Self) -> bool {
        #[allow(clippy::float_cmp, reason = "the same value, not a near one")]
        match (self.plain(), other.plain()) {
            (Self::Float(a), Self::Float(b)) => a == b || (a.is_nan() && b.is_nan()),
            (Self::Object(a), Self::Object(b)) => a.same(b),
            (Self::None, Self::None) => true,
            (Self::Encoded(a, ..) | Self::Json(a), Self::Encoded(b, ..) | Self::Json(b)) => a == b,
            (Self::List(a), Self::List(b)) => {
                a.len() == b.len() && a.iter().zip(b.iter()).all(|(a, b)| a.same(b))
            }
            _ => self.order(other) == Some(Ordering::Equal),
        }
    }

    /// Compare both values. Returns None if they cannot be compared.
    pub fn order(&self, other: &Self) -> Option<Ordering> {
        match (self.plain(), other.plain()) {
            (Self::Int(a), Self::Int(b)) => Some(a.cmp(b)),
            (Self::Bool(a), Self::Bool(b)) => Some(a.cmp(b)),
            (Self::Str(a), Self::Str(b)) => Some(a.cmp(b)),
            (Self::Bytes(a), Self::Bytes(b)) => Some(a[..].cmp(&b[..])),
            _ => self.numeric()?.compare(other.numeric()?),
        }
    }

    /// Return the text that assigns the value to a partition.
    pub fn key(&self) -> Option<Arc<str>> {
        match self.plain() {
            Self::Str(text) => Some(text.clone()),
            Self::Int(int) => Some(int.to_string().into()),
            Self::Bool(truth) => Some(if *truth { "true" } else { "false" }.into()),
            Self::Float(float) => Some(float.to_string().into()),
            _ => None,
        }
    }
}
