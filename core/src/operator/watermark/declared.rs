//! Writers that have declared their route, and have had no event yet. See `News::Declared`.
//!
//! An origin stands for each of them. Shared keys wait for it. It may also write any key of its route, so the origins of
//! the other producers on that route do not pass it: they are **held**, and keep the time that they have reached as in a pause.
//!
//! Invariants
//! - It only holds results back. It makes no event late, and its end is no gap.
//! - It keeps its name behind a stage and on an output, so that it ends there in time even if this graph has stopped.

use super::origins::{ORIGINS_MAX, OriginTime, minute_of};
use super::writers::{BACKLOG, Writer};
use super::{NOTHING, UNKNOWN, Watermarks};
use crate::event::Tag;
use crate::operator::Out;
use crate::origin::{ANY_SOURCE, STORE};
use crate::progress::News;

/// The name of such an origin.
pub(super) const DECLARED: u64 = u64::MAX - 6;

impl OriginTime {
    /// Whether it stands for a writer without events.
    pub(super) fn is_declared(&self) -> bool {
        self.id.name == DECLARED
    }

    /// Return its element of `Watermarks::declared`.
    pub(super) fn declared_place(&self, number: u64) -> Option<(usize, Tag, u64)> {
        self.is_declared()
            .then_some((self.port, self.id.route, number))
    }
}

impl Watermarks {
    /// See `News::Declared`.
    pub(super) fn take_declared(
        &mut self,
        writer: Writer,
        time: i64,
        wait: i64,
        root: Tag,
        out: &mut Out,
    ) {
        let (port, id) = (writer.0, writer.1.origin(DECLARED));
        if wait <= 0 {
            return self.end_origin(port, id);
        }
        let number = match self.numbers.get(&(port, id)) {
            Some(number) => *number,
            None if self.origins.len() >= ORIGINS_MAX || self.has_begun(writer) => return,
            None => self.add(port, id, out),
        };
        self.hear(writer, out);
        let ends_at = self.now.saturating_add(wait);
        self.check_at(ends_at);
        let Some(known) = self.origins.get_mut(&number) else {
            return;
        };
        known.set_root(root);
        known.renewed_at = ends_at;
        let watermark = time.min(out.arrival()).saturating_sub(self.clock.behind);
        if watermark > known.watermark {
            (known.watermark, known.advanced_at) = (watermark, minute_of(self.now));
            if let Some(before) = known.indexed.replace(watermark) {
                self.slowest[port].remove(&(before, number));
            }
            self.slowest[port].insert((watermark, number));
            self.may_release = true;
        }
        let (watermark, root) = (known.watermark, known.root);
        let time = self.reached(watermark);
        self.ended.retain(|_, ended| *ended != id);
        self.tell(id, News::Declared { time, wait, root }, out);
        self.wake(number, watermark);
        self.refresh(port);
    }

    /// Return the slowest declared origin that another one does not pass.
    ///
    /// Those that a pipeline passes on hold none, because its output can have the keys of many routes.
    pub(super) fn holder_of(&self, known: &OriginTime) -> Option<&OriginTime> {
        if self.declared.is_empty() || known.is_declared() || known.id.producer == STORE {
            return None;
        }
        let (port, route) = (known.port, known.id.route);
        (self.declared)
            .range((port, route, 0)..=(port, route, u64::MAX))
            .filter_map(|(.., number)| self.origins.get(number))
            .filter(|it| it.root == it.id.producer && it.root != known.id.producer)
            .min_by_key(|it| it.watermark)
    }

    /// Return the watermark that an origin may not pass, unless it stands still already.
    #[inline]
    pub(super) fn held_by_declared(&self, number: u64) -> i64 {
        if self.declared.is_empty() {
            return NOTHING;
        }
        let known = self.origins.get(&number).filter(|it| it.paused.is_none());
        let holder = known.and_then(|known| self.holder_of(known));
        holder.map_or(NOTHING, |holder| holder.watermark)
    }

    /// Let the held origins advance, if a declared one has advanced or ended.
    #[inline]
    pub(super) fn release_held(&mut self, out: &mut Out) {
        if std::mem::take(&mut self.may_release) {
            self.release_all(out);
        }
    }

    #[cold]
    fn release_all(&mut self, out: &mut Out) {
        let is_held = |known: &OriginTime| {
            let writer = (known.port, known.id.writer());
            known.paused.is_some() && !self.writers.get(&writer).is_some_and(|it| it.is_paused)
        };
        let held = self.origins.range(..).filter(|(_, known)| is_held(known));
        for number in held.map(|(number, _)| number).collect::<Vec<_>>() {
            if let Some(time) = (self.origins.get_mut(&number)).and_then(|it| it.paused.take()) {
                self.reach(number, time, None, out);
            }
        }
    }

    /// Whether a writer has an origin of its own. The source 0 stands for all sources of its producer.
    fn has_begun(&self, (port, writer): Writer) -> bool {
        let source = match writer.source {
            0 => ANY_SOURCE,
            source => source,
        };
        self.origins_of((port, writer.with_source(source)))
            .any(|(_, known)| ![DECLARED, BACKLOG].contains(&known.id.name))
    }

    /// End the origins that stand for a writer and for its producer, because it has had an event.
    pub(super) fn end_declared(&mut self, (port, writer): Writer) {
        for own in [writer, writer.with_source(0)] {
            self.end_origin(port, own.origin(DECLARED));
        }
    }

    /// If all origins that count on an input are declared, and ahead of its items: the time that they have reached.
    /// `i64::MAX` if none counts.
    #[inline]
    pub(super) fn free_until(&self, port: usize) -> Option<i64> {
        match self.slowest[port].first() {
            Some((time, _)) => (*time > self.state.inputs[port].newest).then_some(*time),
            None => Some(i64::MAX),
        }
    }

    /// Whether `free_until` has a time for each input.
    #[inline]
    pub(super) fn is_free(&self) -> bool {
        (0..self.slowest.len()).all(|port| self.free_until(port).is_some())
    }
}

/// Return the news that ends such an origin. Unlike `News::Ended`, it passes an actor.
pub(super) fn ended() -> News {
    News::Declared {
        time: UNKNOWN,
        wait: 0,
        root: Tag::default(),
    }
}
