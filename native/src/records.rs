//! Encodes and decodes the values of a JSON schema without Python code of ours.
//!
//! A value whose parts all have exactly their declared types needs no further check, so it is encoded once. All other
//! values, and all errors, are left to the schema. `schema/exact_types.py` describes the types.

use meshfold_core::json;
use meshfold_core::payload::Payload;
use pyo3::exceptions::PyValueError;
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple};

/// Longer values are left to the schema, which knows their limit.
const BYTES_MAX: usize = 1 << 20;

/// A type without subclasses and conversions.
enum Exact {
    /// An int of 64 bits.
    Int,
    /// A finite float.
    Float,
    /// Any instance of the class.
    Class(Py<PyAny>),
    /// An instance of the class, with these attributes.
    Record(Py<PyAny>, Vec<(Py<PyString>, Exact)>),
    Union(Vec<Exact>),
    List(Box<Exact>),
    /// A dict whose keys are texts.
    Dict(Box<Exact>),
    Tuple(Vec<Exact>),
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
            "record" => Self::parse_record(&detail)?,
            "union" => Self::Union(parts()?),
            "list" => Self::List(Box::new(Self::parse(&detail)?)),
            "dict" => Self::Dict(Box::new(Self::parse(&detail)?)),
            "tuple" => Self::Tuple(parts()?),
            _ => return Err(PyValueError::new_err(format!("unknown type {kind}"))),
        })
    }

    fn parse_record(detail: &Bound<'_, PyAny>) -> PyResult<Self> {
        let (class, fields): (Py<PyAny>, Vec<(String, Bound<'_, PyAny>)>) = detail.extract()?;
        let field = |(name, part): &(String, Bound<'_, PyAny>)| {
            let name = PyString::intern(detail.py(), name).unbind();
            Ok((name, Self::parse(part)?))
        };
        let fields: PyResult<_> = fields.iter().map(field).collect();
        Ok(Self::Record(class, fields?))
    }

    fn fits(&self, value: &Bound<'_, PyAny>) -> bool {
        let is_of = |class: &Py<PyAny>| value.get_type_ptr().cast() == class.as_ptr();
        match self {
            Self::Int => value.is_exact_instance_of::<PyInt>() && value.extract::<i64>().is_ok(),
            Self::Float => (value.cast_exact::<PyFloat>()).is_ok_and(|x| x.value().is_finite()),
            Self::Class(class) => is_of(class),
            Self::Record(class, fields) => {
                let has = |(name, part): &(Py<PyString>, Self)| {
                    value.getattr(name).is_ok_and(|field| part.fits(&field))
                };
                is_of(class) && fields.iter().all(has)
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

    fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        match self {
            Self::Int | Self::Float => Ok(()),
            Self::Class(class) => visit.call(class),
            Self::Record(class, fields) => {
                visit.call(class)?;
                fields.iter().try_for_each(|(_, part)| part.traverse(visit))
            }
            Self::List(part) | Self::Dict(part) => part.traverse(visit),
            Self::Union(parts) | Self::Tuple(parts) => {
                parts.iter().try_for_each(|part| part.traverse(visit))
            }
        }
    }
}

/// The functions with which a library writes and reads the JSON of one type.
#[pyclass(frozen, module = "meshfold._native")]
pub(crate) struct RecordCodec {
    exact: Option<Exact>,
    write: Py<PyAny>,
    read: Py<PyAny>,
}

#[pymethods]
impl RecordCodec {
    /// `exact` is None if every value needs the checks of the schema.
    #[new]
    fn new(exact: Option<&Bound<'_, PyAny>>, write: Py<PyAny>, read: Py<PyAny>) -> PyResult<Self> {
        let exact = exact.map(Exact::parse).transpose()?;
        Ok(Self { exact, write, read })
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
        self.exact.as_ref().filter(|exact| exact.fits(value))?;
        let written = self.write.bind(value.py()).call1((value,)).ok()?;
        let data = written.cast::<PyBytes>().ok()?.as_bytes();
        (data.len() <= BYTES_MAX).then(|| Payload::copy(data))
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
