//! One record of the event log.
//!
//! ```text
//! magic 4 "MFR1" | length 4 | index 8 | token 8 | schema id 8 | schema version 4 | place 4 | head crc 4 | body crc 4 | body
//! body: route 8 | producer 8 | incarnation 8 | metadata length 4 | metadata section | payload section      (MB1, one event)
//! ```
//! For an event of another site, the metadata length has its highest bit set, and the 8 bytes of the mirror's tag follow.
//! Integers are big-endian, and checksums are CRC32C. `place` is the position of the record in its append. All records
//! of an append are acknowledged together. So a gap among them is not damage if no later append follows: the append was
//! interrupted.

use std::sync::Arc;

use meshfold_core::batch;
use meshfold_core::event::{Event, Tag};
use meshfold_core::format_level::FormatLevel;

/// Length of the head in bytes.
pub const HEAD_BYTES: usize = 48;
/// Maximum length of a body: a value of the maximum size with its envelope.
pub const BODY_BYTES_MAX: usize = 65 * 1024 * 1024;
pub(crate) const MAGIC: [u8; 4] = *b"MFR1";

/// The head of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// Length of the body in bytes.
    pub length: usize,
    /// Number in the log, from 1.
    pub index: u64,
    /// The writer's fencing token.
    pub token: u64,
    /// Id of the schema.
    pub schema: [u8; 8],
    /// Version of the schema.
    pub version: u32,
    /// Position in its append.
    pub place: u32,
    body_crc: u32,
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes[at..at + 4].try_into().unwrap_or_default())
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(bytes[at..at + 8].try_into().unwrap_or_default())
}

impl Head {
    /// Parse a head. Returns None for invalid bytes.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let head = bytes.get(..HEAD_BYTES)?;
        let length = u32_at(head, 4) as usize;
        if head[..4] != MAGIC
            || length > BODY_BYTES_MAX
            || u32_at(head, 40) != crc32c::crc32c(&head[..40])
        {
            return None;
        }
        Some(Self {
            length,
            index: u64_at(head, 8),
            token: u64_at(head, 16),
            schema: head[24..32].try_into().unwrap_or_default(),
            version: u32_at(head, 32),
            place: u32_at(head, 36),
            body_crc: u32_at(head, 44),
        })
    }

    /// Whether the body matches its checksum.
    pub fn matches(&self, body: &[u8]) -> bool {
        body.len() == self.length && crc32c::crc32c(body) == self.body_crc
    }
}

/// Added to the length of the metadata if the body ends with the tag of a mirror.
const MIRRORED: u32 = 1 << 31;

/// Encode the body of an event.
pub fn body(event: &Arc<Event>, level: FormatLevel) -> Vec<u8> {
    let (meta, payload) = batch::encode(std::slice::from_ref(event), level);
    let mut body = Vec::with_capacity(28 + meta.len() + payload.len());
    for tag in [event.route, event.producer, event.incarnation] {
        body.extend_from_slice(&tag);
    }
    let length = meta.len() as u32 | event.mirror.map_or(0, |_| MIRRORED);
    body.extend_from_slice(&length.to_be_bytes());
    body.extend_from_slice(&meta);
    body.extend_from_slice(&payload);
    body.extend(event.mirror.iter().flatten());
    body
}

/// Append a record to `out`.
pub fn encode(
    out: &mut Vec<u8>,
    event: &Arc<Event>,
    (index, token, place): (u64, u64, u32),
    (schema, version): ([u8; 8], u32),
) {
    let body = body(event, FormatLevel::FIRST);
    let mut head = Vec::with_capacity(HEAD_BYTES);
    head.extend_from_slice(&MAGIC);
    head.extend_from_slice(&(body.len() as u32).to_be_bytes());
    head.extend_from_slice(&index.to_be_bytes());
    head.extend_from_slice(&token.to_be_bytes());
    head.extend_from_slice(&schema);
    head.extend_from_slice(&version.to_be_bytes());
    head.extend_from_slice(&place.to_be_bytes());
    head.extend_from_slice(&crc32c::crc32c(&head).to_be_bytes());
    head.extend_from_slice(&crc32c::crc32c(&body).to_be_bytes());
    out.extend_from_slice(&head);
    out.extend_from_slice(&body);
}

/// Decode the event of a body. Returns None for invalid bytes.
pub fn decode(body: &[u8]) -> Option<Event> {
    let tag = |at: usize| -> Option<Tag> { body.get(at..at + 8)?.try_into().ok() };
    let (route, producer, incarnation) = (tag(0)?, tag(8)?, tag(16)?);
    let length = u32_at(body.get(..28)?, 24);
    let (body, mirror) = match length & MIRRORED {
        0 => (body, None),
        _ => body
            .split_last_chunk()
            .map(|(rest, tag)| (rest, Some(*tag)))?,
    };
    let meta_end = 28 + (length & !MIRRORED) as usize;
    let meta = body.get(28..meta_end)?;
    let mut events =
        batch::decode(meta, Some(&body[meta_end..]), route, producer, incarnation).ok()?;
    let mut event = events.pop().filter(|_| events.is_empty())?;
    if mirror.is_some() {
        event.extra_mut().mirror = mirror;
    }
    Some(event)
}
