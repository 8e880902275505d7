//! The label of a stored message: a header with which the voters account for it without receiving its body.
//!
//! Any member can store any header, so only the exact text that a writer creates is accepted.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hmac::{Context, HMAC_SHA256, Key, Tag};
use data_encoding::BASE64;

const MAC_BYTES: usize = 16;
/// The length of the longest label.
const TEXT_BYTES_MAX: usize = 176;
/// The limit of a first row, which keeps sums of row numbers within 64 bits.
const FIRST_ROW_MAX: u64 = 1 << 62;

/// The rows of an outbox that an entry contains.
pub struct LabelRows {
    /// The number of the first row.
    pub first: u64,
    /// The number of the last row.
    pub last: u64,
    /// The events in these rows.
    pub events: u32,
    /// The time of the first row, by the writer's clock.
    pub first_ms: i64,
    /// The time of the last row.
    pub last_ms: i64,
    /// Which of the writer's outboxes of the route has them.
    pub outbox: u64,
    /// The index of this entry among those that the rows need.
    pub part: u16,
    /// The index of the last such entry.
    pub last_part: u16,
}

/// What a writer states about a message.
pub struct Label {
    /// The tag of the writer.
    pub writer: [u8; 8],
    /// The start of the writer's process.
    pub run: u64,
    /// A counter in that process.
    pub number: u64,
    /// The events in the message.
    pub events: u32,
    /// The SHA-256 of its body.
    pub digest: [u8; 32],
    /// The incarnation of the writer's process.
    pub incarnation: [u8; 8],
    /// The start of the id of its schema.
    pub schema_tag: [u8; 4],
    /// None if the message does not come from an outbox.
    pub rows: Option<LabelRows>,
}

impl Label {
    /// Return the label in a header. Returns None unless its writer has created it for a message with this subject and
    /// size, with a ticket that is derived from the route's `secret`.
    pub fn check(text: &str, secret: &[u8], subject: &str, size_bytes: u64) -> Option<Self> {
        // The decoder would accept padding in the middle.
        if text.len() > TEXT_BYTES_MAX || text.trim_end_matches('=').contains('=') {
            return None;
        }
        let decoded = BASE64.decode(text.as_bytes()).ok()?;
        let (fields, mac) = decoded.split_last_chunk::<MAC_BYTES>()?;
        let label = Self::parse(fields)?;
        let ticket = hmac(secret, &[b"MF1 ticket", &label.writer]);
        let size = size_bytes.to_be_bytes();
        let expected = hmac(ticket.as_ref(), &[fields, &size, subject.as_bytes()]);
        verify_slices_are_equal(&expected.as_ref()[..MAC_BYTES], mac).ok()?;
        Some(label)
    }

    fn parse(mut fields: &[u8]) -> Option<Self> {
        let rest = &mut fields;
        let label = Self {
            writer: take(rest)?,
            run: u64::from_be_bytes(take(rest)?),
            number: u64::from_be_bytes(take(rest)?),
            events: u32::from_be_bytes(take(rest)?),
            digest: take(rest)?,
            incarnation: take(rest)?,
            schema_tag: take(rest)?,
            rows: if rest.is_empty() {
                None
            } else {
                Some(LabelRows::parse(rest)?)
            },
        };
        rest.is_empty().then_some(label)
    }
}

impl LabelRows {
    fn parse(rest: &mut &[u8]) -> Option<Self> {
        let first = u64::from_be_bytes(take(rest)?);
        if first > FIRST_ROW_MAX {
            return None;
        }
        let mut rows = Self {
            first,
            last: first + u64::from(u32::from_be_bytes(take(rest)?)),
            events: u32::from_be_bytes(take(rest)?),
            first_ms: i64::from_be_bytes(take(rest)?),
            last_ms: i64::from_be_bytes(take(rest)?),
            outbox: 0,
            part: 0,
            last_part: 0,
        };
        if !rest.is_empty() {
            rows.outbox = u64::from_be_bytes(take(rest)?);
            rows.part = u16::from_be_bytes(take(rest)?);
            rows.last_part = u16::from_be_bytes(take(rest)?);
        }
        Some(rows)
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (field, after) = rest.split_first_chunk::<N>()?;
    *rest = after;
    Some(*field)
}

fn hmac(key: &[u8], parts: &[&[u8]]) -> Tag {
    let mut context = Context::with_key(&Key::new(HMAC_SHA256, key));
    for part in parts {
        context.update(part);
    }
    context.sign()
}
