//! The local graph engine. It has no Python, clock, socket, thread or global state.
//!
//! The caller (the Python binding, a test or a simulator) passes events and the time in, and calls `step` to learn what
//! to do next. The engine never runs foreign code itself: `step` returns the call to make. So the caller need not hold
//! a lock while that code runs.

#![forbid(unsafe_code)]

pub mod batch;
pub mod chunk;
pub mod counters;
pub mod decoder;
pub mod encoding;
pub mod engine;
pub mod event;
pub mod expr;
pub mod format_level;
pub mod gap;
pub mod hash;
pub mod ids;
pub mod inheritance;
mod inlet;
pub mod item;
pub mod json;
pub mod key;
pub mod lightweight_event;
pub mod mailbox;
pub mod node;
pub mod number;
pub mod operator;
pub mod origin;
pub mod outage;
pub mod payload;
pub mod progress;
#[rustfmt::skip]
pub mod registry;
pub mod ring;
pub mod rows;
mod tag;
pub mod taint;
pub mod text;
pub mod trace;
pub mod trace_context;
pub mod value;
mod zone;
