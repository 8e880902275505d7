//! Memory that the engine and `NumPy` share, so that a tensor is not copied on its way into or out of an event.

use std::ffi::c_int;
use std::mem::MaybeUninit;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use meshfold_core::payload::Payload;
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::ffi;
use pyo3::prelude::*;

/// The bytes of an event, as a read-only buffer.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct PayloadView(pub(crate) Payload);

#[allow(unsafe_code, reason = "the buffer protocol works with pointers")]
#[pymethods]
impl PayloadView {
    fn __len__(&self) -> usize {
        self.0.len()
    }

    #[allow(clippy::needless_pass_by_value, reason = "as PyO3 declares the slot")]
    unsafe fn __getbuffer__(
        slf: Bound<'_, Self>,
        view: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let bytes: &[u8] = &slf.get().0;
        // SAFETY: the object is frozen and owns the bytes, and the view is read-only.
        unsafe { export(slf.as_any(), view, flags, bytes.as_ptr(), bytes.len(), true) }
    }
}

/// A writable buffer that becomes the payload of one event.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct PayloadDraft {
    bytes: Arc<[MaybeUninit<u8>]>,
    /// Whether an event has it. It gives only read-only buffers then.
    sealed: AtomicBool,
}

#[allow(unsafe_code, reason = "the buffer protocol works with pointers")]
#[pymethods]
impl PayloadDraft {
    #[new]
    fn new(size: u32) -> Self {
        Self {
            bytes: Arc::new_uninit_slice(size as usize),
            sealed: AtomicBool::new(false),
        }
    }

    fn __len__(&self) -> usize {
        self.bytes.len()
    }

    #[allow(clippy::needless_pass_by_value, reason = "as PyO3 declares the slot")]
    unsafe fn __getbuffer__(
        slf: Bound<'_, Self>,
        view: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let this = slf.get();
        let start = Arc::as_ptr(&this.bytes).cast::<u8>();
        let size = this.bytes.len();
        let sealed = this.sealed.load(Ordering::Relaxed);
        // SAFETY: the object owns the bytes. Rust does not read them before `seal`.
        unsafe { export(slf.as_any(), view, flags, start, size, sealed) }
    }
}

impl PayloadDraft {
    /// Return the bytes as a payload. The tensor codec has written the header, and made the array read-only.
    #[allow(unsafe_code, reason = "Python has written the bytes")]
    pub(crate) fn seal(&self) -> Payload {
        self.sealed.store(true, Ordering::Relaxed);
        // SAFETY: the memory was handed to Python to be filled, and any bits are a valid `u8`.
        Payload::from(unsafe { self.bytes.clone().assume_init() })
    }
}

/// Fill a view, which keeps `owner` alive.
///
/// # Safety
/// `view` comes from Python, and `size` bytes at `start` are valid as long as `owner` lives.
#[allow(unsafe_code, reason = "the buffer protocol works with pointers")]
unsafe fn export(
    owner: &Bound<'_, PyAny>,
    view: *mut ffi::Py_buffer,
    flags: c_int,
    start: *const u8,
    size: usize,
    read_only: bool,
) -> PyResult<()> {
    let (start, size) = (start.cast_mut().cast(), size.cast_signed());
    // SAFETY: as the caller promises.
    let failed = unsafe {
        ffi::PyBuffer_FillInfo(view, owner.as_ptr(), start, size, read_only.into(), flags)
    };
    if failed == 0 {
        Ok(())
    } else {
        Err(PyErr::fetch(owner.py()))
    }
}

/// Return the bytes of a contiguous view of a `bytes` object, without a copy.
#[allow(unsafe_code, reason = "the buffer protocol works with pointers")]
pub(crate) fn content_of(buffer: &PyBuffer<u8>) -> PyResult<&[u8]> {
    if !(buffer.readonly() && buffer.is_c_contiguous()) {
        return Err(PyValueError::new_err(
            "a buffer is writable, or not contiguous",
        ));
    }
    if buffer.len_bytes() == 0 {
        return Ok(&[]);
    }
    // SAFETY: the memory is valid while the buffer is held, and nothing writes to it.
    Ok(unsafe { std::slice::from_raw_parts(buffer.buf_ptr().cast(), buffer.len_bytes()) })
}

/// Copy contiguous buffers of bytes into one payload.
#[allow(unsafe_code, reason = "so that each byte is written only once")]
pub(crate) fn join(parts: &Bound<'_, PyAny>) -> PyResult<Payload> {
    let mut buffers = Vec::new();
    for part in parts.try_iter()? {
        let buffer = PyBuffer::<u8>::get(&part?)?;
        if !buffer.is_c_contiguous() {
            return Err(PyValueError::new_err("a part is not contiguous"));
        }
        buffers.push(buffer);
    }
    let size = buffers.iter().map(|buffer| buffer.len_bytes()).sum();
    let bytes = Arc::<[u8]>::new_uninit_slice(size);
    let mut end = Arc::as_ptr(&bytes).cast::<u8>().cast_mut();
    // SAFETY: nobody else has the new memory, and the buffers, which stay valid while they are held, fill it exactly.
    unsafe {
        for buffer in buffers.iter().filter(|buffer| buffer.len_bytes() > 0) {
            end.copy_from_nonoverlapping(buffer.buf_ptr().cast(), buffer.len_bytes());
            end = end.add(buffer.len_bytes());
        }
        Ok(Payload::from(bytes.assume_init()))
    }
}
