//! Frames of byte streams, and the streams that are open on a port.
//!
//! A frame is its kind (1 byte), the id of its stream (16 bytes), its index in the stream (8 bytes, little-endian) and
//! a body. `meshfold_actors.streams.frames` has the same format for Python.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::{Outcome, Tick};
use crate::expr::{Fault, bytes};
use crate::operator::Item;
use crate::operator::traits::Keeps;
use crate::value::Value;

pub(super) const BEGIN: u8 = 0;
pub(super) const DATA: u8 = 1;
pub(super) const END: u8 = 2;
pub(super) const ERROR: u8 = 3;

const BODY_BYTES_MAX: usize = 262_144;
/// Maximum number of open streams. Another one breaks the stream that has been silent for the longest time.
const OPEN_MAX: usize = 64;
/// How many ended streams are remembered, so that their late frames are not reported again.
const ENDED_MAX: usize = 256;

type Id = [u8; 16];

pub(super) struct Frame<'a> {
    pub(super) kind: u8,
    id: Id,
    index: u64,
    pub(super) body: &'a [u8],
}

impl<'a> Frame<'a> {
    pub(super) fn read(value: &'a Value) -> Result<Self, Fault> {
        let read = |bytes: &'a [u8]| {
            let (&kind, rest) = bytes.split_first()?;
            let (&id, rest) = rest.split_first_chunk()?;
            let (&index, body) = rest.split_first_chunk()?;
            let index = u64::from_le_bytes(index);
            let valid =
                kind <= ERROR && body.len() <= BODY_BYTES_MAX && (kind != BEGIN || index == 0);
            valid.then_some(Self {
                kind,
                id,
                index,
                body,
            })
        };
        read(bytes(value)?).ok_or("the value is not a frame of a byte stream")
    }
}

/// Numbers the frames of a stream and emits them on the first output.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Writer {
    id: Id,
    index: u64,
}

impl Writer {
    pub(super) fn new(id: Id) -> Self {
        Self { id, index: 0 }
    }

    pub(super) fn write(&mut self, kind: u8, body: &[u8], tick: &mut Tick) -> Outcome {
        let frame = [&[kind][..], &self.id, &self.index.to_le_bytes(), body].concat();
        self.index += 1;
        tick.emit(0, &Value::Bytes(frame.into()))
    }
}

/// What is known about one stream.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Stream {
    /// Continues the stream on the output, with the same id.
    pub(super) writer: Writer,
    next: u64,
    pub(super) content_type: Value,
    /// The size and the number of the data frames so far.
    pub(super) bytes: usize,
    pub(super) frames: usize,
    pub(super) began: i64,
    /// Data that the template has not emitted yet.
    pub(super) buffer: Vec<u8>,
    pub(super) causes: Item,
}

/// What a template does with the frames of a stream.
pub(super) trait Reader {
    /// See `Traits`.
    const KEEPS: Keeps;

    /// Process a begin, data or end frame. After a failure, the rest of the stream is skipped.
    fn frame(&self, stream: &mut Stream, frame: &Frame, tick: &mut Tick) -> Outcome;

    /// The stream has ended with an error, has a gap, or was given up.
    fn broken(&self, stream: &mut Stream, why: &str, tick: &mut Tick) -> Outcome;
}

/// The streams of one input.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Streams {
    /// The stream with the latest frame is last.
    pub(super) open: VecDeque<Stream>,
    ended: VecDeque<Id>,
    /// Frames that came twice, or after the end of their stream.
    skipped: u64,
}

impl Streams {
    /// Pass the frame of a tick to a reader.
    pub(super) fn read(&mut self, reader: &impl Reader, tick: &mut Tick) -> Outcome {
        let value = tick.value();
        let frame = Frame::read(&value)?;
        let place = self
            .open
            .iter()
            .position(|stream| stream.writer.id == frame.id);
        if place.map_or_else(
            || self.ended.contains(&frame.id),
            |place| frame.index < self.open[place].next,
        ) {
            self.skipped += 1;
            return Ok(());
        }
        let mut stream = place
            .and_then(|place| self.open.remove(place))
            .unwrap_or_else(|| Stream {
                writer: Writer::new(frame.id),
                began: tick.now,
                causes: tick.causes(),
                ..Stream::default()
            });
        stream.causes.also(&tick.item);
        let gap = frame.index > stream.next;
        let outcome = if gap {
            reader.broken(&mut stream, "a frame of the stream is missing", tick)
        } else if frame.kind == ERROR {
            reader.broken(&mut stream, &String::from_utf8_lossy(frame.body), tick)
        } else {
            stream.count(&frame);
            reader.frame(&mut stream, &frame, tick)
        };
        if gap || frame.kind >= END || outcome.is_err() {
            self.end(frame.id);
            return outcome;
        }
        self.open.push_back(stream);
        if self.open.len() > OPEN_MAX
            && let Some(mut silent) = self.open.pop_front()
        {
            self.end(silent.writer.id);
            tick.lost = reader
                .broken(&mut silent, "too many streams are open", tick)
                .err();
        }
        Ok(())
    }

    fn end(&mut self, id: Id) {
        if self.ended.len() >= ENDED_MAX {
            self.ended.pop_front();
        }
        self.ended.push_back(id);
    }

    pub(super) fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![("open", self.open.len() as u64), ("skipped", self.skipped)]
    }
}

impl Stream {
    fn count(&mut self, frame: &Frame) {
        self.next += 1;
        if frame.kind == BEGIN {
            self.content_type = Value::text(&String::from_utf8_lossy(frame.body));
        } else if frame.kind == DATA {
            self.bytes += frame.body.len();
            self.frames += 1;
        }
    }
}
