//! `delay`, `interval`, `cron` and `now`: templates that use the clock of the graph. All times are in ns.

use jiff::fmt::strtime;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use serde::{Deserialize, Serialize};

use super::schedule::Schedule;
use super::{Behavior, Outcome, Tick, keeps, template};
use crate::operator::traits::{GapEffect, Keeps, Traits};
use crate::registry::DET_PROCESSING_CLOCK;
use crate::value::Value;

/// How often `cron` looks whether the wall clock was set.
const LOOK_EVERY: i64 = 60_000_000_000;
/// If the wall clock goes back by more than this, it was wrong before, and times of the schedule occur again.
const CORRECTION: i64 = 3 * 3_600_000_000_000;

#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Zone(TimeZone);

impl TryFrom<String> for Zone {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        crate::zone::named(&name).map(Self)
    }
}

fn timestamp(wall: i64) -> Timestamp {
    Timestamp::from_nanosecond(wall.into()).unwrap_or(Timestamp::UNIX_EPOCH)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Delay {
    wait: i64,
}

impl Behavior for Delay {
    fn traits(&self) -> Traits {
        template(Keeps::Clocked, GapEffect::Nothing)
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        tick.due = tick.now.saturating_add(self.wait);
        tick.pass(0)
    }
}

/// How often a timer has fired, and when it fires next.
#[derive(Default, Serialize, Deserialize)]
struct Progress {
    count: i64,
    next: Option<i64>,
    /// For `cron`: the latest wall-clock time that was seen.
    seen: i64,
}

impl Progress {
    fn next(&self, most: Option<i64>) -> Option<i64> {
        self.next
            .filter(|_| most.is_none_or(|most| self.count < most))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Interval {
    every: i64,
    now: bool,
    most: Option<i64>,
    #[serde(skip)]
    progress: Progress,
}

impl Interval {
    fn period(&self, time: i64) -> i64 {
        time.div_euclid(self.every.max(1))
    }

    fn after(&self, time: i64) -> i64 {
        self.period(time)
            .saturating_add(1)
            .saturating_mul(self.every.max(1))
    }
}

impl Behavior for Interval {
    fn traits(&self) -> Traits {
        Traits {
            timed: true,
            ..template(Keeps::Clocked, GapEffect::Lasting { is_keyed: false })
        }
    }

    fn run(&mut self, _tick: &mut Tick) -> Outcome {
        Ok(())
    }

    fn start(&mut self, tick: &mut Tick) -> Outcome {
        let next = self.after(tick.now);
        let first = if self.now { tick.now } else { next };
        self.progress.next = Some(self.progress.next.map_or(first, |saved| saved.min(next)));
        Ok(())
    }

    fn deadline(&self) -> Option<i64> {
        self.progress.next(self.most)
    }

    fn on_time(&mut self, tick: &mut Tick) -> Outcome {
        let due = self
            .progress
            .next
            .replace(self.after(tick.now))
            .unwrap_or(tick.now);
        self.progress.count += 1;
        let missed = self.period(tick.now).saturating_sub(self.period(due));
        tick.item.mark(DET_PROCESSING_CLOCK);
        let fields = [
            ("count", self.progress.count),
            ("time", tick.wall),
            ("missed", missed),
        ];
        tick.emit_fields(0, &fields.map(|(name, int)| (name, Value::Int(int))))
    }

    fn set_back(&mut self, by: i64) {
        self.progress.next = self.progress.next.map(|next| next.saturating_sub(by));
    }

    keeps!(progress);
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Cron {
    schedule: Schedule,
    zone: Zone,
    most: Option<i64>,
    /// Its times are those of the wall clock.
    #[serde(skip)]
    progress: Progress,
    /// The steady time of the next look at the wall clock.
    #[serde(skip)]
    look: i64,
}

impl Cron {
    fn plan(&mut self, after: i64) {
        let next = self.schedule.next(timestamp(after), &self.zone.0);
        self.progress.next = next.and_then(|next| i64::try_from(next.as_nanosecond()).ok());
        self.progress.seen = after;
    }
}

impl Behavior for Cron {
    fn traits(&self) -> Traits {
        Traits {
            timed: true,
            ..template(Keeps::Clocked, GapEffect::Lasting { is_keyed: false })
        }
    }

    fn run(&mut self, _tick: &mut Tick) -> Outcome {
        Ok(())
    }

    fn start(&mut self, tick: &mut Tick) -> Outcome {
        // The schedule may have changed since the state was saved.
        self.plan(self.progress.next.map_or(tick.wall, |_| self.progress.seen));
        self.look = tick.now;
        Ok(())
    }

    fn deadline(&self) -> Option<i64> {
        self.progress.next(self.most).map(|_| self.look)
    }

    fn on_time(&mut self, tick: &mut Tick) -> Outcome {
        let due = self.progress.next.filter(|next| *next <= tick.wall);
        if due.is_some() || self.progress.seen.saturating_sub(tick.wall) > CORRECTION {
            self.plan(tick.wall);
        }
        self.progress.seen = self.progress.seen.max(tick.wall);
        let wait = self
            .progress
            .next
            .unwrap_or(i64::MAX)
            .saturating_sub(tick.wall);
        self.look = tick.now.saturating_add(wait.min(LOOK_EVERY));
        let Some(due) = due else {
            return Ok(());
        };
        self.progress.count += 1;
        tick.item.mark(DET_PROCESSING_CLOCK);
        tick.emit_fields(
            0,
            &[
                ("time", Value::Int(due)),
                ("schedule", Value::text(&self.schedule.text)),
            ],
        )
    }

    keeps!(progress);
}

/// A format as for `strftime`.
#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Format(String);

impl TryFrom<String> for Format {
    type Error = jiff::Error;

    fn try_from(format: String) -> Result<Self, jiff::Error> {
        strtime::format(
            &format,
            &ZonedDateTime::new(Timestamp::UNIX_EPOCH, TimeZone::UTC),
        )?;
        Ok(Self(format))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Now {
    format: Format,
    zone: Zone,
}

impl Behavior for Now {
    fn traits(&self) -> Traits {
        template(Keeps::Clocked, GapEffect::Nothing)
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        let local = ZonedDateTime::new(timestamp(tick.wall), self.zone.0.clone());
        let text = strtime::format(&self.format.0, &local).map_err(|error| error.to_string())?;
        let parts: [(&str, i64); 9] = [
            ("year", local.year().into()),
            ("month", local.month().into()),
            ("day", local.day().into()),
            ("hour", local.hour().into()),
            ("minute", local.minute().into()),
            ("second", local.second().into()),
            ("nanosecond", local.subsec_nanosecond().into()),
            ("weekday", local.weekday().to_monday_one_offset().into()),
            ("offset", local.offset().seconds().into()),
        ];
        tick.item.mark(DET_PROCESSING_CLOCK);
        tick.emit(0, &Value::Int(tick.wall))?;
        tick.emit(1, &Value::text(&text))?;
        tick.emit_fields(2, &parts.map(|(name, int)| (name, Value::Int(int))))
    }
}
