//! What a repair does with the stages that have running state. See `operator/running.rs`.

use std::collections::BTreeMap;

use super::Engine;
use super::turn::{Load, Work};
use crate::gap::{Cause, Gap, Scope};
use crate::key::FullKey;
use crate::operator::batch_run::BATCH_PRODUCER;
use crate::operator::invalid::{FinalTimes, StagePlace};
use crate::operator::reach::Reach;
use crate::operator::running::{Copying, Head, Running};
use crate::origin::{OriginId, WriterId};
use crate::progress::{News, Progress};

impl Engine {
    fn running(&mut self, (id, stage): StagePlace) -> Option<&mut Running> {
        self.nodes.get_mut(&id)?.operator(stage)?.running()
    }

    /// Say that no repair can read the input which was stored up to a time.
    pub fn set_repair_edge(&mut self, stored: i64) {
        self.out.repair_edge = Some(stored);
    }

    /// See `Running::has_mixed_writers`.
    pub fn has_mixed_writers(&mut self, place: StagePlace) -> Option<bool> {
        self.running(place)?.has_mixed_writers()
    }

    /// Begin the repair of some keys. Returns `Running::heads`, and up to which times the stage has had all items.
    pub fn begin_tail(
        &mut self,
        place: StagePlace,
        scope: &Scope,
    ) -> ((Vec<Head>, i64), FinalTimes) {
        self.settle_leads();
        let complete = self.final_at(place, 0, scope, &mut Vec::new());
        let operator = (self.nodes.get_mut(&place.0)).and_then(|node| node.operator(place.1));
        let heads = operator.and_then(|it| it.running()).map(|running| {
            running.record_tail(Some(scope.clone()));
            running.heads(scope, &self.out)
        });
        (heads.unwrap_or((Vec::new(), i64::MIN)), complete)
    }

    /// End that repair.
    pub fn end_tail(&mut self, place: StagePlace) {
        if let Some(running) = self.running(place) {
            running.record_tail(None);
        }
    }

    /// See `Running::cut`.
    pub fn cut_running(&mut self, place: StagePlace, cuts: FinalTimes) {
        if let Some(running) = self.running(place) {
            running.cut(Some(cuts));
        }
    }

    /// Return the index that each of its routes has in another graph.
    fn routes_in(&self, other: &Self) -> Vec<Option<usize>> {
        self.routes.iter().map(|it| other.index(it.tag)).collect()
    }

    /// In a batch run, queue the tail of some keys for a stage. Returns the times of their first and last items, or None if
    /// it is too long.
    pub fn feed_tail(
        &mut self,
        place: StagePlace,
        (live, live_place): (&mut Self, StagePlace),
        has_key: impl Fn(&FullKey) -> bool,
    ) -> Option<BTreeMap<FullKey, (i64, i64)>> {
        let routes = live.routes_in(self);
        let tail = live.running(live_place)?.tail()?;
        self.running(place)?.cut(None);
        let mut times = BTreeMap::new();
        // The item pushed last is processed first.
        for item in tail.iter().rev().filter(|item| has_key(&item.key)) {
            let mut item = item.clone();
            let known = times
                .entry(item.key.clone())
                .or_insert((item.time, item.time));
            *known = (known.0.min(item.time), known.1.max(item.time));
            item.edge = 0;
            item.origin = OriginId::remote(BATCH_PRODUCER, BATCH_PRODUCER, 0).into();
            item.value.reroute(&routes);
            self.stack.push(Work {
                node: place.0,
                stage: place.1,
                port: 0,
                load: Load::Item(item),
            });
        }
        Some(times)
    }

    /// Replace the states of some keys by those of a batch run. The caller copies those of a callback.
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
            let copying = Copying {
                key,
                last: run
                    .running(run_place)
                    .map_or(i64::MIN, |it| it.last_of(key)),
                routes: &routes,
            };
            for at in 0..stages {
                let own = (self.nodes.get_mut(&place.0)).and_then(|it| it.operator(place.1 + at));
                let node = run.nodes.get_mut(&run_place.0);
                if let Some((own, from)) =
                    own.zip(node.and_then(|it| it.operator(run_place.1 + at)))
                {
                    own.copy_key(from.as_ref(), &copying);
                }
            }
        }
    }

    /// Tell a stage, and the later ones, that the state of some keys lacks input between two times.
    pub fn taint_running(&mut self, place: StagePlace, scope: Scope, (since, until): (i64, i64)) {
        self.settle_leads();
        let progress = Progress {
            origin: WriterId::default().origin(0),
            epoch: 0,
            news: News::Gap(Gap::new(Cause::Late, scope, since, until)),
        };
        self.stack.push(Work {
            node: place.0,
            stage: place.1,
            port: 0,
            load: Load::Progress(Box::new(progress)),
        });
    }
}
