//! Verifies and decrypts stored frames. Hash links between the frames of a writer save most signature checks.
//!
//! The metadata of a linked frame starts with a digest of its writer's previous frame. The signature of the last frame
//! in a chain therefore covers the whole chain, and a reader that catches up verifies only that one. Each frame still
//! has its own signature for readers that receive it alone.

use std::ops::Range;
use std::sync::Arc;

use crate::frame::{ENC, HEADER_BYTES, SIG, SIGNATURE_BYTES, signed_bytes, signed_digest};
use crate::section::{SectionKey, TAG_BYTES};
use crate::sign::{VerifyingKey, sha256};

/// 128 bits resist second preimages. A collision would only let a sender vouch for two of its own frames.
const LINK_BYTES: usize = 16;
/// A larger frame is not linked to, because its signature is a small part of its cost.
const LINKED_BYTES_MAX: usize = 4096;
const FRAME_BYTES_MAX: usize = 1024 * 1024;
const DIGEST_BYTES: usize = 32;

const ZSTD_META: u8 = 2;
const ZSTD_PAYLOAD: u8 = 4;
const LAST: u8 = 16;
const LINKED: u8 = 32;
const EVENT: u8 = 1;
const CHUNK: u8 = 7;
const PROGRESS_SCHEMA: &[u8] = b"progress";
const SNAPSHOT_SCHEMA: &[u8] = b"snapshot";
/// The first sequence number of a progress report is its kind, from 1 up to this.
const PROGRESS_KINDS: u64 = 10;

const COUNT: Range<usize> = 6..8;
const HLC: Range<usize> = 56..64;
/// What selects the keys of a frame: version; suite and kind; route, sender and incarnation; generation; key epochs.
const KEY_FIELDS: [Range<usize>; 5] = [0..3, 4..6, 8..32, 40..44, 80..96];

/// Why a frame is invalid: the reason that is counted, and a description.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejection(pub &'static str, pub &'static str);

/// The header of a frame.
#[derive(Clone, Copy, Debug)]
pub struct Header(pub [u8; HEADER_BYTES]);

impl Header {
    /// Return the header of a frame, if it has one of this version.
    pub fn of(frame: &[u8]) -> Option<Self> {
        let bytes: [u8; HEADER_BYTES] = *frame.first_chunk()?;
        let is_known = matches!(bytes, [b'M', b'F', 1, 0..64, 1 | 2, .., 0, 0]);
        (is_known && frame.len() <= FRAME_BYTES_MAX).then_some(Self(bytes))
    }

    fn number(&self, at: Range<usize>) -> u64 {
        let bytes = self.0[at].iter();
        bytes.fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    fn has(&self, flag: u8) -> bool {
        self.0[3] & flag != 0
    }

    fn kind(&self) -> u8 {
        self.0[5]
    }

    /// Return the number of events or rows.
    pub fn count(&self) -> u16 {
        u16::from_be_bytes([self.0[COUNT.start], self.0[COUNT.start + 1]])
    }

    /// Return the events that the frame adds to the count of its entry.
    pub fn counted_events(&self) -> u16 {
        let is_counted = self.kind() == EVENT && self.schema_id() != SNAPSHOT_SCHEMA;
        if is_counted { self.count() } else { 0 }
    }

    /// Return the tag of the node that claims to have signed the frame.
    pub fn sender(&self) -> [u8; 8] {
        self.number(16..24).to_be_bytes()
    }

    /// Return the number of the first event.
    pub fn first_seq(&self) -> u64 {
        self.number(32..40)
    }

    /// Return the timestamp of the frame.
    pub fn hlc(&self) -> u64 {
        self.number(HLC)
    }

    /// Return the id of the events' schema.
    pub fn schema_id(&self) -> &[u8] {
        &self.0[72..80]
    }

    /// Return whether the metadata and the payload are compressed.
    pub fn compression(&self) -> (bool, bool) {
        (self.has(ZSTD_META), self.has(ZSTD_PAYLOAD))
    }

    /// Return the header of one frame with the events from this one on, up to a frame with this timestamp.
    #[must_use]
    pub fn extended(mut self, count: u16, hlc: u64) -> Self {
        self.0[COUNT].copy_from_slice(&count.to_be_bytes());
        self.0[HLC].copy_from_slice(&hlc.to_be_bytes());
        self
    }

    /// Return where the metadata ends, and the length of the payload.
    fn layout(&self) -> (usize, usize) {
        let length = |at| usize::try_from(self.number(at)).unwrap_or(FRAME_BYTES_MAX);
        (HEADER_BYTES + length(64..68), length(68..72))
    }
}

/// Return the digest that links the next frame to this one. None if this one is too large.
pub fn link_to(frame: &[u8]) -> Option<[u8; LINK_BYTES]> {
    let digest = (frame.len() <= LINKED_BYTES_MAX).then(|| sha256(frame))?;
    digest.first_chunk().copied()
}

/// A node as the writer of one route.
pub struct Signer {
    /// The digest of the address to which its frames are bound.
    pub digest: [u8; 32],
    /// Its tag.
    pub tag: [u8; 8],
    /// Its public key.
    pub public: Arc<VerifyingKey>,
}

impl Signer {
    /// Run all checks of a frame that need no secret key. With `has_digest`, it has the digest of its payload in place
    /// of the payload.
    pub fn verify(
        &self,
        frame: &[u8],
        accepts_plain: bool,
        has_digest: bool,
    ) -> Result<(), Rejection> {
        let header = Header::of(frame).ok_or(Rejection("magic", "not a frame"))?;
        self.check(&header, frame, accepts_plain, has_digest)?;
        let is_signed = self.has_signed(&header, frame, has_digest);
        require(is_signed, "sig", "the signature is not valid")
    }

    fn check(
        &self,
        header: &Header,
        frame: &[u8],
        accepts_plain: bool,
        has_digest: bool,
    ) -> Result<(), Rejection> {
        let is_chunk = header.kind() == CHUNK;
        let has_events = is_chunk || header.kind() == EVENT;
        require(has_events, "kind", "neither events nor a chunk")?;
        require(header.has(SIG), "unsigned", "a frame without a signature")?;
        let is_last_valid = is_chunk || !header.has(LAST);
        require(is_last_valid, "flags", "the flag LAST without a chunk")?;
        let is_secret = accepts_plain || header.has(ENC);
        require(is_secret, "flags", "plaintext on an encrypted route")?;
        let is_own = header.0[8..16] == self.digest[..8] && header.sender() == self.tag;
        require(is_own, "route", "not a frame of this route and sender")?;
        let (first, count) = (header.first_seq(), u64::from(header.count()));
        let has_numbers = if header.schema_id() == PROGRESS_SCHEMA {
            count == 0 && (1..=PROGRESS_KINDS).contains(&first)
        } else {
            count > 0 && first > 0 && first.saturating_add(count) < 1 << 63
        };
        require(has_numbers, "limit", "impossible sequence numbers")?;
        require(!(is_chunk && has_digest), "kind", "a chunk without payload")?;
        let (middle, payload_bytes) = header.layout();
        let tail = match payload_bytes {
            1.. if has_digest => DIGEST_BYTES,
            _ => payload_bytes,
        };
        let expected = middle + tail + SIGNATURE_BYTES;
        require(frame.len() >= expected, "short", "a frame that is cut off")?;
        require(frame.len() == expected, "ext", "a frame that is too long")
    }

    /// The frame must have passed `check`.
    fn has_signed(&self, header: &Header, frame: &[u8], has_digest: bool) -> bool {
        let (sections, signature) = frame.split_at(frame.len() - SIGNATURE_BYTES);
        let (head, tail) = sections.split_at(header.layout().0);
        let (head, meta) = head.split_at(HEADER_BYTES);
        let signed = if has_digest {
            signed_digest(&self.digest, head, meta, tail)
        } else {
            signed_bytes(&self.digest, head, meta, tail)
        };
        self.public.holds(signature, &signed)
    }
}

fn require(holds: bool, reason: &'static str, what: &'static str) -> Result<(), Rejection> {
    holds.then_some(()).ok_or(Rejection(reason, what))
}

/// The key of a section, and its associated data after the header.
pub type BoundKey = (Arc<SectionKey>, Vec<u8>);

/// The keys of all frames that have the same writer, route, run and key epochs as a given one.
pub struct WriterKeys {
    /// Who signs the frames.
    pub signer: Signer,
    /// The header of the given frame.
    pub like: Header,
    /// None if that is not encrypted.
    pub meta: Option<BoundKey>,
    /// None also if the payloads are not read.
    pub payload: Option<BoundKey>,
}

impl WriterKeys {
    /// Return whether a frame claims to have these keys.
    pub fn fits(&self, header: &Header) -> bool {
        let is_same = |at: &Range<usize>| header.0[at.clone()] == self.like.0[at.clone()];
        header.has(ENC) && KEY_FIELDS.iter().all(is_same)
    }

    /// Return the metadata of a frame, which may be compressed. It does not verify the signature.
    pub fn metadata(&self, header: &Header, frame: &[u8]) -> Result<Vec<u8>, Rejection> {
        self.linked_metadata(header, frame).map(|(_, meta)| meta)
    }

    fn linked_metadata(
        &self,
        header: &Header,
        frame: &[u8],
    ) -> Result<(Option<[u8; LINK_BYTES]>, Vec<u8>), Rejection> {
        let section = frame.get(HEADER_BYTES..header.layout().0);
        let mut meta = decrypt(self.meta.as_ref(), header, section, b"MF1m", 0)?;
        if !header.has(LINKED) {
            return Ok((None, meta));
        }
        let link = meta.first_chunk().copied();
        meta.drain(..LINK_BYTES.min(meta.len()));
        Ok((link, meta))
    }

    /// Like `metadata`, for the payload.
    pub fn payload(&self, header: &Header, frame: &[u8]) -> Result<Vec<u8>, Rejection> {
        let (middle, bytes) = header.layout();
        if bytes == 0 {
            return Ok(Vec::new());
        }
        let section = frame.get(middle..middle + bytes);
        decrypt(self.payload.as_ref(), header, section, b"MF1d", 1)
    }
}

fn decrypt(
    key: Option<&BoundKey>,
    header: &Header,
    section: Option<&[u8]>,
    domain: &[u8],
    step: u64,
) -> Result<Vec<u8>, Rejection> {
    let section = section.ok_or(Rejection("short", "a frame that is cut off"))?;
    if !header.has(ENC) {
        return Ok(section.to_vec());
    }
    let open = || {
        let (key, behind) = key?;
        let counter = header.number(48..56).checked_add(step)?;
        let mut plain = vec![0; section.len().checked_sub(TAG_BYTES)?];
        let bound = [domain, &header.0, behind].concat();
        key.open(counter, section, &bound, &mut plain)
            .then_some(plain)
    };
    open().ok_or(Rejection("tag", "a section cannot be decrypted"))
}

/// Why a frame was not added to `Chains`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unlinked {
    /// It needs other keys.
    Key,
    /// It is invalid, or has no whole batch.
    Unusual,
}

/// Consecutive frames of one writer, each of which links to the one before it.
struct Chain {
    first: usize,
    keys: Arc<WriterKeys>,
    last: Header,
    frame: Vec<u8>,
}

/// Frames of any writers, whose signatures are verified together.
///
/// Invariant: the metadata of a frame is only returned if a valid signature of its sender covers the frame, either
/// directly or through the links.
#[derive(Default)]
pub struct Chains {
    all: Vec<Chain>,
    /// For each writer: its last chain.
    growing: Vec<Option<usize>>,
    metadata: Vec<Vec<u8>>,
}

impl Chains {
    /// Return the number of signatures that `verify` checks.
    pub fn signatures(&self) -> usize {
        self.all.len()
    }

    /// Add the next frame. `writer` is a small number that stands for its keys.
    pub fn add(
        &mut self,
        writer: usize,
        keys: &Arc<WriterKeys>,
        header: Header,
        frame: &[u8],
    ) -> Result<(), Unlinked> {
        if !keys.fits(&header) {
            return Err(Unlinked::Key);
        }
        let is_whole = header.schema_id() == PROGRESS_SCHEMA || header.layout().1 > TAG_BYTES;
        let checked = keys.signer.check(&header, frame, false, false);
        if !is_whole || header.kind() != EVENT || checked.is_err() {
            return Err(Unlinked::Unusual);
        }
        let opened = keys.linked_metadata(&header, frame);
        let (link, meta) = opened.map_err(|_| Unlinked::Unusual)?;
        if writer >= self.growing.len() {
            self.growing.resize(writer + 1, None);
        }
        let growing = self.growing[writer].map(|at| &mut self.all[at]);
        let continues = |chain: &&mut Chain| {
            Arc::ptr_eq(&chain.keys, keys) && link.is_some() && link == link_to(&chain.frame)
        };
        if let Some(chain) = growing.filter(continues) {
            chain.last = header;
            frame.clone_into(&mut chain.frame);
        } else {
            self.growing[writer] = Some(self.all.len());
            self.all.push(Chain {
                first: self.metadata.len(),
                keys: keys.clone(),
                last: header,
                frame: frame.to_vec(),
            });
        }
        self.metadata.push(meta);
        Ok(())
    }

    /// Return the metadata of the frames, up to the first one of a chain whose signature is not valid.
    pub fn verify(mut self) -> Vec<Vec<u8>> {
        let is_forged = |chain: &&Chain| {
            let signer = &chain.keys.signer;
            !signer.has_signed(&chain.last, &chain.frame, false)
        };
        if let Some(forged) = self.all.iter().find(is_forged) {
            // All frames before it belong to earlier chains.
            self.metadata.truncate(forged.first);
        }
        self.metadata
    }
}
