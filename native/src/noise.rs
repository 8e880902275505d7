//! Noise handshakes, and the session of a tunnel. The session's keys stay in Rust memory.

use meshfold_security::{Handshake, Session};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

fn out_of_turn() -> PyErr {
    PyValueError::new_err("the handshake does not allow this step")
}

/// One side of a Noise handshake.
#[pyclass(module = "meshfold_native")]
pub(crate) struct NoiseHandshake(Option<Handshake>);

#[pymethods]
impl NoiseHandshake {
    #[new]
    #[pyo3(signature = (prologue, entropy, private, theirs, psk=None))]
    fn new(
        prologue: &[u8],
        entropy: [u8; 32],
        private: Option<[u8; 32]>,
        theirs: Option<[u8; 32]>,
        psk: Option<[u8; 32]>,
    ) -> PyResult<Self> {
        let handshake = Handshake::new(
            prologue,
            entropy,
            private.as_ref(),
            theirs.as_ref(),
            psk.as_ref(),
        );
        Ok(Self(Some(handshake.ok_or_else(out_of_turn)?)))
    }

    /// Return the next message, with an encrypted payload.
    fn write(&mut self, payload: &[u8]) -> PyResult<Vec<u8>> {
        let message = self.0.as_mut().and_then(|state| state.write(payload));
        message.ok_or_else(out_of_turn)
    }

    /// Return the payload of the other side's message, or None if that is not valid.
    fn read(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        self.0.as_mut()?.read(message)
    }

    /// Return the public key of the other side.
    fn theirs(&self) -> PyResult<&[u8]> {
        let public = self.0.as_ref().and_then(Handshake::theirs);
        public.ok_or_else(out_of_turn)
    }

    /// End the handshake, and return its session.
    fn finish(&mut self) -> PyResult<NoiseSession> {
        let session = self.0.take().and_then(Handshake::finish);
        session.map(NoiseSession).ok_or_else(out_of_turn)
    }

    /// End the handshake, and return the initiator's key, the responder's key and the handshake hash.
    fn split(&mut self) -> PyResult<(Vec<u8>, Vec<u8>, Vec<u8>)> {
        let keys = self.0.take().and_then(Handshake::split);
        keys.map(Into::into).ok_or_else(out_of_turn)
    }
}

/// The keys that a handshake has led to.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct NoiseSession(Session);

#[pymethods]
impl NoiseSession {
    /// Encrypt a message with a counter as its nonce.
    fn seal(&self, counter: u64, plain: &[u8]) -> PyResult<Vec<u8>> {
        let sealed = self.0.seal(counter, plain);
        sealed.ok_or_else(|| PyValueError::new_err("the message is too long for Noise"))
    }

    /// Decrypt a message. Return None if its tag is not valid.
    fn open(&self, counter: u64, sealed: &[u8]) -> Option<Vec<u8>> {
        self.0.open(counter, sealed)
    }
}
