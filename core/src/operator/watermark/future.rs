//! Keeps a producer whose event time is in the future from making the items of the others late.
//!
//! A time is **ahead** if it is more than `SKEW_MAX` after the wall clock. That alone is no fault: the input may be a
//! simulation, or this machine's clock may be wrong. So these rules apply only if another producer is not ahead:
//!
//! - While that producer is idle, the watermark does not pass the wall clock, and times that are ahead do not move it.
//! - The same holds at all times within a source that merges several producers, such as the input of an actor.
//! - If that producer appears when the watermark is already ahead, the watermark goes back.

use super::{Arrival, Clock, PASSED, SECOND, STAGE, Watermark};
use crate::operator::Out;
use crate::operator::ahead::Fits;
use crate::operator::producers::ProducerFault;

/// How far the clock of a producer may be ahead of this machine's, ns.
const SKEW_MAX: i64 = 60 * SECOND;
/// Maximum number of windows that a source which is ahead of the others may open for each key.
const FUTURE_WINDOWS_MAX: usize = 1024;

/// Return how far an event time may move a watermark that others depend on. None if it is ahead.
#[inline]
pub(in crate::operator) fn credible(time: i64, wall: i64) -> Option<i64> {
    (time <= wall.saturating_add(SKEW_MAX)).then_some(time.min(wall))
}

impl Watermark {
    /// Whether the watermark also depends on other producers than that of an item.
    fn has_peer(&self, clock: &Clock, arrival: &Arrival) -> bool {
        let key = arrival.key();
        match self.sources.get(&key) {
            Some(own) => self.is_shared || own.merges(arrival),
            None => self
                .sources
                .keys()
                .any(|other| clock.are_peers(&key, other)),
        }
    }

    /// Whether one of those producers is not ahead.
    pub(super) fn has_sound_peer(&self, clock: &Clock, arrival: &Arrival) -> bool {
        let own = self.sources.get(&arrival.key());
        let counts_itself = own.is_some_and(|own| !own.is_ahead && !own.merges(arrival));
        self.sound > usize::from(counts_itself) && self.has_peer(clock, arrival)
    }

    /// Whether an event time is plausible according to `ahead_max`.
    #[inline]
    pub(in crate::operator) fn fits(
        &mut self,
        clock: &Clock,
        arrival: &Arrival,
        out: &mut Out,
    ) -> Fits {
        let Some(max) = clock.ahead_max else {
            return Fits::Yes;
        };
        let (time, wall) = (arrival.time, arrival.wall);
        if !self.has_peer(clock, arrival) {
            return self.ahead.judge(max, time, wall);
        }
        // One producer cannot be judged by the times of another, which may be stuck or have a backlog.
        if time <= wall.saturating_add(max) || self.ahead.admits(max, time, wall) {
            self.ahead.accept(time);
            return Fits::Yes;
        }
        if !self.has_sound_peer(clock, arrival) {
            return self.ahead.judge(max, time, wall);
        }
        arrival.blame(ProducerFault::Ahead, out);
        Fits::No
    }

    /// Charge a source for a window that the watermark will not reach soon. Returns false if it has too many.
    #[inline]
    pub(in crate::operator) fn may_open_window(
        &mut self,
        clock: &Clock,
        arrival: &Arrival,
        out: &mut Out,
    ) -> bool {
        if !arrival.is_ahead() || !self.has_sound_peer(clock, arrival) {
            return true;
        }
        arrival.blame(ProducerFault::Ahead, out);
        let Some(source) = self.sources.get_mut(&arrival.key()) else {
            return true;
        };
        let (windows, (start, _)) = (&mut source.future_windows, clock.beat.around(arrival.time));
        while windows
            .first()
            .is_some_and(|first| *first < start.min(arrival.wall))
        {
            windows.pop_first();
        }
        windows.contains(&start) || (windows.len() < FUTURE_WINDOWS_MAX && windows.insert(start))
    }

    /// Make a watermark that is in the future wait for a new producer. If it did, returns the watermark, which the
    /// operator must pass on before any result.
    #[inline]
    pub(in crate::operator) fn rewind(
        &mut self,
        clock: &Clock,
        arrival: &Arrival,
        out: &mut Out,
    ) -> Option<i64> {
        if self.at <= Some(arrival.wall.saturating_add(SECOND)) || arrival.is_ahead() {
            return None;
        }
        let source = arrival.source?;
        let is_new = match self.sources.get(&arrival.key()) {
            Some(own) => own.is_ahead && (source == PASSED || own.merges(arrival)),
            None => self.has_peer(clock, arrival),
        };
        if !is_new {
            return None;
        }
        self.at = self.sound_at;
        self.sources
            .retain(|key, _| key.1 != STAGE || *key == arrival.key());
        self.advance(clock, arrival, out);
        Some(self.at.unwrap_or(i64::MIN))
    }

    /// Whether these rules may apply to an item, so that it cannot be processed as part of a run.
    pub(in crate::operator) fn may_limit(&self, clock: &Clock, arrival: &Arrival) -> bool {
        let Some(own) = self.sources.get(&arrival.key()) else {
            return false;
        };
        let is_capped = self.is_capped || (own.merges(arrival) && !own.is_ahead);
        (is_capped && arrival.time > arrival.wall)
            || (own.is_ahead && !arrival.is_ahead())
            || (arrival.is_ahead() && self.has_sound_peer(clock, arrival))
    }
}
