//! Noise handshakes for channels, joining and tunnels, and the session of a tunnel. `snow` does the work.

use std::fmt;

use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::{CryptoResolver, DefaultResolver};
use snow::types::{Cipher, Dh, Hash, Random};
use snow::{Builder, HandshakeState, StatelessTransportState};

const IK: &str = "Noise_IK_25519_ChaChaPoly_SHA256";
const NK_PSK0: &str = "Noise_NKpsk0_25519_ChaChaPoly_SHA256";
/// Bytes that a handshake message has beyond its payload, at most: two keys and two tags.
const HANDSHAKE_BYTES: usize = 96;
const TAG_BYTES: usize = 16;

/// One side of a handshake of two messages. Each method returns None if Noise refuses the step.
pub struct Handshake(HandshakeState);

impl Handshake {
    /// Begin a handshake: `NKpsk0` with a pre-shared key, and otherwise `IK`. The side that knows the other's public
    /// key writes first. `entropy` becomes the ephemeral key, so it must be random and used only once.
    pub fn new(
        prologue: &[u8],
        entropy: [u8; 32],
        private: Option<&[u8; 32]>,
        theirs: Option<&[u8; 32]>,
        psk: Option<&[u8; 32]>,
    ) -> Option<Self> {
        let protocol = if psk.is_some() { NK_PSK0 } else { IK };
        let resolver = Box::new(Entropy(Some(entropy)));
        let mut builder = Builder::with_resolver(protocol.parse().ok()?, resolver);
        builder = builder.prologue(prologue).ok()?;
        if let Some(private) = private {
            builder = builder.local_private_key(private).ok()?;
        }
        if let Some(psk) = psk {
            builder = builder.psk(0, psk).ok()?;
        }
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

    /// Return the initiator's key, the responder's key and the handshake hash, after both messages. This is for
    /// messages that a `Session` cannot carry: those with associated data, or of more than 64 KiB.
    pub fn split(mut self) -> Option<[Vec<u8>; 3]> {
        self.0.is_handshake_finished().then(|| {
            let (initiator, responder) = self.0.dangerously_get_raw_split();
            let hash = self.0.get_handshake_hash();
            [initiator.to_vec(), responder.to_vec(), hash.to_vec()]
        })
    }
}

/// The default primitives of `snow`, with the caller's random bytes for one ephemeral key.
struct Entropy(Option<[u8; 32]>);

impl Random for Entropy {
    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), snow::Error> {
        let bytes = self.0.take().filter(|bytes| bytes.len() == out.len());
        out.copy_from_slice(&bytes.ok_or(snow::Error::Rng)?);
        Ok(())
    }
}

impl CryptoResolver for Entropy {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        Some(Box::new(Self(self.0)))
    }

    fn resolve_dh(&self, choice: &DHChoice) -> Option<Box<dyn Dh>> {
        DefaultResolver.resolve_dh(choice)
    }

    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn Hash>> {
        DefaultResolver.resolve_hash(choice)
    }

    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn Cipher>> {
        DefaultResolver.resolve_cipher(choice)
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
