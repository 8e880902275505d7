//! The security functions that run for each frame: encryption and decryption of sections, the layout of frames, and
//! signatures.
//!
//! Python (`meshfold_security`) decides which key a frame needs, who may send it, and what is refused. This crate has
//! the primitives and the layout of MF1 (see `docs/reference/wire.md`). It needs no clock and no randomness, because nonces are
//! counters. The caller supplies the random bytes of a Noise handshake.

#![forbid(unsafe_code)]

mod frame;
mod label;
mod noise;
mod section;
mod sign;
pub mod stored;

pub use frame::{Event, FrameError, HEADER_BYTES, Limits, RouteSeal, SIGNATURE_BYTES, Seat};
pub use label::{Label, LabelRows};
pub use noise::{Handshake, Session};
pub use section::{SectionKey, TAG_BYTES};
pub use sign::{SigningKey, VerifyingKey, sha256};
