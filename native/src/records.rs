//! Encodes and decodes the values of a JSON schema without Python code of ours.
//!
//! A value whose parts all have exactly their declared types needs no further check, so it is encoded once. All other
//! values, and all errors, are left to the schema. `schema/exact_types.py` describes the types.
//!
//! Invariant: the bytes are those that msgspec writes. It is slow at dataclasses, so these are taken apart here.

use std::ops::Range;

use meshfold_core::json;
use meshfold_core::payload::Payload;
use pyo3::exceptions::PyValueError;
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple};
use serde::Serialize;

use crate::flat_records::{self, Cell, FlatField};

/// Longer values are left to the schema, which knows their limit.
const BYTES_MAX: usize = 1 << 20;
const BYTES_USUAL: usize = 512;
/// Floats of these sizes have no exponent, which the libraries write differently.
const PLAIN_FLOATS: Range<f64> = 1e-4..1e15;

/// A type without subclasses and conversions.
enum Exact {
    /// An int of 64 bits.
    Int,
    /// A finite float.
    Float,
    /// Any instance of the class.
    Class(Py<PyAny>),
    /// An instance of the class, with these attributes.
    Record(Py<PyAny>, Vec<Field>),
    /// The same for a class whose JSON has exactly these attributes, in order.
    Dataclass(Py<PyAny>, Vec<Field>),
    Union(Vec<Exact>),
    List(Box<Exact>),
    /// A dict whose keys are texts.
    Dict(Box<Exact>),
    Tuple(Vec<Exact>),
}

struct Field {
    name: Py<PyString>,
    /// The name in JSON, with its colon.
    label: Vec<u8>,
    exact: Exact,
}

impl Exact {
    fn parse(description: &Bound<'_, PyAny>) -> PyResult<Self> {
        let (kind, detail): (String, Bound<'_, PyAny>) = description.extract()?;
        let parts = || -> PyResult<Vec<Self>> {
            detail.try_iter()?.map(|part| Self::parse(&part?)).collect()
        };
        Ok(match kind.as_str() {
            "int" => Self::Int,
            "float" => Self::Float,
            "class" => Self::Class(detail.unbind()),
            "record" => Self::parse_record(&detail, Self::Record)?,
            "dataclass" => Self::parse_record(&detail, Self::Dataclass)?,
            "union" => Self::Union(parts()?),
            "list" => Self::List(Box::new(Self::parse(&detail)?)),
            "dict" => Self::Dict(Box::new(Self::parse(&detail)?)),
            "tuple" => Self::Tuple(parts()?),
            _ => return Err(PyValueError::new_err(format!("unknown type {kind}"))),
        })
    }

    fn parse_record(
        detail: &Bound<'_, PyAny>,
        kind: fn(Py<PyAny>, Vec<Field>) -> Self,
    ) -> PyResult<Self> {
        let (class, fields): (Py<PyAny>, Vec<(String, Bound<'_, PyAny>)>) = detail.extract()?;
        let field = |(name, part): &(String, Bound<'_, PyAny>)| {
            Ok(Field {
                name: PyString::intern(detail.py(), name).unbind(),
                label: format!("{}:", serde_json::Value::from(name.as_str())).into_bytes(),
                exact: Self::parse(part)?,
            })
        };
        let fields: PyResult<_> = fields.iter().map(field).collect();
        Ok(kind(class, fields?))
    }

    fn fits(&self, value: &Bound<'_, PyAny>) -> bool {
        match self {
            Self::Int => value.is_exact_instance_of::<PyInt>() && value.extract::<i64>().is_ok(),
            Self::Float => (value.cast_exact::<PyFloat>()).is_ok_and(|x| x.value().is_finite()),
            Self::Class(class) => is_of(value, class),
            Self::Record(class, fields) | Self::Dataclass(class, fields) => {
                let has = |field: &Field| {
                    value
                        .getattr(&field.name)
                        .is_ok_and(|part| field.exact.fits(&part))
                };
                is_of(value, class) && fields.iter().all(has)
            }
            Self::Union(members) => members.iter().any(|member| member.fits(value)),
            Self::List(part) => (value.cast_exact::<PyList>())
                .is_ok_and(|list| list.iter().all(|item| part.fits(&item))),
            Self::Dict(part) => value.cast_exact::<PyDict>().is_ok_and(|dict| {
                dict.iter()
                    .all(|(key, item)| key.is_exact_instance_of::<PyString>() && part.fits(&item))
            }),
            Self::Tuple(parts) => value.cast_exact::<PyTuple>().is_ok_and(|tuple| {
                let mut pairs = parts.iter().zip(tuple.iter());
                tuple.len() == parts.len() && pairs.all(|(part, item)| part.fits(&item))
            }),
        }
    }

    /// Append the JSON of a value. Return None if it does not fit. `library` writes the parts that are not simple.
    fn write(
        &self,
        value: &Bound<'_, PyAny>,
        library: &Py<PyAny>,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        match self {
            Self::Dataclass(class, fields) if is_of(value, class) => {
                out.push(b'{');
                for (place, field) in fields.iter().enumerate() {
                    if place > 0 {
                        out.push(b',');
                    }
                    out.extend_from_slice(&field.label);
                    field
                        .exact
                        .write(&value.getattr(&field.name).ok()?, library, out)?;
                }
                out.push(b'}');
                Some(())
            }
            Self::Int => append(
                out,
                &value.cast_exact::<PyInt>().ok()?.extract::<i64>().ok()?,
            ),
            _ if self.fits(value) => write_fitting(value, library, out),
            _ => None,
        }
    }

    fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        match self {
            Self::Int | Self::Float => Ok(()),
            Self::Class(class) => visit.call(class),
            Self::Record(class, fields) | Self::Dataclass(class, fields) => {
                visit.call(class)?;
                fields
                    .iter()
                    .try_for_each(|field| field.exact.traverse(visit))
            }
            Self::List(part) | Self::Dict(part) => part.traverse(visit),
            Self::Union(parts) | Self::Tuple(parts) => {
                parts.iter().try_for_each(|part| part.traverse(visit))
            }
        }
    }
}

fn is_of(value: &Bound<'_, PyAny>, class: &Py<PyAny>) -> bool {
    value.get_type_ptr().cast() == class.as_ptr()
}

fn append(out: &mut Vec<u8>, scalar: &(impl Serialize + ?Sized)) -> Option<()> {
    serde_json::to_writer(out, scalar).ok()
}

fn write_fitting(value: &Bound<'_, PyAny>, library: &Py<PyAny>, out: &mut Vec<u8>) -> Option<()> {
    if let Ok(text) = value.cast_exact::<PyString>() {
        return append(out, text.to_str().ok()?);
    }
    if let Ok(float) = value.cast_exact::<PyFloat>()
        && PLAIN_FLOATS.contains(&float.value().abs())
    {
        return append(out, &float.value());
    }
    let written = library.bind(value.py()).call1((value,)).ok()?;
    out.extend_from_slice(written.cast::<PyBytes>().ok()?.as_bytes());
    Some(())
}

/// The functions with which a library writes and reads the JSON of one type.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct RecordCodec {
    exact: Option<Exact>,
    write: Py<PyAny>,
    read: Py<PyAny>,
    flat: Option<Vec<FlatField>>,
}

#[pymethods]
impl RecordCodec {
    /// `exact` is None if every value needs the checks of the schema. Any object with all the fields `flat` is valid.
    #[new]
    fn new(
        exact: Option<&Bound<'_, PyAny>>,
        write: Py<PyAny>,
        read: Py<PyAny>,
        flat: Option<Vec<FlatField>>,
    ) -> PyResult<Self> {
        let exact = exact.map(Exact::parse).transpose()?;
        Ok(Self {
            exact,
            write,
            read,
            flat,
        })
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.write)?;
        visit.call(&self.read)?;
        (self.exact.iter()).try_for_each(|exact| exact.traverse(&visit))
    }
}

impl RecordCodec {
    /// Return the JSON of a value that has exactly the declared type.
    pub(crate) fn encode(&self, value: &Bound<'_, PyAny>) -> Option<Payload> {
        let exact = self.exact.as_ref()?;
        let mut data = Vec::with_capacity(BYTES_USUAL);
        exact.write(value, &self.write, &mut data)?;
        (data.len() <= BYTES_MAX).then(|| Payload::copy(&data))
    }

    /// Return whether JSON is known to be valid without decoding it.
    pub(crate) fn accepts(&self, data: &[u8]) -> bool {
        let Some(fields) = self.flat.as_ref().filter(|_| data.len() <= BYTES_MAX) else {
            return false;
        };
        let mut cells = Vec::new();
        flat_records::read(fields, data, &mut cells).is_some()
            && !cells.iter().any(|cell| matches!(cell, Cell::Missing))
    }

    /// Return the value of valid JSON. Raises only what no decoder catches, such as `KeyboardInterrupt`.
    pub(crate) fn decode(&self, py: Python<'_>, data: &[u8]) -> PyResult<Option<Py<PyAny>>> {
        if data.len() > BYTES_MAX || json::check(data).is_err() {
            return Ok(None);
        }
        match self.read.call1(py, (PyBytes::new(py, data),)) {
            Err(error) if error.is_instance_of::<pyo3::exceptions::PyException>(py) => Ok(None),
            result => result.map(Some),
        }
    }
}
