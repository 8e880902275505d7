//! Where windows start and end. A window includes its start and excludes its end.
//!
//! In the engine, a window is identified by its last ns, which is also the time of its result. So `end` means that ns
//! here, and `begin` the last ns before the window.
//!
//! With its start as its time, a result would be late for the next stage. There is no option to include the end
//! instead: a roll-up that mixes both conventions books results in the wrong period, without any error.

use std::cell::Cell;

use jiff::civil::{Date, DateTime, Time, date};
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Timestamp};

use crate::operator::BuildError;
use crate::operator::watermark::Beat;

/// Maximum number of windows that contain the same item.
const OVERLAP_MAX: i64 = 10_000;
/// Maximum length of calendar windows, in days, weeks, months, quarters or years.
const COUNT_MAX: i32 = 1000;
/// Midnight is at a multiple of this in all time zones, ns.
const QUARTER_HOUR: i64 = 900_000_000_000;
/// The date from which windows are counted.
const EPOCH: Date = date(1970, 1, 1);

/// The positions of an operator's windows.
#[derive(Clone, Debug)]
pub(in crate::operator) enum Frame {
    /// Windows of equal width, ns. They end 1 ns before the multiples of `slide`.
    Even { width: i64, slide: i64 },
    /// Windows of hours, days, weeks, months or years in a time zone.
    Calendar(Calendar),
}

/// The ends of the windows that contain a time, earliest first.
pub(super) struct Ends {
    next: Option<i64>,
    slide: i64,
    /// All ends are before this time.
    until: i64,
}

impl Iterator for Ends {
    type Item = i64;

    fn next(&mut self) -> Option<i64> {
        let end = self.next.filter(|end| *end < self.until)?;
        self.next = end.checked_add(self.slide);
        Some(end)
    }

    #[inline]
    fn last(self) -> Option<i64> {
        let first = self.next.filter(|end| *end < self.until)?;
        let span = self.until.saturating_sub(1).saturating_sub(first);
        Some(first + span / self.slide * self.slide)
    }
}

/// Return how far it is from a time up to the last ns before a multiple of `slide`.
fn up(time: i64, slide: i64) -> i64 {
    slide - 1 - time.rem_euclid(slide)
}

/// A calendar does not reach the limits of the type.
fn is_date(time: i64) -> bool {
    time.unsigned_abs() < i64::MAX.unsigned_abs() / 2
}

impl Frame {
    /// Create windows of `width` ns that end 1 ns before the multiples of `slide` ns.
    pub(super) fn even(width: i64, slide: Option<i64>) -> Result<Self, BuildError> {
        let slide = slide.unwrap_or(width);
        if width <= 0 || slide <= 0 || width / slide > OVERLAP_MAX {
            return Err(BuildError(format!(
                "width and slide must be above 0, and an item can be in at most {OVERLAP_MAX} windows"
            )));
        }
        Ok(Self::Even { width, slide })
    }

    /// Return the ends of the windows that contain a time.
    pub(super) fn ends(&self, time: i64) -> Ends {
        match self {
            Self::Even { width, slide } => Ends {
                next: time.checked_add(up(time, *slide)),
                slide: *slide,
                until: time.saturating_add(*width),
            },
            Self::Calendar(calendar) => {
                let (_, end) = calendar.span(time);
                let (next, until) = (Some(end), end.saturating_add(1));
                let slide = i64::MAX;
                Ends { next, slide, until }
            }
        }
    }

    /// Return the first end of a window that is after a time.
    pub(super) fn end_after(&self, time: i64) -> Option<i64> {
        let next = time.checked_add(1)?;
        match self {
            Self::Even { slide, .. } => next.checked_add(up(next, *slide)),
            Self::Calendar(calendar) => Some(calendar.span(next).1).filter(|end| *end > time),
        }
    }

    /// Return the first and the last end of the windows that contain any time from `since` to `until`.
    pub(in crate::operator) fn ends_between(&self, since: i64, until: i64) -> (i64, i64) {
        let first = Some(since)
            .filter(|time| is_date(*time))
            .and_then(|time| self.end_after(time - 1));
        let last = Some(until)
            .filter(|time| is_date(*time))
            .and_then(|time| self.ends(time).last());
        (first.unwrap_or(since), last.unwrap_or(until))
    }

    /// Return the first ns of the first window that ends at or after a time.
    pub(in crate::operator) fn start_from(&self, time: i64) -> i64 {
        let end = is_date(time).then(|| self.end_after(time - 1)).flatten();
        end.map_or(time, |end| self.begin(end).saturating_add(1))
    }

    /// Return about how far the ends of windows are apart.
    pub(super) fn step(&self) -> i64 {
        match self {
            Self::Even { slide, .. } => *slide,
            Self::Calendar(calendar) => {
                let (begin, end) = calendar.span(1);
                end.saturating_sub(begin)
            }
        }
    }

    /// Return an upper bound of the length of a window.
    pub(super) fn longest(&self) -> i64 {
        match self {
            Self::Even { width, .. } => *width,
            Self::Calendar(calendar) => calendar.longest,
        }
    }

    /// Whether every time is in a window.
    pub(super) fn is_gapless(&self) -> bool {
        match self {
            Self::Even { width, slide } => slide <= width,
            Self::Calendar(_) => true,
        }
    }

    /// Whether every time is in exactly one window.
    pub(super) fn is_tumbling(&self) -> bool {
        !matches!(self, Self::Even { width, slide } if slide != width)
    }

    /// Return the last time that is in the same windows as `time`.
    pub(super) fn slice(&self, time: i64) -> i64 {
        match self {
            Self::Even { width, slide } => {
                let to_end = up(time, *slide);
                let to_start = (to_end - width).rem_euclid(*slide);
                time.saturating_add(to_end.min(to_start))
            }
            Self::Calendar(calendar) => calendar.span(time).1,
        }
    }

    /// Return the times at which windows may end.
    pub(super) fn beat(&self) -> Beat {
        match self {
            Self::Even { slide, .. } => Beat::exactly(*slide, -1),
            Self::Calendar(_) => Beat::exactly(QUARTER_HOUR, -1),
        }
    }

    /// Return the last ns before the window that ends at `end`.
    pub(super) fn begin(&self, end: i64) -> i64 {
        match self {
            Self::Even { width, .. } => end.saturating_sub(*width),
            Self::Calendar(calendar) => calendar.span(end).0,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Unit {
    Hour,
    Week,
    Month,
}

/// Windows of whole hours, days, weeks or months on the clocks of a time zone. Their length varies: a day may have 23 or 25
/// hours.
#[derive(Clone, Debug)]
pub(in crate::operator) struct Calendar {
    unit: Unit,
    count: i32,
    /// An upper bound of their length, ns.
    longest: i64,
    zone: TimeZone,
    /// The local time at which a day begins.
    origin: SignedDuration,
    /// The window that was used last.
    last: Cell<(i64, i64)>,
}

impl Calendar {
    /// Parse `every`, a number followed by `h`, `d`, `w`, `mo`, `q` or `y`, and `origin`, a time of day. The rules of time
    /// zones are built into this version.
    pub(super) fn compile(
        every: &str,
        zone: &str,
        origin: Option<&str>,
    ) -> Result<Self, BuildError> {
        let digits = every.len() - every.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let (number, unit) = every.split_at(digits);
        let number: i32 = number.parse().unwrap_or(0);
        let (unit, each, hours_max) = match unit {
            "h" if number > 0 && 24 % number == 0 => (Unit::Hour, 1, 1),
            "d" => (Unit::Hour, 24, 24),
            "w" => (Unit::Week, 1, 7 * 24),
            "mo" => (Unit::Month, 1, 31 * 24),
            "q" => (Unit::Month, 3, 92 * 24),
            "y" => (Unit::Month, 12, 366 * 24),
            _ => (Unit::Hour, 0, 0),
        };
        if !(1..=COUNT_MAX).contains(&number) || each == 0 {
            return Err(BuildError(format!(
                "every is a number from 1 to {COUNT_MAX} and d, w, mo, q or y, as in \"1d\", or hours that divide a \
                 day, as in \"8h\", not {every:?}"
            )));
        }
        // Daylight saving time adds at most two hours.
        let hours = i64::from(number) * hours_max + 2;
        Ok(Self {
            unit,
            longest: hours.saturating_mul(4 * QUARTER_HOUR),
            count: number * each,
            zone: crate::zone::named(zone).map_err(BuildError)?,
            origin: origin.map_or(Ok(SignedDuration::ZERO), time_of_day)?,
            last: Cell::new((0, 0)),
        })
    }

    /// Return the last ns before the window that contains a time, and the last ns of the window.
    fn span(&self, time: i64) -> (i64, i64) {
        let last = self.last.get();
        if last.0 < time && time <= last.1 {
            return last;
        }
        let instant = Timestamp::from_nanosecond(i128::from(time)).unwrap_or_default();
        let place = self.place(self.zone.to_datetime(instant).saturating_sub(self.origin));
        // If clocks are set back over the start of a window, earlier times occur again. The window that has started then
        // continues.
        let begun = (place + 1..=place + 24).take_while(|later| self.first(*later) <= time);
        let place = begun.last().unwrap_or(place);
        let span = (self.first(place) - 1, self.first(place + 1) - 1);
        self.last.set(span);
        span
    }

    /// Return the number of the window that contains a local time, counted from 1970 without the origin.
    fn place(&self, local: DateTime) -> i32 {
        let hours =
            || local.date().duration_since(EPOCH).as_hours() as i32 + i32::from(local.hour());
        let units = match self.unit {
            Unit::Hour => hours(),
            // Weeks start on Monday, and 1970-01-01 was a Thursday.
            Unit::Week => (hours() + 3 * 24).div_euclid(7 * 24),
            Unit::Month => (i32::from(local.year()) - 1970) * 12 + i32::from(local.month()) - 1,
        };
        units.div_euclid(self.count)
    }

    /// Return the first ns of a window. `i64::MAX` if that is out of range.
    fn first(&self, place: i32) -> i64 {
        let units = i64::from(place) * i64::from(self.count);
        let after = |hours| DateTime::from(EPOCH).checked_add(SignedDuration::from_hours(hours));
        let local = match self.unit {
            Unit::Hour => after(units),
            Unit::Week => after((units * 7 - 3) * 24),
            Unit::Month => {
                let (year, month) = (1970 + units.div_euclid(12), units.rem_euclid(12) + 1);
                Date::new(year as i16, month as i8, 1).map(DateTime::from)
            }
        };
        let local = local.and_then(|local| local.checked_add(self.origin));
        let begin = local.ok().and_then(|local| self.reached(local));
        let ns = begin.map_or(i128::MAX, Timestamp::as_nanosecond);
        ns.clamp(i128::from(i64::MIN + 1), i128::from(i64::MAX)) as i64
    }

    /// Return when the clocks first show a local time, or skip it.
    fn reached(&self, local: DateTime) -> Option<Timestamp> {
        let ambiguous = self.zone.to_ambiguous_timestamp(local);
        let is_skipped = matches!(ambiguous.offset(), AmbiguousOffset::Gap { .. });
        let earlier = ambiguous.earlier().ok()?;
        if is_skipped {
            return Some(self.zone.following(earlier).next()?.timestamp());
        }
        Some(earlier)
    }
}

/// Return the time from midnight until `06:00`. Later stages expect the ends of windows at whole quarters of an hour.
fn time_of_day(text: &str) -> Result<SignedDuration, BuildError> {
    let time = Time::strptime("%H:%M", text).ok();
    let time = time.filter(|time| time.minute() % 15 == 0).ok_or_else(|| {
        BuildError(format!(
            "origin is a local time at a whole quarter of an hour, as in \"06:00\", not {text:?}"
        ))
    })?;
    Ok(time.duration_since(Time::midnight()))
}
