//! Limits the rate of new traces, without preferring the events at the start of a second.
//!
//! The events of a second are divided into blocks, and a run of consecutive events at a random offset of each block is
//! sampled. The first block is as large as the previous second, so a steady rate needs no other. In a burst, each
//! further block doubles the total and gets half of the limit. A run leaves most batches without a sampled event, so
//! that they stay in columns.
//!
//! After a burst and a pause, either a few events or the next burst may follow. A small first block samples all of the
//! former, and the second block is as large as the last burst.

use crate::hash::mix;

const SECOND_NS: i64 = 1_000_000_000;

/// Selects about `rate` events in a second.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sampler {
    rate: u64,
    second: i64,
    /// The events of this second so far.
    seen: u64,
    /// The size of the burst before a pause, until its block begins.
    burst: u64,
    /// The current block: the value of `seen` at its end, its size, and the offset and the length of its run.
    end: u64,
    size: u64,
    offset: u64,
    run: u64,
}

impl Sampler {
    pub(super) fn new(rate: u32) -> Self {
        Self {
            rate: rate.into(),
            second: i64::MIN,
            ..Self::default()
        }
    }

    pub(super) fn is_off(&self) -> bool {
        self.rate == 0
    }

    /// Count one event at `now`, ns. Returns whether it is sampled.
    pub(super) fn admit(&mut self, now: i64) -> bool {
        let is_sampled = self.skip(1, now) == 0;
        self.seen += u64::from(is_sampled);
        is_sampled
    }

    /// Count up to `events` events, and stop before the first that is sampled. Returns their number.
    pub(super) fn skip(&mut self, events: u64, now: i64) -> u64 {
        if self.is_off() {
            return events;
        }
        let second = now.div_euclid(SECOND_NS);
        if second > self.second {
            let (previous, has_paused) = (self.seen, second - 1 != self.second);
            (self.second, self.seen, self.burst) = (second, 0, 0);
            if has_paused && previous > self.rate {
                let few = self.rate.div_ceil(10);
                self.burst = previous;
                self.begin_block(few, few);
            } else {
                self.begin_block(previous.max(self.rate), self.rate);
            }
        }
        let mut left = events;
        while left > 0 {
            if self.seen == self.end {
                match std::mem::take(&mut self.burst) {
                    0 => self.begin_block(self.seen, self.rate / 2),
                    burst => self.begin_block(burst, self.rate),
                }
            }
            let place = (self.seen + self.offset) % self.size;
            if place < self.run {
                break;
            }
            let skipped = left.min(self.size - place).min(self.end - self.seen);
            self.seen += skipped;
            left -= skipped;
        }
        events - left
    }

    fn begin_block(&mut self, size: u64, run: u64) {
        (self.end, self.size, self.run) = (self.seen + size, size, run);
        self.offset = mix(mix(self.second.cast_unsigned()) ^ self.seen) % size;
    }
}

/// Counts spans in one second.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace {
    second: i64,
    count: u32,
}

impl Pace {
    /// Count one more in the second of `now`, ns, if it is allowed. Returns whether it was.
    pub(super) fn admit(&mut self, now: i64, max: u32) -> bool {
        let second = now.div_euclid(SECOND_NS);
        if second > self.second {
            (self.second, self.count) = (second, 0);
        }
        let room = self.count < max;
        self.count += u32::from(room);
        room
    }
}

#[cfg(test)]
mod tests {
    use super::{SECOND_NS, Sampler};

    #[test]
    fn repeated_bursts_stay_near_the_rate_and_reach_every_position() {
        let mut sampler = Sampler::new(100);
        let mut reached = [false; 1000];
        for poll in 0..200 {
            let mut count = 0;
            for tag in &mut reached {
                let is_sampled = sampler.admit(poll * 10 * SECOND_NS);
                *tag |= is_sampled;
                count += u32::from(is_sampled);
            }
            assert!(poll == 0 || count <= 110, "{count} in poll {poll}");
        }
        assert!(!reached.contains(&false));
        assert!(sampler.admit(5000 * SECOND_NS), "a rare event after them");
    }
}
