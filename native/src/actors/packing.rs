//! Writes ticks and results into a buffer of Python, and reads them from one. So each large value is copied once.

use meshfold_core::encoding::{load, save_into, saved_size};
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use serde::Serialize;
use serde::de::DeserializeOwned;

fn contiguous(object: &Bound<'_, PyAny>) -> PyResult<PyBuffer<u8>> {
    let buffer = PyBuffer::<u8>::get(object)?;
    if buffer.is_c_contiguous() && buffer.len_bytes() > 0 {
        return Ok(buffer);
    }
    Err(PyValueError::new_err("the buffer is empty or has gaps"))
}

/// Encode a value into the writable buffer that `room(size)` returns.
#[allow(unsafe_code, reason = "the buffer protocol works with pointers")]
pub(super) fn pack(value: &impl Serialize, room: &Bound<'_, PyAny>) -> PyResult<()> {
    let size = saved_size(value).map_err(|why| PyValueError::new_err(why.0))?;
    let buffer = contiguous(&room.call1((size,))?)?;
    if buffer.readonly() {
        return Err(PyValueError::new_err("the buffer is read-only"));
    }
    // SAFETY: the buffer is writable and stays valid while it is held. No Python code runs meanwhile, and the other
    // process reads it only after it was told to.
    let bytes =
        unsafe { std::slice::from_raw_parts_mut(buffer.buf_ptr().cast(), buffer.len_bytes()) };
    save_into(value, bytes).map_err(|why| PyValueError::new_err(why.0))
}

/// Decode what `pack` has written.
#[allow(unsafe_code, reason = "the buffer protocol works with pointers")]
pub(super) fn unpack<T: DeserializeOwned>(data: &Bound<'_, PyAny>) -> PyResult<T> {
    let buffer = contiguous(data)?;
    // SAFETY: as above. The other process writes there again only after it has had an answer.
    let bytes = unsafe { std::slice::from_raw_parts(buffer.buf_ptr().cast(), buffer.len_bytes()) };
    load(bytes).map_err(|why| PyValueError::new_err(why.0))
}
