//! Creates and reads progress reports, and the gaps in them.

#![allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]

use std::collections::BTreeMap;

use meshfold_core::event::Tag;
use meshfold_core::gap::{self, AT_WATERMARK, Cause, OPEN, Scope, TIMES};
use meshfold_core::origin::{ANY_SOURCE, Origin};
use meshfold_core::outage::Outage;
use meshfold_core::progress::{self, MaxAge, News};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::event::Event;
use crate::event_lists::invalid;

fn cause_of(name: &str) -> PyResult<Cause> {
    serde_json::from_value(name.into()).map_err(|error| PyValueError::new_err(error.to_string()))
}

/// A range of event time in which events may be missing. Both ends are included.
#[pyclass(frozen, eq, module = "meshfold_native")]
#[derive(Clone, PartialEq)]
pub(crate) struct Gap(pub(crate) gap::Gap);

#[pymethods]
impl Gap {
    #[new]
    #[pyo3(signature = (cause, since_ns, until_ns, *, scope = "writer", key = None, id = 0, is_filled = false))]
    fn new(
        cause: &str,
        since_ns: Option<i64>,
        until_ns: Option<i64>,
        scope: &str,
        key: Option<&str>,
        id: u64,
        is_filled: bool,
    ) -> PyResult<Self> {
        let scope = match (scope, meshfold_core::key::device(key)) {
            ("writer", _) => Scope::Writer,
            ("key", _) => Scope::Key(key.map(Into::into)),
            ("device", Some(device)) => Scope::Device(device.into()),
            ("all", _) => Scope::All,
            _ => {
                return Err(PyValueError::new_err(
                    "scope is writer, key, all, or device with a key that has one",
                ));
            }
        };
        let within = |time: i64| time.clamp(TIMES.0, TIMES.1);
        let (since, until) = (
            since_ns.map_or(AT_WATERMARK, within),
            until_ns.map_or(OPEN, within),
        );
        let gap = gap::Gap::new(cause_of(cause)?, scope, since, until);
        let id = if id == 0 { gap.id } else { id };
        Ok(Self(gap::Gap {
            id,
            is_filled,
            ..gap
        }))
    }

    #[getter]
    fn cause(&self) -> String {
        let name = serde_json::to_value(self.0.cause).unwrap_or_default();
        name.as_str().unwrap_or_default().into()
    }

    /// None if the start is not known.
    #[getter]
    fn since_ns(&self) -> Option<i64> {
        // A window moves an unknown start to its first end.
        (self.0.since > i64::MIN / 2).then_some(self.0.since)
    }

    /// None if it has no end.
    #[getter]
    fn until_ns(&self) -> Option<i64> {
        (self.0.until < TIMES.1).then_some(self.0.until)
    }

    #[getter]
    fn scope(&self) -> &'static str {
        match self.0.scope {
            Scope::Writer => "writer",
            Scope::Key(_) => "key",
            Scope::Device(_) => "device",
            Scope::All => "all",
        }
    }

    /// A full key.
    #[getter]
    fn key(&self) -> Option<String> {
        let full = match &self.0.scope {
            Scope::Key(key) => key.clone(),
            other => meshfold_core::key::join(other.device(), None),
        };
        full.as_deref().map(str::to_owned)
    }

    #[getter]
    fn id(&self) -> u64 {
        self.0.id
    }

    #[getter]
    fn is_filled(&self) -> bool {
        self.0.is_filled
    }

    #[getter]
    fn root(&self) -> Tag {
        self.0.root
    }

    fn __repr__(&self) -> String {
        format!("{:?}", self.0)
    }
}

/// Builds a progress report. Each method adds the `News` of its name, and returns the report.
#[pyclass(module = "meshfold_native")]
#[derive(Default)]
pub(crate) struct Report(progress::Report);

type Chained<'py> = PyRefMut<'py, Report>;

fn add(mut report: Chained<'_>, source: u64, news: News) -> Chained<'_> {
    report.0.entries.push((source, 0, news));
    report
}

#[pymethods]
impl Report {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    /// `max_age_ns` is None if it is not declared, and the largest `i64` if it is unbounded.
    #[pyo3(signature = (time_ns, max_age_ns, source = 0))]
    fn clock(this: Chained<'_>, time_ns: i64, max_age_ns: Option<i64>, source: u64) -> Chained<'_> {
        let max_age = match max_age_ns {
            None => MaxAge::Undeclared,
            Some(i64::MAX) => MaxAge::Unbounded,
            Some(ns) => MaxAge::Declared(ns),
        };
        add(
            this,
            source,
            News::Clock {
                time: time_ns,
                max_age,
            },
        )
    }

    fn waits(this: Chained<'_>, ns: i64) -> Chained<'_> {
        add(this, 0, News::Waits(ns))
    }

    #[pyo3(signature = (time_ns, source = 0))]
    fn backlog(this: Chained<'_>, time_ns: i64, source: u64) -> Chained<'_> {
        add(this, source, News::Backlog(time_ns))
    }

    #[pyo3(signature = (time_ns, source = 0))]
    fn caught_up(this: Chained<'_>, time_ns: i64, source: u64) -> Chained<'_> {
        add(this, source, News::CaughtUp(time_ns))
    }

    /// `time_ns` is None while shared keys wait for the writer whatever their times.
    #[pyo3(signature = (time_ns, wait_ns, source = 0))]
    fn declared(this: Chained<'_>, time_ns: Option<i64>, wait_ns: i64, source: u64) -> Chained<'_> {
        let news = News::Declared {
            time: time_ns.unwrap_or(i64::MIN),
            wait: wait_ns,
            root: Tag::default(),
        };
        add(this, source, news)
    }

    fn stopped(this: Chained<'_>) -> Chained<'_> {
        add(this, ANY_SOURCE, News::Stopped)
    }

    fn resumed(this: Chained<'_>) -> Chained<'_> {
        add(this, ANY_SOURCE, News::Resumed)
    }

    fn reached(mut this: Chained<'_>, name: u64, time_ns: i64, source: u64) -> Chained<'_> {
        let news = News::Reached {
            time: time_ns,
            is_derived: false,
            root: Tag::default(),
        };
        this.0.entries.push((source, name, news));
        this
    }

    fn ended(mut this: Chained<'_>, name: u64, source: u64) -> Chained<'_> {
        this.0.entries.push((source, name, News::Ended));
        this
    }

    #[pyo3(signature = (gap, source = None))]
    fn gap<'py>(this: Chained<'py>, gap: &Gap, source: Option<u64>) -> Chained<'py> {
        add(this, source.unwrap_or(ANY_SOURCE), News::Gap(gap.0.clone()))
    }

    /// Only the keys and the times of `gap` count.
    fn outage<'py>(
        this: Chained<'py>,
        gap: &Gap,
        stale_until_ns: i64,
        source: u64,
    ) -> Chained<'py> {
        let gap::Gap {
            scope,
            since,
            until,
            ..
        } = gap.0.clone();
        let outage = Outage::new(scope, since, until, stale_until_ns);
        add(this, source, News::Outage(Box::new(outage)))
    }

    fn written_before(this: Chained<'_>, time_ns: Option<i64>) -> Chained<'_> {
        add(this, 0, News::WrittenBefore(time_ns))
    }

    fn missing(this: Chained<'_>, is_missing: bool) -> Chained<'_> {
        add(this, ANY_SOURCE, News::Missing(is_missing))
    }

    fn stored(this: Chained<'_>, until_ns: i64) -> Chained<'_> {
        add(this, 0, News::Stored(until_ns))
    }

    fn unread(this: Chained<'_>, since_ns: Option<i64>, has_several_writers: bool) -> Chained<'_> {
        add(
            this,
            0,
            News::Unread {
                since: since_ns,
                is_shared: has_several_writers,
            },
        )
    }

    fn retired(this: Chained<'_>, time_ns: i64) -> Chained<'_> {
        add(this, ANY_SOURCE, News::Retired(time_ns))
    }

    fn replayed(this: Chained<'_>, since_ns: i64) -> Chained<'_> {
        add(this, ANY_SOURCE, News::Replayed(since_ns))
    }

    fn encode(&self) -> Vec<u8> {
        self.0.encode()
    }
}

/// Return a report with the gap of one event of another producer.
#[pyfunction]
#[pyo3(signature = (event, cause, is_filled = false))]
pub(crate) fn event_gap(
    event: PyRef<'_, Event>,
    cause: &str,
    is_filled: bool,
) -> PyResult<Vec<u8>> {
    let event = &event.inner;
    let mut gap = gap::Gap::at(cause_of(cause)?, &event.key, event.time);
    // Two events may have the same key and time. A stage drops both or neither.
    if gap.cause != gap::Cause::Dropped {
        gap.id ^= u64::from_be_bytes(event.incarnation).wrapping_add(event.seq);
    }
    gap.is_filled = is_filled;
    let entries = vec![(Origin::of_remote(event).id.source, 0, News::Gap(gap))];
    Ok(progress::Report { epoch: 0, entries }.encode())
}

/// Return the gaps in a report of a producer, including its outages. Their keys get the `device`.
#[pyfunction]
#[pyo3(signature = (data, producer = Tag::default(), device = None))]
pub(crate) fn report_gaps(
    py: Python<'_>,
    data: &[u8],
    producer: Tag,
    device: Option<&str>,
) -> PyResult<Vec<Gap>> {
    let all = progress::Report::decode(data, (Tag::default(), producer), device);
    let gaps = all.ok_or_else(|| invalid(py))?.into_iter();
    let gaps = gaps.filter_map(|progress| {
        let mut gap = match progress.news {
            News::Gap(gap) => gap,
            News::Outage(mut outage) => {
                if outage.device.is_some() {
                    outage.leave_writer();
                }
                outage.gap
            }
            _ => return None,
        };
        // Ids are unique only within a source.
        gap.id ^= progress.origin.source;
        Some(Gap(gap))
    });
    Ok(gaps.collect())
}

/// Return the source of each gap in a report, by the id that `report_gaps` gives it.
#[pyfunction]
pub(crate) fn gap_sources(py: Python<'_>, data: &[u8]) -> PyResult<BTreeMap<u64, u64>> {
    let all = progress::Report::decode(data, (Tag::default(), Tag::default()), None);
    let all = all.ok_or_else(|| invalid(py))?.into_iter();
    let sources = all.filter_map(|progress| match progress.news {
        News::Gap(gap) => Some((gap.id ^ progress.origin.source, progress.origin.source)),
        _ => None,
    });
    Ok(sources.collect())
}

/// Return the time of `Report.replayed` in a report. None if it has none, or is malformed.
#[pyfunction]
pub(crate) fn replayed_since(data: &[u8]) -> Option<i64> {
    let all = progress::Report::decode(data, (Tag::default(), Tag::default()), None)?;
    all.into_iter().find_map(|progress| match progress.news {
        News::Replayed(since) => Some(since),
        _ => None,
    })
}

/// Return whether a report has `Report.stopped`, which is about its whole producer. False if it is malformed.
#[pyfunction]
pub(crate) fn has_stopped(data: &[u8]) -> bool {
    let all = progress::Report::decode(data, (Tag::default(), Tag::default()), None);
    let mut all = all.iter().flatten();
    all.any(|progress| progress.news == News::Stopped && progress.origin.source == ANY_SOURCE)
}
