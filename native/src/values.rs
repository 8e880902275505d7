//! Converts values of operators to Python and back. Values that the engine does not know are passed through as Python
//! objects.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use meshfold_core::expr::PathSegment;
use meshfold_core::payload::Payload;
use meshfold_core::value::Value;
use meshfold_core::value::object::{Object, View};
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyFloat, PyInt, PyString, PyTuple};

use crate::codec::decode;
use crate::errors::error;
use crate::graph::{GraphBase, locked};
use crate::held::show;

const SAVED_STATE: &str = "meshfold_core.operators.saved_state";

/// The Python objects that the engine refers to. Releasing one may run Python code, so objects that the engine drops
/// wait here until no lock is held.
///
/// The engine knows the objects by number. This way the garbage collector can visit them while the engine is locked.
#[derive(Clone, Default)]
pub(crate) struct DeferredDrops(Arc<Objects>);

#[derive(Default)]
struct Objects {
    /// Locked only with the interpreter lock held, and never while Python code may run.
    kept: Mutex<Kept>,
    /// Whether `gone` has entries.
    any: AtomicBool,
    /// The numbers of objects that the engine dropped.
    gone: Mutex<Vec<usize>>,
}

#[derive(Default)]
struct Kept {
    objects: Vec<Option<Py<PyAny>>>,
    /// Numbers that can be reused.
    free: Vec<usize>,
}

impl DeferredDrops {
    /// Whether no object waits to be released.
    pub(crate) fn is_empty(&self) -> bool {
        !self.0.any.load(Ordering::Acquire)
    }

    /// Release the objects that the engine dropped. The caller must not hold a lock.
    pub(crate) fn empty(&self) {
        if !self.is_empty() {
            self.0.any.store(false, Ordering::Release);
            let gone = std::mem::take(&mut *locked(&self.0.gone));
            let mut kept = locked(&self.0.kept);
            let released: Vec<_> = gone.iter().map(|at| kept.objects[*at].take()).collect();
            kept.free.extend(gone);
            if kept.free.len() == kept.objects.len() {
                *kept = Kept::default();
            }
            drop(kept);
            drop(released);
        }
    }

    fn keep(&self, object: Py<PyAny>) -> Held {
        let mut kept = locked(&self.0.kept);
        let at = kept.free.pop().unwrap_or(kept.objects.len());
        if at == kept.objects.len() {
            kept.objects.push(None);
        }
        kept.objects[at] = Some(object);
        let deferred_drops = self.clone();
        Held { at, deferred_drops }
    }

    /// Show every object to the garbage collector.
    pub(crate) fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        show(&self.0.kept, |kept| {
            kept.objects
                .iter()
                .try_for_each(|object| visit.call(object))
        })
    }

    /// Release all objects. Call this only when nothing uses them any more.
    pub(crate) fn clear(&self) {
        let mut kept = locked(&self.0.kept);
        let released: Vec<_> = kept.objects.iter_mut().map(Option::take).collect();
        drop(kept);
        drop(released);
    }
}

/// The engine's reference to an object.
struct Held {
    at: usize,
    deferred_drops: DeferredDrops,
}

impl Held {
    fn object(&self, py: Python<'_>) -> Option<Py<PyAny>> {
        let kept = locked(&self.deferred_drops.0.kept);
        kept.objects[self.at]
            .as_ref()
            .map(|object| object.clone_ref(py))
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        locked(&self.deferred_drops.0.gone).push(self.at);
        self.deferred_drops.0.any.store(true, Ordering::Release);
    }
}

/// Convert a Python value for the engine.
#[inline]
pub(crate) fn take(value: &Bound<'_, PyAny>, deferred_drops: &DeferredDrops) -> Value {
    match value.cast_exact::<PyFloat>() {
        Ok(float) => Value::Float(float.value()),
        Err(_) => take_other(value, deferred_drops),
    }
}

fn take_other(value: &Bound<'_, PyAny>, deferred_drops: &DeferredDrops) -> Value {
    if let Ok(truth) = value.cast_exact::<PyBool>() {
        return Value::Bool(truth.is_true());
    }
    if let Ok(int) = value.cast_exact::<PyInt>()
        && let Ok(int) = int.extract()
    {
        return Value::Int(int);
    }
    if let Ok(text) = value.cast_exact::<PyString>()
        && let Ok(text) = text.to_cow()
    {
        return Value::Str(text.as_ref().into());
    }
    if let Ok(bytes) = value.cast_exact::<PyBytes>() {
        return Value::Bytes(bytes.as_bytes().into());
    }
    if value.is_none() {
        return Value::None;
    }
    if let Ok(tuple) = value.cast_exact::<PyTuple>() {
        return Value::List(
            tuple
                .iter()
                .map(|item| take(&item, deferred_drops))
                .collect(),
        );
    }
    let (value, view) = match value.cast_exact::<Viewed>() {
        Ok(viewed) => (
            viewed.get().value.bind(value.py()),
            viewed.get().view.clone(),
        ),
        Err(_) => (value, View::new()),
    };
    let plain = plain_scalar(value).map(|plain| take(&plain, deferred_drops));
    let held = deferred_drops.keep(value.clone().unbind());
    Value::Object(Object::new(Box::new(held), plain, view))
}

/// The result of a function with the parts that later expressions read. It lives until the engine takes it.
#[pyclass(frozen, module = "meshfold_native")]
struct Viewed {
    value: Py<PyAny>,
    view: View,
}

/// Whether expressions can read a value without a view.
fn needs_no_view(value: &Bound<'_, PyAny>) -> bool {
    value.is_exact_instance_of::<PyFloat>()
        || value.is_exact_instance_of::<PyInt>()
        || value.is_exact_instance_of::<PyString>()
        || value.is_exact_instance_of::<PyBool>()
        || value.is_exact_instance_of::<PyBytes>()
        || value.is_none()
        || value
            .cast_exact::<PyTuple>()
            .is_ok_and(|tuple| tuple.iter().all(|item| needs_no_view(&item)))
}

/// Prepare the result of a function for the expressions behind it. `parts(value)` returns (path, part, is JSON) for
/// each part that they read. A part is a scalar, or the bytes of a JSON document.
#[pyfunction]
pub(crate) fn with_view<'py>(
    parts: &Bound<'py, PyAny>,
    value: Bound<'py, PyAny>,
) -> PyResult<Bound<'py, PyAny>> {
    if needs_no_view(&value) {
        return Ok(value);
    }
    let mut view = View::new();
    for entry in parts.call1((&value,))?.try_iter()? {
        let (path, part, is_json): (Bound<'_, PyTuple>, Bound<'_, PyAny>, bool) =
            entry?.extract()?;
        let steps = path.iter().map(|step| match step.cast::<PyString>() {
            Ok(name) => Ok(PathSegment::Name(name.to_cow()?.into_owned())),
            Err(_) => step.extract().map(PathSegment::Place),
        });
        let part = match take(&part, &DeferredDrops::default()) {
            Value::Bytes(text) if is_json => Value::Json(text),
            Value::Object(_) => continue,
            scalar => scalar,
        };
        view.push((steps.collect::<PyResult<_>>()?, part));
    }
    let py = value.py();
    let value = value.unbind();
    Ok(Bound::new(py, Viewed { value, view })?.into_any())
}

/// Convert a partition key. A `UUID`, a date or a member of an enum becomes the value that JSON has for it.
pub(crate) fn take_key(key: &Bound<'_, PyAny>, deferred_drops: &DeferredDrops) -> PyResult<Value> {
    if needs_no_view(key) {
        return Ok(take(key, deferred_drops));
    }
    let module = key.py().import("meshfold_core.model.keys")?;
    Ok(take(
        &module.call_method1("plain_key", (key,))?,
        deferred_drops,
    ))
}

/// Convert an instant, which is a `datetime` or an int, to ns.
#[inline]
pub(crate) fn instant(time: &Bound<'_, PyAny>) -> PyResult<i64> {
    time.extract().or_else(|failure: PyErr| {
        let is_out_of_range =
            failure.is_instance_of::<pyo3::exceptions::PyOverflowError>(time.py());
        if !is_out_of_range && !time.hasattr("tzinfo")? {
            return Err(failure);
        }
        let module = time.py().import("meshfold_core.durations")?;
        module.call_method1("instant_ns", (time, "time"))?.extract()
    })
}

/// Give an object the bytes that checkpoints contain. Raises `TypeError` if it could not be restored.
pub(crate) fn prepare_saving(py: Python<'_>, object: &Object) -> PyResult<()> {
    if object.saved().is_none() {
        let own = object.handle::<Held>().and_then(|held| held.object(py));
        let module = py.import(SAVED_STATE)?;
        let bytes = module.call_method1("save_state", (own, py.None().bind(py).get_type()))?;
        object.set_saved(Payload::copy(bytes.cast::<PyBytes>()?.as_bytes()));
    }
    Ok(())
}

fn give_object(py: Python<'_>, object: &Object) -> PyResult<Py<PyAny>> {
    match (object.handle::<Held>(), object.saved()) {
        (Some(held), _) => Ok(held.object(py).unwrap_or_else(|| py.None())),
        (None, None) => Ok(py.None()),
        (None, Some(saved)) => {
            let arguments = (PyBytes::new(py, saved), py.None().bind(py).get_type());
            let module = py.import(SAVED_STATE)?;
            Ok(module.call_method1("load_state", arguments)?.unbind())
        }
    }
}

/// Convert a `NumPy` scalar to a Python number, bool or str. None if it is not one, or has no exact equivalent.
#[pyfunction]
pub(crate) fn plain_scalar<'py>(value: &Bound<'py, PyAny>) -> Option<Bound<'py, PyAny>> {
    let kind = value.get_type();
    if kind.module().ok()? != "numpy" || !value.getattr("shape").ok()?.eq(()).ok()? {
        return None;
    }
    let family: String = value
        .getattr("dtype")
        .and_then(|dtype| dtype.getattr("kind"))
        .ok()?
        .extract()
        .ok()?;
    let plain = value.call_method0("item").ok()?;
    // `item()` of a long double returns the same type, and a time would lose its unit.
    ("biufUS".contains(&family) && !plain.get_type().is(&kind)).then_some(plain)
}

pub(crate) fn gone(py: Python<'_>) -> PyErr {
    error(
        py,
        "PayloadGone",
        "the payload is not here, so the operator has no value to work with",
        "read the route with a grant for its payloads",
        ("event", ""),
    )
}

/// Convert a value of the engine to Python. The routes of the graph decode values that are still encoded.
pub(crate) fn give(py: Python<'_>, value: &Value, graph: &GraphBase) -> PyResult<Py<PyAny>> {
    Ok(match value {
        Value::None => py.None(),
        Value::Gone => return Err(gone(py)),
        Value::Lazy(event) | Value::Forwarded(event) => graph.fetch_value(py, event)?,
        Value::Float(float) => PyFloat::new(py, *float).into_any().unbind(),
        Value::Int(int) => int.into_pyobject(py)?.into_any().unbind(),
        Value::Bool(truth) => PyBool::new(py, *truth).to_owned().into_any().unbind(),
        Value::Str(text) => PyString::new(py, text).into_any().unbind(),
        Value::Bytes(bytes) => PyBytes::new(py, bytes).into_any().unbind(),
        Value::Json(text) => {
            let decoder = py.import("msgspec.json")?.getattr("decode")?;
            decoder.call1((PyBytes::new(py, text),))?.unbind()
        }
        Value::Encoded(payload, index, _) => match graph.route_at(py, *index) {
            Some(route) => decode(py, route.get(), payload)?,
            None => py.None(),
        },
        Value::List(values) => {
            let items: PyResult<Vec<_>> =
                values.iter().map(|value| give(py, value, graph)).collect();
            PyTuple::new(py, items?)?.into_any().unbind()
        }
        Value::Event(event, ..) => Py::new(py, graph.event(py, event.clone())?)?.into_any(),
        Value::Object(object) => give_object(py, object)?,
    })
}
