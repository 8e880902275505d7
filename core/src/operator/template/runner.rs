//! `template`: the operator that runs a behavior.
//!
//! Each output of the template is a side output. The main output announces failed ticks, as a list: the reason, the
//! attempt, the number of dead letters, the place of the event that came last, then the events. With a `queue`, such a
//! tick and all later ones wait until it is settled.
//!
//! With a `window`, results wait here until their time has come and their output has credit. Their input counts as
//! pending until then, and timers pause. So a slow reader holds up the producer, and nothing grows without a limit.

use std::collections::VecDeque;
use std::num::NonZeroUsize;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::failed::{DRAIN, Failed, START, TIMER, Waiting, rewired};
use super::input::Input;
use super::tick::{Emitted, Output, Results};
use super::{Behavior, Outcome, Tick};
use crate::event::EventId;
use crate::format_level::FormatLevel;
use crate::operator::inbox::Verdict;
use crate::operator::reach::Reach;
use crate::operator::tick::inputs_of;
use crate::operator::traits::{Dating, Drops, Flow, Traits};
use crate::operator::{BuildError, Fate, Item, NUMBERED, Operator, Out, config, load, save};
use crate::value::{UNVALIDATED, Value};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    behavior: String,
    with: Config,
    inputs: Vec<Input>,
    outputs: Vec<Output>,
    /// The type to which the results of each output are converted.
    #[serde(default)]
    shapes: Vec<crate::decoder::Shape>,
    /// Whether a `tick` stage before this one collects an event of every input.
    joined: bool,
    /// How many events of an input may have results that wait. None: results are sent at once.
    window: Option<NonZeroUsize>,
    /// How many events of an input may wait because a tick has failed. None: such a tick is skipped.
    queue: Option<NonZeroUsize>,
    /// Whether joined ticks share events, so that only the last event of each is new.
    #[serde(default)]
    latest: bool,
    /// Whether ticks that succeed are announced, too. Their reason is None.
    #[serde(default)]
    announce: bool,
}

/// The results of one tick that were not sent yet. There is at least one.
#[derive(Serialize, Deserialize)]
struct Unsent {
    /// The input that counts the item as pending. None if no event has caused it.
    port: Option<usize>,
    item: Item,
    due: i64,
    results: Results,
}

/// See the module.
#[allow(missing_debug_implementations, reason = "may be large")]
pub struct Runner {
    settings: Settings,
    behavior: Box<dyn Behavior>,
    /// The results of the current tick. Empty between ticks.
    results: Results,
    unsent: VecDeque<Unsent>,
    /// The inputs of ticks that failed, with their ports.
    dead: Vec<(usize, Item)>,
    failed: Failed,
    /// The edge and the route of each input.
    wires: Vec<(u32, usize)>,
    /// The latest steady time that the operator has seen.
    now: i64,
    /// Whether timers run.
    started: bool,
    /// When the timers were started, until `on_time` has told the behavior.
    woken: Option<i64>,
}

pub(crate) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let mut settings: Settings = config(with)?;
    if settings.inputs.len().max(settings.outputs.len()) > NUMBERED.len() {
        return Err(BuildError(format!(
            "more than {} inputs or outputs",
            NUMBERED.len()
        )));
    }
    Ok(Box::new(Runner {
        behavior: super::behavior(&settings.behavior, &settings.with.take())?,
        settings,
        results: Results::new(),
        unsent: VecDeque::new(),
        dead: Vec::new(),
        failed: Failed::default(),
        wires: Vec::new(),
        now: i64::MIN,
        started: false,
        woken: None,
    }))
}

fn send(outputs: &[Output], item: Item, (port, payload, origin): Emitted, out: &mut Out) {
    let ingest = item.ingest;
    let mut item = origin.unwrap_or(item);
    item.ingest = ingest;
    let value = if outputs.get(port).is_some_and(|output| output.validate) {
        Value::Encoded(payload, UNVALIDATED, true)
    } else {
        Value::encoded(payload)
    };
    out.side(port, item.made().with(value));
}

impl Runner {
    /// Return the value of a tick: that of its event, or the list of all if it has several.
    fn open(&self, port: usize, events: &[Value]) -> Result<Value, String> {
        let inputs = &self.settings.inputs;
        if let ([event], Some(input), false) = (events, inputs.get(port), self.settings.joined) {
            return input.open(event);
        }
        let values = inputs
            .iter()
            .zip(events)
            .map(|(input, event)| input.open(event));
        values.collect::<Result<_, _>>().map(Value::List)
    }

    /// Run one tick. Send or keep all its results, or none.
    fn tick(
        &mut self,
        port: usize,
        item: Item,
        out: &mut Out,
        run: impl FnOnce(&mut dyn Behavior, &mut Tick) -> Outcome,
    ) -> Outcome {
        self.now = self.now.max(item.ingest);
        let mut tick = Tick {
            port,
            item,
            now: self.now,
            wall: out.wall(self.now),
            due: self.now,
            lost: None,
            outputs: &self.settings.outputs,
            shapes: &self.settings.shapes,
            results: &mut self.results,
        };
        let outcome = run(&mut *self.behavior, &mut tick);
        let Tick {
            item, due, lost, ..
        } = tick;
        if let Some(why) = lost {
            out.fail(why);
        }
        if outcome.is_err() {
            self.results.clear();
        } else if self.settings.window.is_some() && !self.results.is_empty() {
            out.hold(&item);
            let (item, results) = (item.with(Value::None), std::mem::take(&mut self.results));
            let port = (item.edge != 0).then_some(port);
            self.unsent.push_back(Unsent {
                port,
                item,
                due,
                results,
            });
        } else if let Some(last) = self.results.pop_back() {
            while let Some(result) = self.results.pop_front() {
                send(&self.settings.outputs, item.clone(), result, out);
            }
            send(&self.settings.outputs, item, last, out);
        }
        outcome
    }

    /// Call the method of the behavior that a tick is for.
    fn run(&mut self, port: usize, item: Item, events: &[Value], out: &mut Out) -> Outcome {
        if port < START {
            let item = item.with(self.open(port, events)?);
            return self.tick(port, item, out, |behavior, tick| behavior.run(tick));
        }
        self.tick(0, item, out, |behavior, tick| match port {
            START => behavior.start(tick),
            DRAIN => behavior.drain(tick),
            // A replacement may have another deadline than the template whose tick it repeats.
            _ if behavior.deadline().is_some_and(|due| due <= tick.now) => behavior.on_time(tick),
            _ => Ok(()),
        })
    }

    /// Run a tick. If it fails, announce it, and keep it as the first one that waits.
    fn attempt(&mut self, waiting: Waiting, out: &mut Out) -> bool {
        let Waiting {
            port,
            mut item,
            pending,
            failures,
        } = waiting;
        let given = std::mem::take(&mut item.value);
        let events = match &given {
            Value::List(list) if self.settings.joined => list.get(1..).unwrap_or_default(),
            event => std::slice::from_ref(event),
        };
        let kept = self.settings.queue.map(|_| item.clone().made());
        let outcome = self.run(port, item, events, out);
        if outcome.is_ok() && !self.settings.announce {
            return true;
        }
        let why = outcome.as_ref().err();
        let failures = failures.saturating_add(1);
        let metrics = [
            failures as usize,
            self.dead.len(),
            inputs_of(&given).0.unwrap_or(0),
        ];
        let said = std::iter::once(why.map_or(Value::None, |why| Value::text(why)))
            .chain(metrics.map(Value::count))
            .chain(rewired(events, self.wires.get(port..).unwrap_or_default()));
        out.emit(
            kept.clone()
                .unwrap_or_default()
                .with(Value::List(said.collect())),
        );
        if outcome.is_ok() {
            return true;
        }
        let Some(item) = kept.map(|item| item.with(given)) else {
            if port == TIMER {
                self.behavior.skip_time();
            }
            return true;
        };
        let waiting = Waiting {
            port,
            item,
            pending,
            failures,
        };
        waiting.count(Fate::Held, &self.wires, out);
        self.failed.ticks.push_front(waiting);
        false
    }

    /// Run a new tick, or let it wait behind one that has failed.
    fn take(&mut self, port: usize, item: Item, pending: u64, out: &mut Out) {
        let waiting = Waiting {
            port,
            item,
            pending,
            failures: 0,
        };
        if self.failed.ticks.is_empty() {
            self.attempt(waiting, out);
        } else {
            waiting.count(Fate::Held, &self.wires, out);
            self.failed.ticks.push_back(waiting);
        }
    }

    fn next_waiting(&mut self, out: &mut Out) -> Option<Waiting> {
        let waiting = self.failed.ticks.pop_front()?;
        waiting.count(Fate::Released, &self.wires, out);
        Some(waiting)
    }

    /// Run the ticks that wait, until one has to wait again.
    fn catch_up(&mut self, now: i64, out: &mut Out) {
        self.failed.pause = None;
        while let Some(mut waiting) = self.next_waiting(out) {
            let counted = waiting.pending != 0 && !self.settings.joined;
            let wire = self.wires.get(waiting.port).filter(|_| counted);
            (waiting.item.edge, waiting.item.ingest) = (wire.map_or(0, |wire| wire.0), now);
            if !self.attempt(waiting, out) {
                break;
            }
        }
    }

    /// Say what becomes of the tick that has failed. `Return` repeats it, unless its pause has not ended.
    pub(crate) fn settle(&mut self, verdict: Verdict, now: i64, out: &mut Out) {
        let Some(first) = self.failed.ticks.front_mut() else {
            return;
        };
        match verdict {
            Verdict::Stop => first.failures = 0,
            Verdict::Retry(at) if at > now => {
                self.failed.pause = Some((at, at.saturating_sub(now)));
            }
            Verdict::Return if self.failed.pause.is_some() => {}
            Verdict::Retry(_) | Verdict::Return => self.catch_up(now, out),
            Verdict::Done | Verdict::Dead => {
                if first.port == TIMER {
                    self.behavior.skip_time();
                }
                // A tick without events cannot be repeated once the template has gone on.
                let keeps = verdict == Verdict::Dead && first.port < START;
                let letter = self.next_waiting(out).filter(|_| keeps);
                self.dead.extend(letter.map(|tick| (tick.port, tick.item)));
                self.catch_up(now, out);
            }
        }
    }

    /// Set the edge and the route of each input. Return the events that wait after a failure, with their edges.
    pub(crate) fn wire(&mut self, wires: Vec<(u32, usize)>) -> Vec<(u32, EventId)> {
        self.wires = wires;
        let events = self.failed.ticks.iter().flat_map(Waiting::events);
        events
            .filter_map(|(input, id)| Some((self.wires.get(input)?.0, id)))
            .collect()
    }

    /// Run a tick that no event has caused, unless the same one waits.
    fn tick_alone(&mut self, cause: usize, out: &mut Out) {
        if self.failed.ticks.iter().all(|tick| tick.port != cause) {
            let mut item = Item::default();
            (item.ingest, item.time) = (self.now, out.wall(self.now));
            self.take(cause, item, 0, out);
        }
    }

    /// Return what must stay the same while results or dead letters wait.
    fn layout(&self) -> (Vec<String>, Vec<Output>) {
        let inputs = self.settings.inputs.iter().map(|input| input.name.clone());
        (inputs.collect(), self.settings.outputs.clone())
    }

    fn timer(&self) -> Option<i64> {
        self.behavior
            .deadline()
            .filter(|_| self.started && !self.busy())
    }
}

impl Operator for Runner {
    fn traits(&self) -> Traits {
        let (own, inputs) = (self.behavior.traits(), self.settings.inputs.len());
        Traits {
            ports: &NUMBERED[..inputs],
            sides: &NUMBERED[..self.settings.outputs.len()],
            flow: match inputs {
                0 => Flow::Delay,
                1 => own.flow,
                _ => Flow::Merge,
            },
            reach: match inputs {
                1 => own.reach.clone(),
                2.. if own.flow != Flow::Retime => own.reach.clone(),
                _ => Reach::Unbounded,
            },
            keying: vec![own.keying_of(0); inputs],
            drops: Drops::ByValue,
            dating: Dating::Unknown,
            timed: own.timed || self.window(0).is_some(),
            takes_events: true,
            boundary: self.settings.window.is_some(),
            has_side_results: true,
            ..own
        }
    }

    fn window(&self, _port: usize) -> Option<usize> {
        self.settings
            .window
            .or(self.settings.queue)
            .map(NonZeroUsize::get)
    }

    fn on_item(&mut self, port: usize, item: Item, out: &mut Out) {
        let only = self
            .settings
            .latest
            .then(|| inputs_of(&item.value).0)
            .flatten();
        self.take(port, item, only.map_or(u64::MAX, |input| 1 << input), out);
    }

    fn newest(&self, _port: usize, _key: &crate::key::FullKey) -> Option<&Item> {
        self.behavior.newest()
    }

    fn template(&mut self) -> Option<&mut Self> {
        Some(self)
    }

    fn redrive(&mut self, discard: bool, now: i64, out: &mut Out) -> usize {
        let dead = std::mem::take(&mut self.dead);
        let count = dead.len();
        for (port, mut item) in dead.into_iter().filter(|_| !discard) {
            item.ingest = now;
            self.take(port, item, 0, out);
        }
        count
    }

    fn kept(&self) -> usize {
        self.dead.len() + self.behavior.kept()
    }

    fn rejoin(&mut self, inputs: &[(u32, usize)]) -> Option<Vec<(usize, EventId)>> {
        let pending = self.unsent.iter_mut().filter_map(|unsent| {
            unsent.item.edge = inputs.get(unsent.port?)?.0;
            Some((unsent.port?, unsent.item.id))
        });
        Some(pending.collect())
    }

    fn backlog(&self) -> Option<usize> {
        let next = self.unsent.front().filter(|next| next.due <= self.now)?;
        next.results.front().map(|result| result.0)
    }

    fn on_credit(&mut self, now: i64, out: &mut Out) {
        let Some(next) = self.unsent.front_mut() else {
            return;
        };
        next.item.ingest = self.now.max(now);
        if let Some(result) = next.results.pop_front() {
            send(&self.settings.outputs, next.item.clone(), result, out);
        }
        if next.results.is_empty() {
            out.release(&next.item);
            self.unsent.pop_front();
        }
    }

    fn run_timers(&mut self, run: bool, now: i64) {
        self.started = run && self.traits().timed;
        self.woken = self.started.then_some(now);
    }

    fn on_drain(&mut self, out: &mut Out) {
        self.tick_alone(DRAIN, out);
    }

    fn on_end(&mut self, now: i64, out: &mut Out) {
        self.now = self.now.max(now);
        if self.behavior.kept() > 0 {
            self.on_drain(out);
        }
        for unsent in &mut self.unsent {
            unsent.due = unsent.due.min(self.now);
        }
    }

    fn busy(&self) -> bool {
        !self.unsent.is_empty() || !self.failed.ticks.is_empty()
    }

    fn deadline(&self) -> Option<i64> {
        let unsent = self
            .unsent
            .front()
            .map(|next| next.due)
            .filter(|due| *due > self.now);
        let own = self.woken.or(unsent).or_else(|| self.timer());
        own.into_iter()
            .chain(self.failed.pause.map(|(at, _)| at))
            .min()
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        self.now = self.now.max(now);
        if self.woken.take().is_some() {
            self.tick_alone(START, out);
        }
        if self.failed.pause.is_some_and(|(at, _)| at <= now) {
            self.catch_up(now, out);
        }
        if self.timer().is_some_and(|due| due <= now) {
            self.tick_alone(TIMER, out);
        }
    }

    fn resume(&mut self, now: i64) {
        let ahead = self.now.saturating_sub(now).max(0);
        for unsent in &mut self.unsent {
            unsent.due = unsent.due.saturating_sub(ahead);
        }
        if let Some((at, length)) = &mut self.failed.pause {
            *at = now.saturating_add(*length).min(*at);
        }
        self.behavior.set_back(ahead);
        self.now = now;
        // Results wait for the start, because their connections may not be there yet.
        self.woken = self.started.then_some(now);
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        let unsent = self.unsent.iter().map(|unsent| unsent.results.len() as u64);
        let mut gauges = self.behavior.gauges();
        gauges.extend(self.settings.window.map(|_| ("unsent", unsent.sum())));
        if self.settings.queue.is_some() {
            let Failed { ticks, pause } = &self.failed;
            gauges.extend([
                ("ticks", ticks.len() as u64),
                ("dead", self.dead.len() as u64),
                ("stopped", u64::from(!ticks.is_empty() && pause.is_none())),
            ]);
        }
        gauges
    }

    fn savepoint(&mut self) -> Result<Vec<u8>, BuildError> {
        save(&(self.woken, self.save(FormatLevel::UNRESTRICTED)?))
    }

    fn roll_back(&mut self, own: &[u8]) -> Result<(), BuildError> {
        let (woken, state): (_, &[u8]) =
            postcard::from_bytes(own).map_err(|error| BuildError(error.to_string()))?;
        self.woken = woken;
        self.load(state)
    }

    fn save(&self, level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        let waiting = (self.layout(), &self.unsent, &self.dead);
        save(&(
            &self.settings.behavior,
            self.now,
            waiting,
            self.behavior.save(level)?,
            &self.failed,
        ))
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        let (behavior, now, waiting, own, mut failed): (String, _, _, Vec<u8>, Failed) =
            load(state)?;
        let ((inputs, outputs), unsent, dead): ((Vec<String>, Vec<Output>), VecDeque<_>, Vec<_>) =
            waiting;
        let layout = self.layout();
        if behavior != self.settings.behavior {
            return Err(BuildError(
                "the saved state is that of another template".into(),
            ));
        }
        let ticks = dead.len() + failed.ticks.len();
        if (ticks > 0 && inputs != layout.0) || (!unsent.is_empty() && outputs != layout.1) {
            return Err(BuildError("its ports have changed".into()));
        }
        self.behavior.load(&own)?;
        failed.pause.take_if(|_| self.settings.queue.is_none());
        (self.now, self.unsent, self.dead, self.failed) = (now, unsent, dead, failed);
        Ok(())
    }
}
