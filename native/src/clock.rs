//! The clocks of a graph. The wall clock dates events, and a steady clock measures durations.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use meshfold_core::engine::Moment;
use pyo3::prelude::*;

/// Where a graph gets the time.
pub(crate) enum Clock {
    System(Steady, Dating),
    /// A clock object from the user, and the value of its monotonic clock when its wall clock was 0.
    Given(Py<PyAny>, i64),
}

/// A clock that starts at the wall-clock time and then follows the monotonic clock.
#[derive(Clone, Copy)]
pub(crate) struct Steady {
    wall: i64,
    began: Instant,
}

#[allow(
    clippy::disallowed_methods,
    reason = "the binding is where the system's clocks enter"
)]
impl Steady {
    fn begin() -> Self {
        Self {
            wall: wall(),
            began: Instant::now(),
        }
    }

    pub(crate) fn now(&self) -> i64 {
        // An i64 of ns lasts until the year 2262.
        let since = self.began.elapsed();
        self.wall
            + (since.as_secs() * 1_000_000_000 + u64::from(since.subsec_nanos())).cast_signed()
    }
}

/// How long a reading of the wall clock is reused, in ns. This saves one of two clock reads for each event.
const LOOK_NS: i64 = 1_000_000;

/// The distance of the wall clock from the steady clock.
pub(crate) struct Dating {
    ahead: AtomicI64,
    looked: AtomicI64,
}

impl Dating {
    fn begin(steady: i64) -> Self {
        Self {
            ahead: AtomicI64::new(wall() - steady),
            looked: AtomicI64::new(steady),
        }
    }

    /// Convert a time of the steady clock to wall-clock time, as of the last reading.
    #[inline]
    fn at(&self, steady: i64) -> i64 {
        // Several threads may read the clock at once. Each stores a correct value.
        if steady - self.looked.load(Ordering::Relaxed) >= LOOK_NS {
            self.ahead.store(wall() - steady, Ordering::Relaxed);
            self.looked.store(steady, Ordering::Relaxed);
        }
        steady + self.ahead.load(Ordering::Relaxed)
    }
}

#[allow(
    clippy::disallowed_methods,
    reason = "the binding is where the system's clocks enter"
)]
pub(crate) fn wall() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| {
        (since.as_secs() * 1_000_000_000 + u64::from(since.subsec_nanos())).cast_signed()
    })
}

fn ask(py: Python<'_>, clock: &Py<PyAny>) -> PyResult<(i64, i64)> {
    clock.bind(py).call_method0("now")?.extract()
}

impl Clock {
    /// Use the system clocks, or an object with `now() -> (wall ns, monotonic ns)`.
    pub(crate) fn of(py: Python<'_>, given: Option<Py<PyAny>>) -> PyResult<Self> {
        let Some(given) = given else {
            let steady = Steady::begin();
            return Ok(Self::System(steady, Dating::begin(steady.now())));
        };
        let (wall, monotonic) = ask(py, &given)?;
        Ok(Self::Given(given, monotonic - wall))
    }

    #[inline]
    pub(crate) fn now(&self, py: Python<'_>) -> PyResult<Moment> {
        Ok(match self {
            Self::System(steady, dating) => {
                let steady = steady.now();
                Moment {
                    wall: dating.at(steady),
                    steady,
                }
            }
            Self::Given(clock, zero) => {
                let (wall, monotonic) = ask(py, clock)?;
                Moment {
                    wall,
                    steady: monotonic - zero,
                }
            }
        })
    }
}
