//! The increase of a counter whose readings may step back.
//!
//! | a reading that is | means | and adds |
//! |---|---|---|
//! | slightly below the previous one | a dip | nothing until the counter has passed its earlier level |
//! | at the bottom of a register, after one at its top | a wrap | the distance around the end |
//! | back at the level from before a jump | that the jump was a false reading | its difference from that level |
//! | otherwise far below | a reset to 0 | itself |
//! | back at the level from before a reset | that the reset was a false reading | its difference from that level |
//!
//! Invariant: an increase is never negative. If the readings allow two increases that differ much, it is doubtful.

/// A reading within this share of a level is at that level, and one below this share of it is near 0.
const TOLERANCE: f64 = 0.1;
/// A distance of up to so many steps is plausible between two readings.
const STEPS_MAX: f64 = 10.0;
/// After so many different readings, a dip has ended: those steps, its first reading, and the one before.
pub(super) const READINGS_NEEDED: usize = 12;
/// The first numbers that registers cannot show. A counter that is reset at a smaller power of ten is no rarity.
const LIMITS: [f64; 8] = [65_536.0, 4_294_967_296.0, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];
const SIGNED_LIMITS: [f64; 2] = [32_768.0, 2_147_483_648.0];

/// What a window has to know of the readings before it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Counter {
    pub(super) last: f64,
    /// The reading before a decrease, for as long as the counter may return to it.
    pub(super) peak: Option<f64>,
}

/// The increase over some readings.
pub(super) struct Increase {
    pub(super) counter: Counter,
    pub(super) total: f64,
    /// The part of `total` that assumes that the decrease from `Counter::peak` was a reset.
    since_reset: f64,
    /// The reading after a reset, until the counter has risen from it.
    unconfirmed: Option<f64>,
    /// The last rise, or 0.
    step: f64,
    has_doubt: bool,
}

fn is_at(level: f64, reading: f64) -> bool {
    reading >= level - TOLERANCE * level.abs()
}

impl Increase {
    pub(super) fn after(counter: Counter) -> Self {
        Self {
            counter,
            total: 0.0,
            since_reset: 0.0,
            unconfirmed: None,
            step: 0.0,
            has_doubt: false,
        }
    }

    /// Whether `total` may be far off.
    pub(super) fn is_doubtful(&self) -> bool {
        self.has_doubt || self.unconfirmed.is_some_and(|reading| reading != 0.0)
    }

    pub(super) fn push(&mut self, reading: f64) {
        let last = std::mem::replace(&mut self.counter.last, reading);
        match self.counter.peak {
            Some(peak) if is_at(peak, last) => self.follow_dip(peak, last, reading),
            Some(peak) if is_at(peak, reading) => self.undo_reset(peak, last, reading),
            Some(peak) if reading > last => self.confirm_reset(peak, last, reading),
            Some(peak) if reading < last && self.unconfirmed.is_some() => {
                self.total -= self.since_reset;
                self.fall(peak, reading);
            }
            _ if reading < last => self.fall(last, reading),
            _ if reading > last => self.rise(reading - last),
            _ => {}
        }
    }

    fn rise(&mut self, by: f64) {
        self.total += by;
        if by > 0.0 {
            self.step = by;
        }
    }

    fn fall(&mut self, from: f64, to: f64) {
        (self.since_reset, self.unconfirmed) = (0.0, None);
        self.counter.peak = Some(from);
        if is_at(from, to) {
            return;
        }
        let before = from - self.step;
        if before > 0.0 && to >= before && is_at(to, before) {
            // The last rise was a false reading, unless the counter has been reset and has run as far again.
            self.total = (self.total - self.step).max(0.0);
            (self.counter.peak, self.step, self.has_doubt) = (None, 0.0, true);
            self.rise(to - before);
        } else if let Some(distance) = self.wrapped(from, to) {
            self.rise(distance);
            // A false zero at the top of the register looks the same.
            self.since_reset = distance;
            self.counter.peak = (to >= 0.0).then_some(from);
        } else {
            (self.since_reset, self.unconfirmed) = (to.max(0.0), Some(to));
            self.total += self.since_reset;
        }
    }

    /// Return the distance between two readings around the end of a register, if that explains them.
    fn wrapped(&self, from: f64, to: f64) -> Option<f64> {
        if to < 0.0 {
            let fits = |limit: &f64| from < *limit && to >= -limit && from - to > 1.5 * limit;
            let limit = SIGNED_LIMITS.into_iter().find(fits)?;
            return (from.fract() == 0.0 && to.fract() == 0.0).then_some(2.0 * limit - from + to);
        }
        let limits = (LIMITS.into_iter()).filter(|limit| from < *limit && is_at(*limit, from));
        (limits.map(|limit| limit - from + to)).find(|distance| *distance <= 2.0 * self.step)
    }

    fn follow_dip(&mut self, peak: f64, last: f64, reading: f64) {
        if reading >= peak {
            self.counter.peak = None;
            self.rise(reading - peak);
        } else if !is_at(peak, reading) {
            self.fall(peak, reading);
        } else if reading > last && peak - reading > STEPS_MAX * (reading - last) {
            // The counter seems to have been set back. Waiting for its earlier level would hide its increase for long.
            (self.counter.peak, self.has_doubt) = (None, true);
            self.rise(reading - last);
        }
    }

    fn undo_reset(&mut self, peak: f64, last: f64, reading: f64) {
        let has_counted = self.unconfirmed.take().is_none() && last > 0.0;
        // After a real reset, one step would have been as large as all steps before it.
        self.has_doubt |= has_counted || reading < peak || !is_at(reading, peak);
        self.total = (self.total - std::mem::take(&mut self.since_reset)).max(0.0);
        self.follow_dip(peak, reading, reading);
    }

    fn confirm_reset(&mut self, peak: f64, last: f64, reading: f64) {
        let step = reading - last;
        let is_near_zero = |reading: f64| reading <= TOLERANCE * peak;
        if let Some(first) = self.unconfirmed.take()
            && !(0.0..=STEPS_MAX * step).contains(&first)
        {
            // It cannot have counted up to that reading since the reset. A replaced meter starts anywhere.
            self.has_doubt = true;
            if !is_near_zero(first) {
                self.total -= std::mem::take(&mut self.since_reset);
            }
        }
        self.rise(step);
        self.since_reset += step;
        self.counter.peak = is_near_zero(reading).then_some(peak);
    }
}
