//! The event time of one source.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::future::credible;
use super::{Arrival, NEVER, SECOND, never};
use crate::event::Tag;

/// What has happened since the last item of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Standing {
    /// Nothing.
    Active,
    /// It has no name, and another source without a name started on the same route.
    Doubted,
    /// One item of another route was far ahead of it. That item may have been dated by another clock.
    Overtaken,
    /// Several such items were. It does not hold the watermark back.
    LeftBehind,
}

/// How far a source has advanced.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Progress {
    pub(super) incarnation: Tag,
    pub(super) time: i64,
    pub(super) standing: Standing,
    /// When its time last advanced, on the steady clock.
    #[serde(skip, default = "never")]
    pub(super) seen: i64,
    /// For how many seconds it is known to have stood still since then. A restart does not reset that.
    pub(super) stalled_s: i64,
    /// Its time at the last review, and the time that it must reach if it is lagging; see `lag.rs`.
    pub(super) reviewed: Option<i64>,
    pub(super) lags_until: Option<i64>,
    /// Whether its time was ahead when it arrived, and the starts of its windows that are; see `future.rs`.
    pub(super) is_ahead: bool,
    pub(super) future_windows: BTreeSet<i64>,
    /// The `Arrival::origin` of its first item, and whether a later one had another.
    origin: Option<Tag>,
    is_merged: bool,
}

impl Progress {
    pub(super) fn new(incarnation: Tag, arrival: &Arrival) -> Self {
        Self {
            incarnation,
            time: arrival.time,
            standing: Standing::Active,
            seen: arrival.now,
            stalled_s: 0,
            reviewed: None,
            lags_until: None,
            is_ahead: arrival.is_ahead(),
            future_windows: BTreeSet::new(),
            origin: arrival.origin,
            is_merged: false,
        }
    }

    pub(super) fn is_doubted(&self) -> bool {
        self.standing == Standing::Doubted
    }

    /// Whether it carries the items of several producers, including this one.
    #[inline]
    pub(super) fn merges(&self, arrival: &Arrival) -> bool {
        self.is_merged || self.origin.zip(arrival.origin).is_some_and(|(a, b)| a != b)
    }

    /// Whether it is silent, stands still or is lagging.
    #[inline]
    pub(super) fn is_idle(&self, patience: i64, now: i64) -> bool {
        self.lags_until.is_some() || self.seen.saturating_add(patience) <= now
    }

    /// Start its idle timeout, if it was loaded from a checkpoint.
    #[inline]
    pub(super) fn resume(&mut self, now: i64) {
        if self.seen == NEVER {
            self.seen = now.saturating_sub(self.stalled_s.saturating_mul(SECOND));
        }
    }

    /// Record an item. Returns whether anything has changed besides a time that advanced.
    #[inline]
    pub(super) fn record(
        &mut self,
        incarnation: Tag,
        arrival: &Arrival,
        watermark: Option<i64>,
    ) -> bool {
        let wall = arrival.wall;
        let before = (self.incarnation, self.standing, self.is_ahead);
        self.is_merged = self.merges(arrival);
        self.origin = self.origin.or(arrival.origin);
        let time = match credible(arrival.time, wall) {
            Some(time) if self.is_merged => time,
            None if self.is_merged && !self.is_ahead => self.time,
            _ => arrival.time,
        };
        let is_corrected =
            self.is_ahead && !arrival.is_ahead() && credible(self.time, wall).is_none();
        let has_advanced = time > self.time || is_corrected;
        if has_advanced || incarnation != self.incarnation {
            self.time = time;
            self.is_ahead = credible(time, wall).is_none();
            self.reviewed = self.reviewed.map(|reviewed| reviewed.min(time));
        }
        if has_advanced {
            self.seen = self.seen.max(arrival.now);
            self.lags_until
                .take_if(|until| time >= *until && Some(time) > watermark);
        }
        self.stalled_s = arrival.now.saturating_sub(self.seen).max(0) / SECOND;
        (self.incarnation, self.standing) = (incarnation, Standing::Active);
        before != (self.incarnation, self.standing, self.is_ahead)
    }
}
