//! Schedules in the form of crontab(5), with an optional first field for seconds.
//!
//! No library parses them, because the rules for skipped times and for clocks that are set must follow our time
//! zones.

use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{AmbiguousOffset, TimeZone};
use serde::Deserialize;

/// A 29th of February falls on each weekday within 40 years.
const DAYS_MAX: usize = 41 * 366;
/// For each field: its name, its first and last number, and the names of its numbers.
const FIELDS: [(&str, usize, usize, &str); 6] = [
    ("second", 0, 59, ""),
    ("minute", 0, 59, ""),
    ("hour", 0, 23, ""),
    ("day", 1, 31, ""),
    (
        "month",
        1,
        12,
        "jan feb mar apr may jun jul aug sep oct nov dec",
    ),
    ("weekday", 0, 7, "sun mon tue wed thu fri sat"),
];

#[derive(Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Schedule {
    pub(super) text: String,
    /// For each field, a bit for each number that it allows.
    sets: [u64; 6],
    /// Whether both the day and the weekday are restricted. Then either of them is enough.
    either: bool,
}

impl TryFrom<String> for Schedule {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let long = match text.trim() {
            "@yearly" | "@annually" => "0 0 1 1 *",
            "@monthly" => "0 0 1 * *",
            "@weekly" => "0 0 * * 0",
            "@daily" | "@midnight" => "0 0 * * *",
            "@hourly" => "0 * * * *",
            other => other,
        };
        let mut parts: Vec<&str> = long.split_whitespace().collect();
        match parts.len() {
            5 => parts.insert(0, "0"),
            6 => {}
            _ => return Err("a schedule has 5 or 6 fields, or a name such as @hourly".into()),
        }
        let mut sets = [0; 6];
        for ((set, part), (name, first, last, names)) in sets.iter_mut().zip(&parts).zip(FIELDS) {
            for range in part.split(',') {
                *set |= numbers(range, first, last, names).ok_or_else(|| {
                    format!("the {name} of a schedule is from {first} to {last}, not {range:.40}")
                })?;
            }
        }
        // Sunday is both 0 and 7.
        sets[5] |= sets[5] >> 7;
        let either = !parts[3].starts_with('*') && !parts[5].starts_with('*');
        let schedule = Self { text, sets, either };
        match schedule.next(Timestamp::UNIX_EPOCH, &TimeZone::UTC) {
            Some(_) => Ok(schedule),
            None => Err("the day of the schedule is not in the calendar".into()),
        }
    }
}

/// Return the bits of `*`, `5` or `1-5`, each with an optional step such as `/2`.
fn numbers(part: &str, first: usize, last: usize, names: &str) -> Option<u64> {
    let number = |text: &str| {
        let place = names
            .split_whitespace()
            .position(|name| name.eq_ignore_ascii_case(text));
        place
            .map(|place| first + place)
            .or_else(|| text.parse().ok())
    };
    let (range, step) = part.split_once('/').unwrap_or((part, "1"));
    let step = step
        .parse()
        .ok()
        .filter(|step| (1..=last + 1).contains(step))?;
    let (from, to) = match range.split_once('-') {
        Some((from, to)) if to.eq_ignore_ascii_case("sun") => (number(from)?, number(to)? + 7),
        Some((from, to)) => (number(from)?, number(to)?),
        None if range == "*" => (first, last),
        None if range == part => (number(range)?, number(range)?),
        None => (number(range)?, last),
    };
    (first <= from && from <= to && to <= last)
        .then(|| (from..=to).step_by(step).map(|number| 1 << number).sum())
}

impl Schedule {
    fn has(&self, field: usize, number: i8) -> bool {
        self.sets[field] >> number & 1 == 1
    }

    fn has_day(&self, date: Date) -> bool {
        let (day, weekday) = (
            self.has(3, date.day()),
            self.has(5, date.weekday().to_sunday_zero_offset()),
        );
        self.has(4, date.month())
            && if self.either {
                day || weekday
            } else {
                day && weekday
            }
    }

    /// Return the times of a day, beginning with the hour of `from`.
    fn times(&self, from: Time) -> impl Iterator<Item = Time> {
        let of = move |field, first| (first..60).filter(move |number| self.has(field, *number));
        let minutes =
            of(2, from.hour()).flat_map(move |hour| of(1, 0).map(move |minute| (hour, minute)));
        minutes.flat_map(move |(hour, minute)| {
            of(0, 0).filter_map(move |second| Time::new(hour, minute, second, 0).ok())
        })
    }

    /// Return the first time of the schedule after `after`.
    pub(super) fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let local = zone.to_datetime(after);
        let days = std::iter::successors(Some(local.date()), |day| day.tomorrow().ok());
        let times = days
            .take(DAYS_MAX)
            .filter(|day| self.has_day(*day))
            .flat_map(|day| {
                let from = if day == local.date() {
                    local.time()
                } else {
                    Time::MIN
                };
                self.times(from).map(move |time| day.to_datetime(time))
            });
        times
            .filter(|time| *time > local)
            .filter_map(|time| instant(time, zone))
            .find(|time| *time > after)
    }
}

/// Return when a local time first occurs. For a time that is skipped, return the moment when the clocks change.
fn instant(local: DateTime, zone: &TimeZone) -> Option<Timestamp> {
    let ambiguous = zone.to_ambiguous_timestamp(local);
    let skipped = matches!(ambiguous.offset(), AmbiguousOffset::Gap { .. });
    let earlier = ambiguous.earlier().ok()?;
    if skipped {
        zone.following(earlier)
            .next()
            .map(|change| change.timestamp())
    } else {
        Some(earlier)
    }
}
