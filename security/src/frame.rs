//! Event frames (MF1, kinds 1 and 7). Each is written into one buffer, and the use of the route's subkeys is counted.
//!
//! Invariants
//! - Each encrypted section has its own counter, which is used up before the section is encrypted.
//! - A generation of subkeys that is used up is never used again.

use std::fmt;

use crate::section::{SectionKey, TAG_BYTES};
use crate::sign::{SigningKey, sha256};

/// Length of the header, which comes before the sections.
pub const HEADER_BYTES: usize = 96;
/// Length of the signature, which comes after the sections.
pub const SIGNATURE_BYTES: usize = 64;
const DOMAIN: &[u8] = b"MF1 sig\0";
pub(crate) const ENC: u8 = 1;
pub(crate) const SIG: u8 = 8;

/// When to start a new generation of subkeys: after this many frames, bytes, or milliseconds by the frames' timestamps.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Frames, at most 2^63.
    pub frames: u64,
    /// Bytes of both sections.
    pub bytes: u64,
    /// Milliseconds since the first frame.
    pub ms: u64,
}

/// The subkeys of a route for certain epochs.
#[derive(Debug)]
pub struct Seat {
    /// Revision of the keyring from which they were derived.
    pub revision: u64,
    /// Generation of the subkeys.
    pub generation: u32,
    /// When the epochs are valid, by the frames' timestamps in milliseconds.
    pub ms: (u64, u64),
    /// The epochs as written to the header.
    pub vector: [u8; 14],
    /// The cipher suite as written to the header.
    pub suite: u8,
    /// For the metadata and for the payload: the key, and the authenticated data before and after the header.
    pub sections: [(SectionKey, Vec<u8>, Vec<u8>); 2],
}

/// The content of a frame.
#[derive(Clone, Copy, Debug)]
pub struct Event<'a> {
    /// Flags of the frame.
    pub flags: u8,
    /// The suite to write if the frame is not encrypted.
    pub suite: u8,
    /// The kind: 1, or 7 for a chunk.
    pub kind: u8,
    /// Number of events.
    pub count: u16,
    /// Number of the first event.
    pub first_seq: u64,
    /// The policy epoch that the sender knows.
    pub policy_epoch: u32,
    /// The timestamp of the frame.
    pub hlc: u64,
    /// The id of the events' schema.
    pub schema_id: [u8; 8],
    /// The metadata before encryption.
    pub meta: &'a [u8],
    /// The payload before encryption.
    pub payload: &'a [u8],
}

impl Event<'_> {
    fn sealed(&self) -> bool {
        self.flags & ENC != 0
    }

    /// Return by how many bytes each section grows when it is encrypted.
    pub fn tag_bytes(&self) -> usize {
        if self.sealed() { TAG_BYTES } else { 0 }
    }

    /// Return the length of the frame in bytes.
    pub fn frame_bytes(&self) -> usize {
        let signature = if self.flags & SIG != 0 {
            SIGNATURE_BYTES
        } else {
            0
        };
        HEADER_BYTES + self.meta.len() + self.payload.len() + 2 * self.tag_bytes() + signature
    }
}

/// Why a frame was not written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameError {
    /// The subkeys are missing or outdated. Create those of this generation and try again. No counter was used.
    Seat(u32),
    /// A section is too long, the buffer has the wrong length, or the encryption failed.
    Refused,
}

/// The current subkeys of one route, and how much they have been used in one incarnation of the sender.
pub struct RouteSeal {
    digest: [u8; 32],
    sender_tag: [u8; 8],
    incarnation: [u8; 8],
    limits: Limits,
    generation: u32,
    frames: u64,
    bytes: u64,
    began_ms: u64,
    seat: Option<Seat>,
}

impl RouteSeal {
    /// Create the state for a route, given by its digest, and for one incarnation of a sender.
    pub fn new(
        digest: [u8; 32],
        sender_tag: [u8; 8],
        incarnation: [u8; 8],
        limits: Limits,
    ) -> Self {
        Self {
            digest,
            sender_tag,
            incarnation,
            limits,
            generation: 0,
            frames: 0,
            bytes: 0,
            began_ms: 0,
            seat: None,
        }
    }

    /// Return (generation, next counter). A reader needs them after an unclean stop of the sender.
    pub fn standing(&self) -> (u32, u64) {
        (self.generation, 2 * self.frames)
    }

    /// Use these subkeys from now on.
    pub fn take_seat(&mut self, seat: Seat) {
        self.seat = Some(seat);
    }

    /// Drop the subkeys. Their counters stay used.
    pub fn erase(&mut self) {
        self.seat = None;
    }

    /// Return the generation for a frame with this many bytes.
    fn next_generation(&self, bytes: u64, at_ms: u64) -> u32 {
        let full = self.frames > 0
            && (self.frames >= self.limits.frames
                || self.bytes + bytes > self.limits.bytes
                || at_ms.saturating_sub(self.began_ms) > self.limits.ms);
        self.generation + u32::from(full)
    }

    /// Write a frame into `out`, which must have `frame_bytes` bytes. `signer` signs it if its flags say so.
    ///
    /// `revision` is that of the current keyring. Subkeys of another revision are not used.
    pub fn write(
        &mut self,
        event: &Event<'_>,
        revision: u64,
        signer: &SigningKey,
        out: &mut [u8],
    ) -> Result<(), FrameError> {
        let at_ms = event.hlc >> 16;
        let bytes = (event.meta.len() + event.payload.len()) as u64;
        let generation = self.ready(event, revision)?;
        let tags = event.tag_bytes();
        let lengths = [event.meta, event.payload].map(|part| u32::try_from(part.len() + tags));
        let [Ok(meta_len), Ok(payload_len)] = lengths else {
            return Err(FrameError::Refused);
        };
        if out.len() != event.frame_bytes() {
            return Err(FrameError::Refused);
        }
        // Count first. Whatever happens to the frame, its counters are never used again.
        if generation != self.generation || self.frames == 0 {
            (self.generation, self.frames, self.bytes) = (generation, 0, 0);
            self.began_ms = at_ms;
        }
        let counter = 2 * self.frames;
        self.frames += 1;
        self.bytes += bytes;
        let header = self.header(event, counter, meta_len, payload_len);
        let (head, rest) = out.split_at_mut(HEADER_BYTES);
        head.copy_from_slice(&header);
        let (meta, rest) = rest.split_at_mut(meta_len as usize);
        let (payload, signature) = rest.split_at_mut(payload_len as usize);
        self.sections(event, counter, &header, meta, payload)?;
        if event.flags & SIG != 0 {
            let said = signed_bytes(&self.digest, &header, meta, payload);
            signature.copy_from_slice(&signer.sign(&said));
        }
        Ok(())
    }

    /// Return the generation for the next frame, if its subkeys are available.
    pub fn ready(&self, event: &Event<'_>, revision: u64) -> Result<u32, FrameError> {
        let at_ms = event.hlc >> 16;
        let bytes = (event.meta.len() + event.payload.len()) as u64;
        let generation = self.next_generation(bytes, at_ms);
        let here = self.seat.as_ref().is_some_and(|seat| {
            seat.revision == revision
                && seat.generation == generation
                && (seat.ms.0..seat.ms.1).contains(&at_ms)
        });
        if event.sealed() && !here {
            return Err(FrameError::Seat(generation));
        }
        Ok(generation)
    }

    fn sections(
        &self,
        event: &Event<'_>,
        counter: u64,
        header: &[u8],
        meta: &mut [u8],
        payload: &mut [u8],
    ) -> Result<(), FrameError> {
        let Some(seat) = self.seat.as_ref().filter(|_| event.sealed()) else {
            meta.copy_from_slice(event.meta);
            payload.copy_from_slice(event.payload);
            return Ok(());
        };
        let mut bound = Vec::with_capacity(2 * HEADER_BYTES + 16);
        let parts = [(event.meta, meta), (event.payload, payload)];
        for ((at, (plain, out)), (key, before, behind)) in (0..).zip(parts).zip(&seat.sections) {
            bound.clear();
            bound.extend_from_slice(before);
            bound.extend_from_slice(header);
            bound.extend_from_slice(behind);
            if !key.seal(counter + at, plain, &bound, out) {
                return Err(FrameError::Refused);
            }
        }
        Ok(())
    }

    /// Return the 96 bytes of the header.
    fn header(
        &self,
        event: &Event<'_>,
        counter: u64,
        meta_len: u32,
        payload_len: u32,
    ) -> [u8; HEADER_BYTES] {
        let seat = self.seat.as_ref().filter(|_| event.sealed());
        let suite = seat.map_or(event.suite, |seat| seat.suite);
        let vector = seat.map_or([0; 14], |seat| seat.vector);
        let mut out = [0; HEADER_BYTES];
        let mut at = 0;
        let mut put = |part: &[u8]| {
            out[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        };
        put(b"MF");
        put(&[1, event.flags, suite, event.kind]);
        put(&event.count.to_be_bytes());
        put(&self.digest[..8]);
        put(&self.sender_tag);
        put(&self.incarnation);
        put(&event.first_seq.to_be_bytes());
        put(&self.generation.to_be_bytes());
        put(&event.policy_epoch.to_be_bytes());
        put(&counter.to_be_bytes());
        put(&event.hlc.to_be_bytes());
        put(&meta_len.to_be_bytes());
        put(&payload_len.to_be_bytes());
        put(&event.schema_id);
        put(&vector);
        out
    }
}

impl fmt::Debug for RouteSeal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RouteSeal({} frames, REDACTED)", self.frames)
    }
}

/// Return the bytes that are signed. They contain the digest of the payload instead of the payload. So the signature is
/// valid for both forms of a frame.
pub(crate) fn signed_bytes(
    digest: &[u8; 32],
    header: &[u8],
    meta: &[u8],
    payload: &[u8],
) -> Vec<u8> {
    let hashed = (!payload.is_empty()).then(|| sha256(payload));
    signed_digest(
        digest,
        header,
        meta,
        hashed.as_ref().map_or(&[], |hashed| hashed),
    )
}

/// Like `signed_bytes`, given the digest of the payload.
pub(crate) fn signed_digest(
    digest: &[u8; 32],
    header: &[u8],
    meta: &[u8],
    payload_digest: &[u8],
) -> Vec<u8> {
    [DOMAIN, digest, header, meta, payload_digest].concat()
}
