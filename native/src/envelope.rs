//! The optional keyword arguments of `publish`, which describe an event besides its value.

use std::sync::Arc;

use meshfold_core::engine::{Input, Moment};
use meshfold_core::event::ParentRange;
use meshfold_core::trace::Outside;
use meshfold_core::trace_context::valid_state;
use pyo3::exceptions::{PyOverflowError, PyTypeError};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyInt, PyString};

use crate::convert::{self, id, taint_bits, texts};
use crate::errors::error;
use crate::event::Event;
use crate::keys::full_key;
use crate::revisions::replaced;
use crate::values::instant;

/// The keyword arguments of `publish`. `meshfold_core.model.envelope.Envelope` declares their types.
pub(crate) type Given<'a, 'py> = Option<&'a Bound<'py, PyDict>>;

/// Whether no arguments are given.
pub(crate) fn is_empty(given: Given<'_, '_>) -> bool {
    given.is_none_or(|given| given.values().iter().all(|value| value.is_none()))
}

/// Build the input of an event that is published now, without its payload.
pub(crate) fn input(py: Python<'_>, given: Given<'_, '_>, now: Moment) -> PyResult<Input> {
    let mut input = Input {
        time: now.wall,
        wall: now.wall,
        ingest: now.steady,
        ..Input::default()
    };
    let (mut header, mut device): (Option<String>, Option<String>) = (None, None);
    for (name, value) in given.into_iter().flat_map(pyo3::types::PyDictMethods::iter) {
        if value.is_none() {
            continue;
        }
        let name: String = name.extract()?;
        input.is_dated |= name == "time";
        match name.as_str() {
            "time" if value.is_exact_instance_of::<PyInt>() || value.hasattr("tzinfo")? => {
                input.time = instant(&value)?;
            }
            "time" => input.time = of(&name, &value)?,
            "key" if !value.is_instance_of::<PyString>() => {
                let module = py.import("meshfold_core.model.keys")?;
                input.key = Some(text(&name, &module.call_method1("plain_key", (value,))?)?);
            }
            "key" => input.key = Some(text(&name, &value)?),
            "device" => device = Some(convert::text(&value, &name)?.to_owned()),
            "parents" => set_parents(&mut input, &value)?,
            // These are not public: only consumers and the writers of readings pass them.
            "_result" => input.result = of(&name, &value)?,
            "_replaces" => input.replaces = Some(replaced(&value)?),
            "_reading" => input.reading = of(&name, &value)?,
            "_window_start" => input.window_start = Some(of(&name, &value)?),
            "_parent_ranges" => set_parent_ranges(&mut input, &value)?,
            "_inherited" => add_inherited(&mut input, &value)?,
            "correlation" => input.correlation = Some(text(&name, &value)?),
            "taints" => input.taints = taint_bits(py, &value)?,
            "labels" => input.labels = texts(py, &value, &name)?,
            "guards" => input.guards = texts(py, &value, &name)?,
            "qos" => input.qos = of(&name, &value)?,
            "epoch" => input.epoch = of(&name, &value)?,
            "clock" => input.clock = Some(text(&name, &value)?),
            "logical_time" => input.logical = of(&name, &value)?,
            "traceparent" => header = Some(of(&name, &value)?),
            "tracestate" => {
                input.trace_state = valid_state(&of::<String>(&name, &value)?).map(Arc::from);
            }
            _ => {
                let what = format!("publish got an unexpected keyword argument '{name}'");
                return Err(PyTypeError::new_err(what));
            }
        }
    }
    input.key = full_key(py, device.as_deref(), input.key)?;
    if let Some(header) = header {
        // The header comes from outside, so an invalid one loses its trace but does not fail the publish.
        input.outside = Outside::parse(&header);
        input.context_ignored = input.outside.is_none();
    }
    Ok(input)
}

/// Read parents, which are events or their ids.
fn set_parents(input: &mut Input, parents: &Bound<'_, PyAny>) -> PyResult<()> {
    for parent in parents.try_iter()? {
        let parent = parent?;
        input.parents.push(id(&parent)?);
        if let Ok(event) = parent.cast::<Event>() {
            input.inherited.add_parent(&event.get().inner);
        }
    }
    Ok(())
}

/// Read a result of `inherited_from`.
fn add_inherited(input: &mut Input, parts: &Bound<'_, PyAny>) -> PyResult<()> {
    let taints = taint_bits(parts.py(), &parts.get_item(0)?)?;
    let labels = texts(parts.py(), &parts.get_item(1)?, "labels")?;
    let correlation: Option<String> = of("correlation", &parts.get_item(2)?)?;
    (input.inherited.correlation).add(correlation.map(Arc::from).as_ref());
    input.inherited.add(taints, &labels);
    Ok(())
}

/// Read ranges in the form of `Event.parent_ranges`.
fn set_parent_ranges(input: &mut Input, rows: &Bound<'_, PyAny>) -> PyResult<()> {
    let mut ranges = Vec::new();
    for row in rows.try_iter()? {
        let (producer, incarnation, route, first, last, step) = row?.extract()?;
        ranges.push(ParentRange {
            producer,
            incarnation,
            route,
            first,
            last,
            step,
        });
    }
    input.parent_ranges = Some(ranges);
    Ok(())
}

/// Read a keyword argument. A wrong type raises the same error as a Python function would.
fn of<'py, T: for<'a> FromPyObject<'a, 'py>>(name: &str, value: &Bound<'py, PyAny>) -> PyResult<T> {
    value.extract::<T>().map_err(|failure| {
        let failure: PyErr = failure.into();
        if failure.is_instance_of::<PyTypeError>(value.py()) {
            let why = failure.value(value.py());
            PyTypeError::new_err(format!("argument '{name}': {why}"))
        } else if failure.is_instance_of::<PyOverflowError>(value.py()) {
            let what = format!("`{name}` is out of range");
            error(value.py(), "WiringError", &what, "", ("item", name))
        } else {
            failure
        }
    })
}

fn text(name: &str, value: &Bound<'_, PyAny>) -> PyResult<Arc<str>> {
    Ok(convert::text(value, name)?.into())
}
