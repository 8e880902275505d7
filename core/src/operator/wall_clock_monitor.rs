//! Detects that the clock that dates events was set back. Event time then starts again. Otherwise, all events would be
//! late until the clock has caught up.

use serde::{Deserialize, Serialize};

/// Corrections up to this are treated as normal out-of-orderness, ns.
const STEP_MIN: i64 = 1_000_000_000;

/// Compares the wall clock with the steady clock, to detect that the wall clock was set back.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct WallClockMonitor {
    /// The difference between the wall clock and the steady clock, ns. Not saved, because a new run has another steady
    /// clock.
    #[serde(skip)]
    ahead: Option<i64>,
    /// The second in which the last item arrived, ns. It detects a clock that was set back between two runs.
    last: Option<i64>,
}

impl WallClockMonitor {
    /// Return by how much the clock was set back since the last item, ns. 0 if it was not.
    pub(super) fn step(&mut self, now: i64, wall: i64) -> i64 {
        let ahead = wall.saturating_sub(now);
        let step = match (self.ahead, self.last) {
            (Some(before), _) => before.saturating_sub(ahead),
            (None, Some(last)) => last.saturating_sub(wall),
            (None, None) => 0,
        };
        if step > STEP_MIN {
            return step;
        }
        // Round to seconds, so that the state does not depend on which items arrived as one run.
        (self.ahead, self.last) = (Some(ahead), Some(wall - wall.rem_euclid(STEP_MIN)));
        0
    }

    /// Whether this is the first item dated by a clock that was set back. `latest` is the latest time before it.
    pub(super) fn begins_anew(
        &mut self,
        time: i64,
        latest: impl FnOnce() -> Option<i64>,
        now: i64,
        wall: i64,
    ) -> bool {
        let step = self.step(now, wall);
        let near = (step / 2).unsigned_abs();
        if step == 0 || time.abs_diff(wall.saturating_add(step)) <= near {
            // The item was dated earlier, or by another clock.
            return false;
        }
        (self.ahead, self.last) = (Some(wall.saturating_sub(now)), Some(wall));
        time.abs_diff(wall) < near
            && latest().is_some_and(|latest| latest.saturating_sub(time) > step / 2)
    }
}
