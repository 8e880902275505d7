//! Encrypts and signs frames, and decrypts their sections. The keys stay in Rust memory.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use meshfold_security as inner;
use meshfold_security::{FrameError, HEADER_BYTES, Limits, TAG_BYTES};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

/// Frames above this size are sealed without the interpreter lock. Smaller ones take at most about 50 us.
const DETACH_BYTES: usize = 64 * 1024 + 1024;

fn unfit(what: &str) -> PyErr {
    PyValueError::new_err(what.to_owned())
}

/// An Ed25519 private key.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct SigningKey(inner::SigningKey);

#[pymethods]
impl SigningKey {
    #[new]
    fn new(seed: &[u8]) -> PyResult<Self> {
        let key = inner::SigningKey::from_seed(seed);
        key.map(Self)
            .ok_or_else(|| unfit("a seed must have 32 bytes"))
    }

    /// Return the signature of a message, which has 64 bytes.
    fn sign<'py>(&self, py: Python<'py>, message: &[u8]) -> Bound<'py, PyBytes> {
        PyBytes::new(py, &self.0.sign(message))
    }

    fn __repr__(&self) -> String {
        format!("{:?}", self.0)
    }
}

/// An Ed25519 public key.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct VerifyingKey(pub(crate) Arc<inner::VerifyingKey>);

#[pymethods]
impl VerifyingKey {
    #[new]
    fn new(public: &[u8]) -> PyResult<Self> {
        let key = inner::VerifyingKey::new(public);
        key.map(|key| Self(Arc::new(key)))
            .ok_or_else(|| unfit("a public key must have 32 bytes"))
    }

    /// Return whether the signature of a message is valid.
    fn holds(&self, py: Python<'_>, signature: &[u8], message: &[u8]) -> bool {
        py.detach(|| self.0.holds(signature, message))
    }
}

/// A key that encrypts and decrypts sections with one cipher suite.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct SectionKey(pub(crate) Arc<inner::SectionKey>);

#[pymethods]
impl SectionKey {
    #[new]
    fn new(suite: u8, key: &[u8]) -> PyResult<Self> {
        section_key(suite, key).map(|key| Self(Arc::new(key)))
    }

    /// Encrypt a section with a counter as its nonce. Return the ciphertext with its tag.
    fn seal<'py>(
        &self,
        py: Python<'py>,
        counter: u64,
        plain: &[u8],
        bound: &[u8],
    ) -> PyResult<Bound<'py, PyBytes>> {
        PyBytes::new_with(py, plain.len() + TAG_BYTES, |out| {
            let sealed = self.0.seal(counter, plain, bound, out);
            sealed.then_some(()).ok_or_else(|| unfit("not sealed"))
        })
    }

    /// Decrypt a section. Return None if its tag is not valid.
    fn open<'py>(
        &self,
        py: Python<'py>,
        counter: u64,
        sealed: &[u8],
        bound: &[u8],
    ) -> PyResult<Option<Bound<'py, PyBytes>>> {
        let Some(len) = sealed.len().checked_sub(TAG_BYTES) else {
            return Ok(None);
        };
        let mut holds = false;
        let opened = PyBytes::new_with(py, len, |out| {
            holds = self.0.open(counter, sealed, bound, out);
            Ok(())
        })?;
        Ok(holds.then_some(opened))
    }

    fn __repr__(&self) -> String {
        format!("{:?}", self.0)
    }
}

fn fixed<const N: usize>(given: &[u8]) -> PyResult<[u8; N]> {
    let bytes = given.try_into();
    bytes.map_err(|_| unfit(&format!("expected {N} bytes, got {}", given.len())))
}

fn section_key(suite: u8, key: &[u8]) -> PyResult<inner::SectionKey> {
    inner::SectionKey::new(suite, key)
        .ok_or_else(|| unfit("a section key needs a known suite and 32 bytes"))
}

/// A sealed batch. It can be sent with its payload, or with the digest of the payload.
#[pyclass(frozen, module = "meshfold_security.seal")]
pub(crate) struct EventFrame {
    whole: Py<PyBytes>,
    meta_len: usize,
    payload_len: usize,
}

#[pymethods]
impl EventFrame {
    /// Return the complete frame, for the payload subject (class d).
    fn whole(&self, py: Python<'_>) -> Py<PyBytes> {
        self.whole.clone_ref(py)
    }

    /// Return the frame with the digest of the payload in place of the payload, for the metadata subject (class m).
    fn meta_only<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        let (head, rest) = self
            .whole
            .as_bytes(py)
            .split_at(HEADER_BYTES + self.meta_len);
        let (payload, signature) = rest.split_at(self.payload_len);
        let digest = inner::sha256(payload);
        let digest: &[u8] = if payload.is_empty() { &[] } else { &digest };
        PyBytes::new(py, &[head, digest, signature].concat())
    }
}

/// The current subkeys of one route, and how much they have been used. It works only in the process that created it: a
/// second process with the same subkey and counter would reuse a nonce.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct RouteSeal {
    pid: u32,
    inner: Mutex<inner::RouteSeal>,
}

impl RouteSeal {
    fn state(&self) -> MutexGuard<'_, inner::RouteSeal> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write<'py>(
        &self,
        py: Python<'py>,
        event: &inner::Event<'_>,
        revision: u64,
        signer: &inner::SigningKey,
    ) -> PyResult<Result<Bound<'py, PyBytes>, FrameError>> {
        let bytes = event.frame_bytes();
        let mut made = Ok(());
        let whole = PyBytes::new_with(py, bytes, |out| {
            let mut write = || self.state().write(event, revision, signer, out);
            made = if bytes > DETACH_BYTES {
                py.detach(write)
            } else {
                write()
            };
            Ok(())
        })?;
        Ok(made.map(|()| whole))
    }
}

#[pymethods]
impl RouteSeal {
    /// `pid` is the process that may seal. `limits` are the frames, bytes and milliseconds for which one generation of
    /// keys is used.
    #[new]
    fn new(
        pid: u32,
        digest: &[u8],
        sender_tag: &[u8],
        incarnation: &[u8],
        limits: (u64, u64, u64),
    ) -> PyResult<Self> {
        let (frames, bytes, ms) = limits;
        let limits = Limits { frames, bytes, ms };
        let (tag, life) = (fixed(sender_tag)?, fixed(incarnation)?);
        let route = inner::RouteSeal::new(fixed(digest)?, tag, life, limits);
        let inner = Mutex::new(route);
        Ok(Self { pid, inner })
    }

    /// Return (generation, next counter).
    fn standing(&self) -> (u32, u64) {
        self.state().standing()
    }

    /// Use new keys. `meta` and `payload` are each (key, authenticated data before the header, authenticated data after
    /// the header).
    #[allow(clippy::too_many_arguments, reason = "plain data for one seat")]
    fn take_seat(
        &self,
        revision: u64,
        generation: u32,
        from_ms: u64,
        until_ms: u64,
        vector: &[u8],
        suite: u8,
        meta: (&[u8], &[u8], &[u8]),
        payload: (&[u8], &[u8], &[u8]),
    ) -> PyResult<()> {
        let part = |(key, before, behind): (&[u8], &[u8], &[u8])| {
            Ok::<_, PyErr>((section_key(suite, key)?, before.to_vec(), behind.to_vec()))
        };
        let sections = [part(meta)?, part(payload)?];
        self.state().take_seat(inner::Seat {
            revision,
            generation,
            ms: (from_ms, until_ms),
            vector: fixed(vector)?,
            suite,
            sections,
        });
        Ok(())
    }

    /// Forget the keys.
    fn erase(&self) {
        self.state().erase();
    }

    /// Seal a batch. If new keys are needed, `sealer.new_seat` is called first, before any counter changes. Raises an
    /// error in a forked process.
    #[allow(clippy::too_many_arguments, reason = "plain data for one frame")]
    fn frame(
        &self,
        py: Python<'_>,
        sealer: &Bound<'_, PyAny>,
        address: &Bound<'_, PyAny>,
        signer: &SigningKey,
        revision: u64,
        flags: u8,
        suite: u8,
        kind: u8,
        count: u16,
        first_seq: u64,
        policy_epoch: u32,
        hlc: u64,
        schema_id: &[u8],
        meta: &[u8],
        payload: &[u8],
    ) -> PyResult<EventFrame> {
        if std::process::id() != self.pid {
            sealer.call_method0("check_fork")?;
            return Err(unfit(
                "this object can seal only in the process that created it",
            ));
        }
        let event = inner::Event {
            flags,
            suite,
            kind,
            count,
            first_seq,
            policy_epoch,
            hlc,
            schema_id: fixed(schema_id)?,
            meta,
            payload,
        };
        let ready = self.state().ready(&event, revision);
        if let Err(FrameError::Seat(generation)) = ready {
            sealer.call_method1("new_seat", (address, generation, hlc >> 16))?;
        }
        match self.write(py, &event, revision, &signer.0)? {
            Ok(whole) => Ok(EventFrame {
                whole: whole.unbind(),
                meta_len: meta.len() + event.tag_bytes(),
                payload_len: payload.len() + event.tag_bytes(),
            }),
            Err(FrameError::Seat(_)) => Err(unfit("the keys changed while new ones were created")),
            Err(FrameError::Refused) => Err(unfit("a section is too large for a frame")),
        }
    }

    fn __repr__(&self) -> String {
        format!("{:?}", self.state())
    }
}
