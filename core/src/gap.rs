//! Gaps: ranges of event time in which events of a writer may be missing.
//!
//! A gap travels with the progress of its writer, ahead of the watermark that passes it. Each stage taints the results that
//! overlap it `STATE_PARTIAL`, and passes it on with the keys and the times of the results that may be missing.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::event::Tag;
use crate::hash::mix;
use crate::key::{self, FullKey};

/// `Gap::since` of a gap that begins at the watermark of its writer. The first stage with watermarks replaces it.
pub const AT_WATERMARK: i64 = i64::MIN;
/// `Gap::until` of a gap that has no end yet.
pub const OPEN: i64 = i64::MAX;
/// `Gap::until` of a gap that ends with the next event of its writer.
pub const AT_NEXT_EVENT: i64 = i64::MAX - 1;
/// The earliest and the latest time that has no such meaning.
pub const TIMES: (i64, i64) = (i64::MIN + 1, i64::MAX - 2);

/// Why events are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// They precede the start of the consumer.
    BeforeStart,
    /// They are results that a stage may have omitted because of an incomplete value or state. Another gap is the cause.
    Tainted,
    /// They came after their watermark.
    Late,
    /// A stage has failed for them.
    DeadLetter,
    /// A stage has dropped them without having been asked to.
    Dropped,
    /// A stage has stopped waiting for them, because its state was too large.
    StateLimit,
    /// Their source has lost or rejected them.
    Source,
    /// The clock of their writer has made a large step.
    ClockStep,
    /// Repeats cannot be told from new events.
    Repeat,
    /// Their writer has been silent for longer than results wait.
    Offline,
    /// Their origin is further behind the others than results wait.
    Behind,
    /// Their writer was retired.
    Retired,
    /// The reader has found a break in their positions.
    Lost,
    /// A state was rebuilt without them. Such a gap has a writer of its own, which has no events.
    Rebuild,
    /// A version of a table came after events that it applies to.
    LateVersion,
    /// Their source did not measure. Only an `Outage` has this cause.
    NotMeasured,
}

/// The keys whose events may be missing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// Those that the writer writes, and those that any origin may write.
    Writer,
    /// One full key.
    Key(FullKey),
    /// Those of a device, and of the devices below it.
    Device(Arc<str>),
    /// All keys.
    All,
}

impl Scope {
    /// Return the device that all its keys have.
    pub fn device(&self) -> Option<&str> {
        match self {
            Self::Key(key) => key::device(key.as_deref()),
            Self::Device(device) => Some(device),
            Self::Writer | Self::All => None,
        }
    }

    /// Whether a full key may be one of its keys.
    pub(crate) fn has(&self, full: &FullKey) -> bool {
        match self {
            Self::Key(own) => own == full,
            Self::Device(own) => key::device(full.as_deref())
                .and_then(|device| device.strip_prefix(&**own))
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            Self::Writer | Self::All => true,
        }
    }

    /// Return it for items that do not name their writers.
    pub(crate) fn without_writer(self) -> Self {
        if self == Self::Writer {
            Self::All
        } else {
            self
        }
    }

    /// Return a scope that includes both.
    pub(crate) fn with(&self, other: &Self) -> Self {
        match self.device() {
            _ if self == other => self.clone(),
            Some(device) if other.device() == Some(device) => Self::Device(device.into()),
            _ if *self == Self::All || *other == Self::All => Self::All,
            _ => Self::Writer,
        }
    }
}

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// A later gap of the same writer with this id replaces it.
    pub id: u64,
    /// Why the events are missing.
    pub cause: Cause,
    /// Their keys.
    pub scope: Scope,
    /// The first ns, or `AT_WATERMARK`.
    pub since: i64,
    /// The last ns, `OPEN` or `AT_NEXT_EVENT`.
    pub until: i64,
    /// Whether the events have arrived or are waited for again, so that the gap no longer applies.
    pub is_filled: bool,
    /// The producer at the start of the chain of stages, for messages. In a report, it is only a claim of the writer.
    pub root: Tag,
    /// Whether it is also an invalidation, so that it does not apply to the outputs which are repaired.
    #[serde(skip)]
    pub is_repaired: bool,
}

impl Gap {
    /// Create a gap whose id follows from its content.
    pub fn new(cause: Cause, scope: Scope, since: i64, until: i64) -> Self {
        let text = match &scope {
            Scope::Key(key) => key.as_deref(),
            other => other.device(),
        };
        let seed = mix(mix(mix(cause as u64) ^ since.cast_unsigned()) ^ until.cast_unsigned());
        Self {
            id: hash(seed, text.unwrap_or_default()),
            cause,
            scope,
            since,
            until,
            is_filled: false,
            root: Tag::default(),
            is_repaired: false,
        }
    }

    /// Create the gap of one event or result.
    pub fn at(cause: Cause, key: &FullKey, time: i64) -> Self {
        let time = time.clamp(TIMES.0, TIMES.1);
        Self::new(cause, Scope::Key(key.clone()), time, time)
    }

    /// Return its part for one key. That has an id of its own.
    pub(crate) fn of_key(&self, key: &FullKey) -> Self {
        Self {
            id: self.id ^ hash(4, key.as_deref().unwrap_or_default()),
            scope: Scope::Key(key.clone()),
            ..self.clone()
        }
    }

    /// Whether its end is not known yet.
    pub fn is_open(&self) -> bool {
        self.until >= AT_NEXT_EVENT
    }

    /// Whether it has a time from `first` to `last`.
    pub fn overlaps(&self, first: i64, last: i64) -> bool {
        self.since <= last && first <= self.until
    }

    /// Return the times for which it differs from the gap that was `known` by its id.
    pub(crate) fn changes(&self, known: Option<&Self>) -> Vec<(i64, i64)> {
        let mut ranges = match known {
            Some(old) if self.is_filled => vec![(old.since, old.until)],
            Some(old) if old.scope == self.scope => vec![
                (
                    old.since.min(self.since),
                    old.since.max(self.since).saturating_sub(1),
                ),
                (
                    old.until.min(self.until).saturating_add(1),
                    old.until.max(self.until),
                ),
            ],
            _ => vec![(self.since, self.until)],
        };
        ranges.retain(|(since, until)| since <= until && *until >= TIMES.0 && *since <= TIMES.1);
        ranges
    }

    /// Move its times back to `last` if they are later.
    pub(crate) fn end_at(&mut self, last: i64) {
        (self.since, self.until) = (self.since.min(last), self.until.min(last));
    }

    /// Forget its times, because a stage gives the items other ones. That of a rebuild keeps them: no event would end it.
    pub fn retime(&mut self) {
        if self.cause != Cause::Rebuild {
            (self.since, self.until) = (AT_WATERMARK, self.until.max(AT_NEXT_EVENT));
        }
    }

    /// Include another gap. The result has a new id, so that filling one of the two does not remove it.
    pub fn include(&mut self, other: &Self) {
        self.id = mix(mix(self.id) ^ other.id);
        self.cause = self.cause.max(other.cause);
        self.is_repaired &= other.is_repaired;
        self.scope = self.scope.with(&other.scope);
        (self.since, self.until) = (self.since.min(other.since), self.until.max(other.until));
    }
}

/// Return a hash of a text that is the same in every run. It is not cryptographic.
pub(crate) fn hash(seed: u64, text: &str) -> u64 {
    (text.bytes()).fold(mix(seed), |hash, byte| mix(hash ^ u64::from(byte)))
}
