//! `to_stream`, `from_stream`, `rebatch`, `measure` and `pace`: templates for byte streams.

use std::num::NonZeroUsize;

use serde::Deserialize;

use super::frames::{BEGIN, DATA, END, ERROR, Frame, Reader, Stream, Streams, Writer};
use super::{Behavior, Outcome, Tick, keeps, template};
use crate::event::root_trace;
use crate::expr::bytes;
use crate::number::Number;
use crate::operator::traits::{GapEffect, Keeps, Traits};
use crate::registry::DET_PROCESSING_CLOCK;
use crate::value::Value;

/// Maximum number of data frames that `to_stream` makes of one value.
const FRAMES_MAX: usize = 1 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ToStream {
    chunk: NonZeroUsize,
    content_type: Option<String>,
}

impl Behavior for ToStream {
    fn traits(&self) -> Traits {
        template(Keeps::All, GapEffect::Nothing)
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        let (value, id) = (tick.value(), root_trace(&tick.item.id));
        let chunks = bytes(&value)?.chunks(self.chunk.get());
        if chunks.len() > FRAMES_MAX {
            return Err(format!(
                "the stream would have more than {FRAMES_MAX} frames: use a larger chunk"
            ));
        }
        tick.item.key = Some(format!("{:032x}", u128::from_be_bytes(id)).into());
        let mut writer = Writer::new(id);
        if let Some(content_type) = &self.content_type {
            writer.write(BEGIN, content_type.as_bytes(), tick)?;
        }
        for chunk in chunks {
            writer.write(DATA, chunk, tick)?;
        }
        writer.write(END, &[], tick)
    }
}

/// A template that follows the streams of its input.
#[derive(Deserialize)]
#[serde(transparent)]
pub(super) struct Reading<R> {
    reader: R,
    #[serde(skip)]
    streams: Streams,
}

impl<R: Reader + Send> Behavior for Reading<R> {
    fn traits(&self) -> Traits {
        // It counts the frames, and fails if one is missing.
        template(R::KEEPS, GapEffect::Own)
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        self.streams.read(&self.reader, tick)
    }

    fn kept(&self) -> usize {
        self.streams.open.len()
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        self.streams.gauges()
    }

    keeps!(streams);
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FromStream {
    bytes_max: usize,
}

impl Reader for FromStream {
    const KEEPS: Keeps = Keeps::Clocked;

    fn frame(&self, stream: &mut Stream, frame: &Frame, tick: &mut Tick) -> Outcome {
        if stream.bytes > self.bytes_max {
            return Err(format!("the stream has more than {} bytes", self.bytes_max));
        }
        if frame.kind == DATA {
            stream.buffer.extend_from_slice(frame.body);
        } else if frame.kind == END {
            tick.also(&stream.causes);
            tick.item.key = None;
            tick.emit(0, &Value::Bytes(std::mem::take(&mut stream.buffer).into()))?;
            tick.emit_fields(
                1,
                &[
                    ("size", Value::count(stream.bytes)),
                    ("type", stream.content_type.clone()),
                ],
            )?;
        }
        Ok(())
    }

    fn broken(&self, _stream: &mut Stream, why: &str, _tick: &mut Tick) -> Outcome {
        Err(format!("the stream broke: {why:.1000}"))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rebatch {
    bytes: NonZeroUsize,
}

impl Rebatch {
    /// Emit the first `size` bytes of the buffer.
    fn flush(&self, stream: &mut Stream, size: usize, tick: &mut Tick) -> Outcome {
        if size > 0 {
            let causes = std::mem::replace(&mut stream.causes, tick.causes());
            tick.also(&causes);
        }
        let ready = stream.buffer.drain(..size);
        ready
            .as_slice()
            .chunks(self.bytes.get())
            .try_for_each(|chunk| stream.writer.write(DATA, chunk, tick))
    }
}

impl Reader for Rebatch {
    const KEEPS: Keeps = Keeps::All;

    fn frame(&self, stream: &mut Stream, frame: &Frame, tick: &mut Tick) -> Outcome {
        if frame.kind == DATA {
            stream.buffer.extend_from_slice(frame.body);
            return self.flush(
                stream,
                stream.buffer.len() - stream.buffer.len() % self.bytes,
                tick,
            );
        }
        self.flush(stream, stream.buffer.len(), tick)?;
        stream.writer.write(frame.kind, frame.body, tick)
    }

    fn broken(&self, stream: &mut Stream, why: &str, tick: &mut Tick) -> Outcome {
        self.flush(stream, stream.buffer.len(), tick)?;
        stream.writer.write(ERROR, why.as_bytes(), tick)
    }
}

#[derive(Deserialize)]
pub(super) struct Measure {}

fn stats(stream: &Stream, error: Value, tick: &mut Tick) -> Outcome {
    let seconds = Number::Int(tick.now.saturating_sub(stream.began).max(0)).float() / 1e9;
    tick.also(&stream.causes);
    tick.item.mark(DET_PROCESSING_CLOCK);
    let stats = [
        ("bytes", Value::count(stream.bytes)),
        ("frames", Value::count(stream.frames)),
        ("seconds", Value::Float(seconds)),
        ("type", stream.content_type.clone()),
        ("error", error),
    ];
    tick.emit_fields(1, &stats)
}

impl Reader for Measure {
    const KEEPS: Keeps = Keeps::Clocked;

    fn frame(&self, stream: &mut Stream, frame: &Frame, tick: &mut Tick) -> Outcome {
        stream.writer.write(frame.kind, frame.body, tick)?;
        if frame.kind == END {
            stats(stream, Value::None, tick)
        } else {
            Ok(())
        }
    }

    fn broken(&self, stream: &mut Stream, why: &str, tick: &mut Tick) -> Outcome {
        stream.writer.write(ERROR, why.as_bytes(), tick)?;
        stats(stream, Value::text(why), tick)
    }
}

/// Gives each data frame a time slot. Slots follow each other exactly, however late the frames are sent.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Pace {
    ns_per_byte: f64,
    ns_per_frame: f64,
    /// When the next slot begins, and the fraction of a ns that belongs to it.
    #[serde(skip)]
    next: (i64, f64),
}

impl Behavior for Pace {
    fn traits(&self) -> Traits {
        template(Keeps::Clocked, GapEffect::Nothing)
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        let value = tick.value();
        let frame = Frame::read(&value)?;
        tick.pass(0)?;
        if frame.kind == DATA {
            tick.due = tick.now.max(self.next.0);
            let slot = self.next.1
                + self.ns_per_frame
                + self.ns_per_byte * f64::from(frame.body.len() as u32);
            self.next = (tick.due.saturating_add(slot as i64), slot.fract());
        }
        Ok(())
    }

    fn set_back(&mut self, by: i64) {
        self.next.0 = self.next.0.saturating_sub(by);
    }

    keeps!(next);
}
