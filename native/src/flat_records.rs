//! Reads JSON objects whose fields are scalars, without creating Python objects.
//!
//! Invariant: it accepts only what passes `json::check`. It also refuses some valid objects, which the caller then
//! leaves to the library of the schema.

use std::borrow::Cow;
use std::fmt;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use serde::de::{self, Deserialize, Deserializer, MapAccess, Visitor};

/// A larger number may have been written as an integer beyond 64 bits.
const FLOAT_MAX: f64 = 9e18;

/// The value of a field.
#[derive(Clone)]
pub(crate) enum Cell<'a> {
    Missing,
    Null,
    Bool(bool),
    Int(i64),
    Float(f64),
    Text(Cow<'a, str>),
}

struct CellVisitor;

impl<'a> Visitor<'a> for CellVisitor {
    type Value = Cell<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a scalar")
    }

    fn visit_unit<E>(self) -> Result<Cell<'a>, E> {
        Ok(Cell::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Cell<'a>, E> {
        Ok(Cell::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Cell<'a>, E> {
        Ok(Cell::Int(value))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Cell<'a>, E> {
        value.try_into().map(Cell::Int).map_err(E::custom)
    }

    fn visit_f64<E>(self, value: f64) -> Result<Cell<'a>, E> {
        Ok(Cell::Float(value))
    }

    fn visit_borrowed_str<E>(self, value: &'a str) -> Result<Cell<'a>, E> {
        Ok(Cell::Text(value.into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Cell<'a>, E> {
        Ok(Cell::Text(value.to_owned().into()))
    }
}

impl<'a> Deserialize<'a> for Cell<'a> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(CellVisitor)
    }
}

/// A scalar type of JSON Schema.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Boolean,
    Integer,
    Number,
    String,
}

impl FromPyObject<'_, '_> for Kind {
    type Error = PyErr;

    fn extract(name: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        match name.extract()? {
            "boolean" => Ok(Self::Boolean),
            "integer" => Ok(Self::Integer),
            "number" => Ok(Self::Number),
            "string" => Ok(Self::String),
            other => Err(PyValueError::new_err(format!("unknown type {other}"))),
        }
    }
}

/// The name of a field in JSON, its type, and whether it may be null.
#[derive(FromPyObject)]
pub(crate) struct FlatField(String, pub(crate) Kind, bool);

impl FlatField {
    #[allow(clippy::cast_precision_loss, reason = "as `float` does")]
    fn typed<'a>(&self, cell: Cell<'a>) -> Option<Cell<'a>> {
        match (self.1, &cell) {
            (_, Cell::Null) => self.2.then_some(cell),
            (Kind::Number, Cell::Int(int)) => Some(Cell::Float(*int as f64)),
            (Kind::Number, Cell::Float(float)) => (float.abs() < FLOAT_MAX).then_some(cell),
            (Kind::Boolean, Cell::Bool(_))
            | (Kind::Integer, Cell::Int(_))
            | (Kind::String, Cell::Text(_)) => Some(cell),
            _ => None,
        }
    }
}

struct RecordVisitor<'f, 'a>(&'f [FlatField], &'f mut [Cell<'a>]);

impl<'a> Visitor<'a> for RecordVisitor<'_, 'a> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a record")
    }

    fn visit_map<M: MapAccess<'a>>(self, mut members: M) -> Result<(), M::Error> {
        let Self(fields, cells) = self;
        let unusual = || de::Error::custom("not as declared");
        let mut next = 0;
        while let Some(name) = members.next_key::<&str>()? {
            // The fields are usually in the declared order.
            let mut places = (next..fields.len()).chain(0..next);
            let at = places.find(|at| fields[*at].0 == name);
            let at = at.filter(|at| matches!(cells[*at], Cell::Missing));
            let at = at.ok_or_else(unusual)?;
            cells[at] = fields[at]
                .typed(members.next_value()?)
                .ok_or_else(unusual)?;
            next = at + 1;
        }
        Ok(())
    }
}

/// Put the value of each field into `cells`. Return None unless the data is an object with only these fields.
pub(crate) fn read<'a>(
    fields: &[FlatField],
    data: &'a [u8],
    cells: &mut Vec<Cell<'a>>,
) -> Option<()> {
    cells.clear();
    cells.resize(fields.len(), Cell::Missing);
    let mut json = serde_json::Deserializer::from_str(std::str::from_utf8(data).ok()?);
    json.deserialize_map(RecordVisitor(fields, cells)).ok()?;
    json.end().ok()
}
