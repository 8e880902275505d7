//! The parts of a full key, for the Python code that gets one as a text.

use meshfold_core::engine::device_of;
use meshfold_core::key::{self, FullKey, SEPARATOR};
use meshfold_core::operator::partition_of;
use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::convert::{require_fit, text};
use crate::errors::error;

/// The number of hash slots. Most numbers of partitions divide it.
pub(crate) const HASH_SLOTS: usize = 192;

/// Return the hash slot of a device or a key. What follows a `/` does not count, so a gateway and its devices have one slot.
pub(crate) fn slot_of(name: &str) -> usize {
    partition_of(name.split('/').next().unwrap_or(name), HASH_SLOTS)
}

/// Return the hash slot of the routes of an owner, which is an escaped token.
#[pyfunction]
pub(crate) fn hash_slot(owner: &str) -> usize {
    slot_of(device_of("{owner}", owner).as_deref().unwrap_or(owner))
}

/// Return the full key of an event that is published.
pub(crate) fn full_key(py: Python<'_>, device: Option<&str>, key: FullKey) -> PyResult<FullKey> {
    if device.is_some_and(|device| device.is_empty() || device.contains(SEPARATOR)) {
        let what = "a device cannot be empty, or contain the character U+001F";
        let fix = "pass the name of the device, or None";
        return Err(error(py, "WiringError", what, fix, ("item", "device")));
    }
    let full = key::join(device, key);
    require_fit(py, full.as_deref().unwrap_or_default(), "key")?;
    Ok(full)
}

/// Return the full key of a key, or of a pair `(device, key)`.
pub(crate) fn given_key(given: &Bound<'_, PyAny>) -> PyResult<FullKey> {
    if !given.is_instance_of::<PyTuple>() {
        return full_key(given.py(), None, Some(text(given, "key")?.into()));
    }
    let (device, key): (Bound<'_, PyAny>, Option<Bound<'_, PyAny>>) = given.extract()?;
    let key = key.as_ref().map(|key| text(key, "key")).transpose()?;
    full_key(
        given.py(),
        Some(text(&device, "device")?),
        key.map(Into::into),
    )
}

/// Return the device and the key.
#[pyfunction]
pub(crate) fn split_key(full_key: Option<&str>) -> (Option<&str>, Option<&str>) {
    key::split(full_key)
}

/// Describe a full key in a message.
#[pyfunction]
pub(crate) fn describe_key(full_key: &str) -> String {
    key::describe(full_key)
}
