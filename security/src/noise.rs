//! The Noise handshake of a tunnel between two sites, and the session that it leads to. `snow` does the work.

use std::fmt;

use snow::{Builder, HandshakeState, StatelessTransportState};

const PROTOCOL: &str = "Noise_IK_25519_ChaChaPoly_SHA256";
/// Bytes that a handshake message has beyond its payload, at most: two keys and two tags.
const HANDSHAKE_BYTES: usize = 96;
const TAG_BYTES: usize = 16;

/// One side of a handshake of two messages. Each method returns None if Noise refuses the step.
pub struct Handshake(HandshakeState);

impl Handshake {
    /// Begin with a private X25519 key. The side that knows the other's public key writes first.
    pub fn new(prologue: &[u8], private: &[u8; 32], theirs: Option<&[u8; 32]>) -> Option<Self> {
        let builder = Builder::new(PROTOCOL.parse().ok()?);
        let builder = builder.prologue(prologue).ok()?;
        let builder = builder.local_private_key(private).ok()?;
        let state = match theirs {
            Some(public) => builder.remote_public_key(public).ok()?.build_initiator(),
            None => builder.build_responder(),
        };
        state.ok().map(Self)
    }

    /// Return the next message, with an encrypted payload.
    pub fn write(&mut self, payload: &[u8]) -> Option<Vec<u8>> {
        filled(payload.len() + HANDSHAKE_BYTES, |out| {
            self.0.write_message(payload, out)
        })
    }

    /// Return the payload of the other side's message. After a refused one, the right one can still be read.
    pub fn read(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        filled(message.len(), |out| self.0.read_message(message, out))
    }

    /// The public key of the other side, once it is known.
    pub fn theirs(&self) -> Option<&[u8]> {
        self.0.get_remote_static()
    }

    /// Return the session, after both messages.
    pub fn finish(self) -> Option<Session> {
        self.0.into_stateless_transport_mode().ok().map(Session)
    }
}

/// The keys of both directions. The caller numbers the messages, so that they may be lost or reordered.
pub struct Session(StatelessTransportState);

impl Session {
    /// Encrypt a message. Returns None if it is too long for Noise. A counter must never be used twice.
    pub fn seal(&self, counter: u64, plain: &[u8]) -> Option<Vec<u8>> {
        filled(plain.len() + TAG_BYTES, |out| {
            self.0.write_message(counter, plain, out)
        })
    }

    /// Decrypt a message. Returns None if its tag is not valid.
    pub fn open(&self, counter: u64, sealed: &[u8]) -> Option<Vec<u8>> {
        filled(sealed.len(), |out| {
            self.0.read_message(counter, sealed, out)
        })
    }
}

/// Return what `fill` writes into a buffer of `capacity` bytes.
fn filled(
    capacity: usize,
    fill: impl FnOnce(&mut [u8]) -> Result<usize, snow::Error>,
) -> Option<Vec<u8>> {
    let mut out = vec![0; capacity];
    let length = fill(&mut out).ok()?;
    out.truncate(length);
    Some(out)
}

impl fmt::Debug for Handshake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Handshake(REDACTED)")
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Session(REDACTED)")
    }
}
