//! What a repair does with the stages that have running state. See `operator/running.rs`.

use std::collections::{BTreeMap, BTreeSet};

use super::Engine;
use super::turn::{Load, Work};
use crate::gap::{Cause, Gap, Scope};
use crate::key::FullKey;
use crate::operator::batch_run::BATCH_PRODUCER;
use crate::operator::invalid::{FinalTimes, StagePlace};
use crate::operator::reach::Reach;
use crate::operator::running::{Copying, Listed, Running};
use crate::operator::{FEEDBACK, due_at};
use crate::origin::{OriginId, WriterId};
use crate::progress::{News, Progress};

impl Engine {
    fn running(&mut self, (id, stage): StagePlace) -> Option<&mut Running> {
        self.nodes.get_mut(&id)?.operator(stage)?.running()
    }

    /// Say that no repair can read the input which was stored up to a time, and whether an edit is the reason.
    pub fn set_repair_edge(&mut self, stored: i64, is_edit: bool) {
        (self.out.repair_edge, self.out.edit_edge) = (Some(stored), is_edit.then_some(stored));
    }

    /// See `Running::has_mixed_writers`.
    pub fn has_mixed_writers(&mut self, place: StagePlace) -> Option<bool> {
        self.running(place)?.has_mixed_writers()
    }

    /// Begin the repair of some keys. Returns `Running::heads`, and up to which times the stage has had all items.
    pub fn begin_tail(&mut self, place: StagePlace, scope: &Scope) -> (Listed, FinalTimes) {
        self.settle_leads();
        let complete = self.final_at(place, 0, scope, &mut Vec::new());
        let operator = (self.nodes.get_mut(&place.0)).and_then(|node| node.operator(place.1));
        let heads = operator.and_then(|it| it.running()).map(|running| {
            running.record_tail(Some(scope.clone()));
            running.heads(scope, &self.out)
        });
        (heads.unwrap_or_default(), complete)
    }

    /// End that repair.
    pub fn end_tail(&mut self, place: StagePlace) {
        if let Some(running) = self.running(place) {
            running.record_tail(None);
        }
    }

    /// See `Running::cut` and `BatchRun::timer_cuts`.
    pub fn cut_running(&mut self, place: StagePlace, items: FinalTimes, timers: FinalTimes) {
        let Some(running) = self.running(place) else {
            return;
        };
        running.cut(items);
        if running.has_timers()
            && let Some(batch) = &mut self.out.batch
        {
            batch.timer_cuts.insert(place, timers);
        }
    }

    /// Return the index that each of its routes has in another graph.
    fn routes_in(&self, other: &Self) -> Vec<Option<usize>> {
        self.routes.iter().map(|it| other.index(it.tag)).collect()
    }

    /// In a batch run, queue the tail of some keys for a stage. Returns the times of their first and last items or timers.
    /// None if it is too long, or if a timer of this run has overtaken it. Call `end_timers` once it is processed.
    pub fn feed_tail(
        &mut self,
        place: StagePlace,
        (live, live_place): (&mut Self, StagePlace),
        keys: &BTreeSet<FullKey>,
    ) -> Option<BTreeMap<FullKey, (i64, i64)>> {
        let routes = live.routes_in(self);
        let tail = live.running(live_place)?.tail()?.iter();
        let mut items: Vec<_> = tail.filter(|it| keys.contains(&it.key)).cloned().collect();
        let running = self.running(place)?;
        running.expect_tail();
        let (mut times, mut dues) = (BTreeMap::new(), Vec::new());
        if running.has_timers() {
            if items.iter().any(|item| running.has_passed(item)) {
                return None;
            }
            items.sort_by_key(|item| item.time);
            let has_callback = self.traits_of(place)?.has_feedback;
            let cuts = self.out.batch.as_mut()?.timer_cuts.get_mut(&place)?;
            let node = live.nodes.get_mut(&live_place.0)?;
            let running = node.operator(live_place.1)?.running()?;
            for key in keys {
                let (cut, fired) = (cuts.of(key), running.fired_of(key, &live.out));
                if fired > cut {
                    cuts.keys.insert(key.clone(), fired);
                    times.insert(key.clone(), (cut + 1, fired));
                    dues.extend(has_callback.then(|| due_at(key.clone(), cut + 1, 0)));
                }
            }
        }
        for item in &mut items {
            let known = (times.entry(item.key.clone())).or_insert((item.time, item.time));
            *known = (known.0.min(item.time), known.1.max(item.time));
            item.edge = 0;
            item.origin = OriginId::remote(BATCH_PRODUCER, BATCH_PRODUCER, 0).into();
            item.value.reroute(&routes);
        }
        let dues = dues.into_iter().map(|due| (FEEDBACK, due));
        // The item pushed last is processed first.
        for (port, item) in dues.chain(items.into_iter().map(|item| (0, item))).rev() {
            self.stack.push(Work {
                node: place.0,
                stage: place.1,
                port,
                load: Load::Item(item),
            });
        }
        Some(times)
    }

    /// In a batch run, fire the timers of a stage up to their cuts.
    pub fn end_timers(&mut self, place: StagePlace) {
        if self.out.timer_cuts(place).is_some() {
            self.end_input(place.0, place.1);
        }
    }

    /// Replace the states of some keys by those of a batch run. The caller has copied those of a callback.
    pub fn copy_keys(
        &mut self,
        place: StagePlace,
        (run, run_place): (&mut Self, StagePlace),
        keys: &[FullKey],
    ) {
        let Some(Reach::Bounded(bounds)) = self.traits_of(place).map(|it| &it.reach) else {
            return;
        };
        let (stages, routes) = (bounds.running, run.routes_in(self));
        for key in keys {
            let Some(running) = run.running(run_place) else {
                return;
            };
            let cut = running.cut_of(key);
            let copying = Copying {
                key,
                last: running.last_of(key),
                routes: &routes,
            };
            for at in 0..stages {
                let own = (self.nodes.get_mut(&place.0)).and_then(|it| it.operator(place.1 + at));
                let node = run.nodes.get_mut(&run_place.0);
                if let Some((own, from)) =
                    own.zip(node.and_then(|it| it.operator(run_place.1 + at)))
                {
                    own.copy_key(from.as_ref(), &copying);
                    let gaps = own.state_gaps(0).zip(from.state_gaps(0));
                    let void =
                        gaps.map_or_default(|(own, from)| own.void_omissions(from, key, cut));
                    for (writer, mut gap) in void {
                        gap.is_filled = true;
                        self.queue_gap((place.0, place.1 + at), writer, gap);
                    }
                }
            }
        }
    }

    /// Tell a stage, and the later ones, that the state of some keys lacks input between two times.
    pub fn taint_running(&mut self, place: StagePlace, scope: Scope, (since, until): (i64, i64)) {
        let gap = Gap::new(Cause::Late, scope, since, until);
        self.queue_gap(place, WriterId::default(), gap);
    }

    fn queue_gap(&mut self, place: StagePlace, writer: WriterId, gap: Gap) {
        self.settle_leads();
        let progress = Progress {
            origin: writer.origin(0),
            epoch: 0,
            news: News::Gap(gap),
        };
        self.stack.push(Work {
            node: place.0,
            stage: place.1,
            port: 0,
            load: Load::Progress(Box::new(progress)),
        });
    }
}
