//! Conversions of plain data between Python and Rust: counters, taints, parents and payloads.

use std::sync::Arc;

use meshfold_core::batch::TEXTS_MAX;
use meshfold_core::event::EventId;
use meshfold_core::registry::{DROP_REASONS, Overflow};
use meshfold_core::taint;
use meshfold_core::text::TEXT_BYTES_MAX;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString};

use crate::errors::error;
use crate::event::Event;

/// Counts by reason, without zeros.
pub(crate) fn reasons<'py>(py: Python<'py>, counts: &[u64]) -> PyResult<Bound<'py, PyDict>> {
    let dropped = PyDict::new(py);
    for (reason, count) in DROP_REASONS.iter().zip(counts) {
        if *count > 0 {
            dropped.set_item(reason, count)?;
        }
    }
    Ok(dropped)
}

/// Convert taint names to bits. Raises `WiringError` for an unknown name.
pub(crate) fn taint_bits(py: Python<'_>, taints: &Bound<'_, PyAny>) -> PyResult<u64> {
    let mut bits = 0;
    for taint in taints.try_iter()? {
        let taint = taint?;
        let name = taint.str()?.to_string();
        let unknown = || {
            error(
                py,
                "WiringError",
                &format!("unknown taint {name}"),
                "use a member of Taint",
                ("item", &name),
            )
        };
        bits |= taint::bit(&name).ok_or_else(unknown)?;
    }
    Ok(bits)
}

/// Return a text of an envelope. Raises `WiringError` if a batch cannot contain it.
pub(crate) fn text<'a>(given: &'a Bound<'_, PyAny>, name: &str) -> PyResult<&'a str> {
    let py = given.py();
    let string = given.cast::<PyString>();
    let string = string.map_err(|why| PyTypeError::new_err(format!("argument '{name}': {why}")))?;
    let text = string.to_str().map_err(|_| {
        let what = format!("`{name}` contains a lone surrogate, which UTF-8 cannot encode");
        let fix = "decode its bytes with errors=\"replace\"";
        error(py, "WiringError", &what, fix, ("item", name))
    })?;
    require_fit(py, text, name)?;
    Ok(text)
}

/// Raise `WiringError` if a text is too long for an envelope.
pub(crate) fn require_fit(py: Python<'_>, text: &str, name: &str) -> PyResult<()> {
    if text.len() <= TEXT_BYTES_MAX {
        return Ok(());
    }
    let what = format!("`{name}` has more than {TEXT_BYTES_MAX} bytes");
    let fix = "shorten it, or use its hash. A key and its device count together";
    Err(error(py, "WiringError", &what, fix, ("item", name)))
}

/// Like `text`, for labels and guards.
pub(crate) fn texts(
    py: Python<'_>,
    given: &Bound<'_, PyAny>,
    what: &str,
) -> PyResult<Vec<Arc<str>>> {
    let each = given.try_iter()?.map(|one| Ok(text(&one?, what)?.into()));
    let out: Vec<Arc<str>> = each.collect::<PyResult<_>>()?;
    if out.len() > TEXTS_MAX {
        let why = format!("more than {TEXTS_MAX} {what}");
        return Err(error(py, "WiringError", &why, "use fewer", ("item", what)));
    }
    Ok(out)
}

pub(crate) fn overflow(name: &str) -> PyResult<Overflow> {
    serde_json::from_value(name.into()).map_err(|why| PyValueError::new_err(why.to_string()))
}

pub(crate) fn cycle(py: Python<'_>, text: &str) -> PyErr {
    let what = format!("an edge from {text} would close a cycle");
    error(
        py,
        "WiringError",
        &what,
        "cut it with a mailbox or an epoch boundary",
        ("item", text),
    )
}

/// Convert a parent, given as an event or as its id.
pub(crate) fn id(parent: &Bound<'_, PyAny>) -> PyResult<EventId> {
    if let Ok(event) = parent.cast::<Event>() {
        return Ok(event.get().inner.id());
    }
    let module = parent.py().import("meshfold_core.model.ids")?;
    let parts = module.call_method1("parse_event_id", (parent,))?;
    let (producer, incarnation, route, seq) = parts.extract()?;
    Ok(EventId {
        producer,
        incarnation,
        route,
        seq,
    })
}
