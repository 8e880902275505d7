//! `to_ns` and `extract`: functions whose further arguments are constants, which are validated and compiled once.

use jiff::civil::DateTime;
use jiff::fmt::{rfc2822, strtime};
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Timestamp};
use regex::Regex;

use super::functions::{text, to_text};
use super::meter::Meter;
use super::ops::whole;
use super::{Expr, Fault, MISSING, OVERFLOW};
use crate::value::Value;

const NO_ZONE: Fault = "the time is a local time, and no time zone is configured";
const NOT_A_TIME: Fault = "the text is not a date and time in the expected format";
/// The times this close to a change of the clocks show in which order a device sends its readings.
const AROUND_CHANGE: SignedDuration = SignedDuration::from_hours(6);
const UNITS: [(&str, usize); 4] = [("s", 9), ("ms", 6), ("us", 3), ("ns", 0)];

/// The compiled constants of a function.
#[derive(Debug)]
pub enum Parser {
    /// A unit or a format, and the zone of local times.
    Time(String, Option<TimeZone>),
    /// A regular expression.
    Pattern(Regex),
}

impl Parser {
    pub(super) fn new(name: &str, constants: &[Expr]) -> Result<Self, String> {
        let texts = constants.iter().map(|constant| match constant {
            Expr::Literal(Value::Str(text)) => Ok(&**text),
            _ => Err(format!(
                "the further arguments of {name} must be constant strings"
            )),
        });
        match (name, texts.collect::<Result<Vec<_>, _>>()?.as_slice()) {
            ("extract", [pattern]) => Regex::new(pattern)
                .map(Self::Pattern)
                .map_err(|error| error.to_string()),
            ("to_ns", [format, zone @ ..]) if zone.len() < 2 => {
                if *format != "iso" && !format.contains('%') && digits_of(format).is_none() {
                    return Err(format!(
                        "unknown time format {format:?}: use s, ms, us, ns, iso or a strftime pattern"
                    ));
                }
                let zone = zone.first().copied().map(crate::zone::named).transpose()?;
                Ok(Self::Time((*format).into(), zone))
            }
            _ => Err(format!("operation {name} with these operands")),
        }
    }

    /// Parse a value. A local time that occurs twice is the instant that is closer to `near_ns`.
    pub(super) fn parse(
        &self,
        value: &Value,
        near_ns: i64,
        meter: &impl Meter,
    ) -> Result<Value, Fault> {
        match self {
            Self::Pattern(pattern) => {
                let groups = pattern.captures(text(value)?).ok_or(MISSING)?;
                let group = groups.get(usize::from(groups.len() > 1)).ok_or(MISSING)?;
                Ok(Value::text(group.as_str()))
            }
            Self::Time(..) if matches!(value, Value::None) => Ok(Value::None),
            Self::Time(format, zone) => {
                let printed = match (value, digits_of(format)) {
                    (Value::Int(int), Some(digits)) => {
                        return whole(i128::from(*int) * 10_i128.pow(digits as u32));
                    }
                    (Value::Float(float), _) => Value::text(&float.to_string()),
                    _ => to_text(std::slice::from_ref(value))?,
                };
                whole(instant(
                    text(&printed)?.trim(),
                    format,
                    zone.as_ref(),
                    near_ns,
                    meter,
                )?)
            }
        }
    }
}

fn digits_of(unit: &str) -> Option<usize> {
    UNITS
        .iter()
        .find(|known| known.0 == unit)
        .map(|known| known.1)
}

fn instant(
    text: &str,
    format: &str,
    zone: Option<&TimeZone>,
    near_ns: i64,
    meter: &impl Meter,
) -> Result<i128, Fault> {
    let local = if format.contains('%') {
        let parts = strtime::parse(format, text).map_err(|_| NOT_A_TIME)?;
        if let Ok(instant) = parts.to_timestamp() {
            return Ok(instant.as_nanosecond());
        }
        parts.to_datetime()
    } else if text.parse::<f64>().is_ok() && !text.contains(char::is_alphabetic) {
        // Moving the decimal point is exact, whereas a multiplication of floats is not.
        let digits =
            digits_of(format).ok_or("the time is a number, and no time unit is configured")?;
        let (integer, fraction) = text.split_once('.').unwrap_or((text, ""));
        return format!("{integer}{fraction:0<digits$.digits$}")
            .parse()
            .map_err(|_| OVERFLOW);
    } else if let Ok(instant) = text
        .parse::<Timestamp>()
        .or_else(|_| rfc2822::DateTimeParser::new().parse_timestamp(text))
    {
        return Ok(instant.as_nanosecond());
    } else {
        text.parse()
    };
    in_zone(
        local.map_err(|_| NOT_A_TIME)?,
        zone.ok_or(NO_ZONE)?,
        near_ns,
        meter,
    )
}

/// How far a local time of the repeated hour may be ahead of its event.
const AHEAD_NS_MAX: i128 = 5 * 60 * 1_000_000_000;

fn in_zone(
    local: DateTime,
    zone: &TimeZone,
    near_ns: i64,
    meter: &impl Meter,
) -> Result<i128, Fault> {
    let candidates = || zone.to_ambiguous_timestamp(local);
    if matches!(candidates().offset(), AmbiguousOffset::Gap { .. }) {
        return Err("the local time does not exist in this time zone");
    }
    let earlier = candidates().earlier().map_err(|_| OVERFLOW)?;
    let later = candidates().later().map_err(|_| OVERFLOW)?;
    let mut instants = [earlier, later].map(Timestamp::as_nanosecond);
    instants.sort_by_key(|ns| ns.abs_diff(near_ns.into()));
    let [closer, other] = instants;
    let is_chosen_later = meter.record_clock_change(|| {
        let before = zone.to_offset(earlier.checked_sub(AROUND_CHANGE).ok()?);
        let after = zone.to_offset(later.checked_add(AROUND_CHANGE).ok()?);
        i64::try_from(other - closer)
            .ok()
            .filter(|_| before > after)
    });
    let age = i128::from(near_ns) - closer;
    let is_recent = (-AHEAD_NS_MAX..(other - closer).abs() / 2).contains(&age);
    if closer == other || is_chosen_later || is_recent {
        Ok(closer)
    } else {
        Err("the local time occurs twice, and its event is not shortly after either; use an offset")
    }
}
