//! `inbox`: the ticks of an actor that the caller runs, and their results.
//!
//! `tick` decides which events belong together. With `direct`, each tick goes on to the next stage in the same turn.
//! Otherwise it waits here until a worker leases it and settles it. Its results wait here until there is credit.
//!
//! Invariants
//! - The events of a tick are pending on their edges until the tick is complete.
//! - Ticks complete in the order they were formed, whatever the order in which they are settled.
//! - A lease is settled once. A later attempt to settle it changes nothing.
//! - With `stored`, a tick is leased and a result is sent only after the caller has confirmed that it is on disk.
//! - A tick that is formed after a savepoint is not leased before that ends. So a rollback undoes no work of the actor.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::inputs::Inputs;
use super::scatter::{NUMBERED, WAYS_MAX};
use super::tick::Tick;
use super::traits::{Drops, Keeps, Keying, Traits, Values};
use super::{BuildError, Fate, Item, Operator, Out, config, load, save};
use crate::event::{EventId, ParentRange, add_range};
use crate::format_level::FormatLevel;
use crate::key;
use crate::lightweight_event::LightweightEvent;
use crate::payload::Payload;
use crate::registry::{DELIVERY_DUPLICATED, LINEAGE_TRUNCATED};
use crate::taint;

/// No tick is leased while this many results wait.
const UNSENT_MAX: usize = 256;
/// While an actor stops, its tick may send this many values without credit, so that it can end.
const STOPPING_CREDIT: usize = 65_536;

/// The numbered outputs, and one more for dead letters.
const OUTPUTS: [&str; WAYS_MAX + 1] = {
    let mut names = ["64"; WAYS_MAX + 1];
    names.split_at_mut(WAYS_MAX).0.copy_from_slice(&NUMBERED);
    names
};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[allow(clippy::struct_excessive_bools, reason = "independent settings")]
struct Settings {
    /// The settings of `tick`. None: the actor has no inputs.
    tick: Option<Config>,
    /// Identifies the inputs and how they are combined. Saved events are loaded only if it is the same.
    inputs: String,
    /// Identifies each output. Saved results go to the output with the same text.
    outputs: Vec<String>,
    /// Taints of all results.
    taints: Vec<String>,
    direct: bool,
    stored: bool,
    /// Whether later ticks may run while one waits to be repeated.
    parallel: bool,
    /// Whether the actor begins with a state.
    remembers: bool,
}

/// Why an actor has a tick.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// Events have arrived.
    Events,
    /// The actor starts.
    #[default]
    Start,
    /// Its timer has expired.
    Timer,
    /// Its network drains.
    Drain,
}

/// A value for an output.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Emit {
    /// The number of the output.
    pub output: usize,
    /// The encoded value.
    pub payload: Payload,
    /// The full key. None: that of the tick. Without a device, it gets that of the tick.
    pub key: Option<Arc<str>>,
    /// What it depends on besides the events of the tick.
    pub further: Option<Box<Further>>,
}

/// Further causes of a result, such as an earlier event in the state of the actor.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Further {
    /// Further parents.
    pub parents: Vec<ParentRange>,
    /// Further taint bits.
    pub taints: u64,
    /// Further labels.
    pub labels: Vec<Arc<str>>,
    /// The correlation id of the further parents, for a tick that has none. The format of a checkpoint has no place
    /// for it.
    #[serde(skip)]
    pub correlation: Option<Arc<str>>,
}

impl Emit {
    /// Give the item of a result its key and its further causes, and return the payload.
    pub(crate) fn apply(self, item: &mut Item) -> Payload {
        if key::device(self.key.as_deref()).is_some() {
            item.key = self.key;
        } else if self.key.is_some() {
            item.key = key::replace_key(item.key.as_deref(), key::key(&self.key));
        }
        let Some(further) = self.further else {
            return self.payload;
        };
        item.mark(further.taints);
        item.correlation = item.correlation.take().or(further.correlation);
        for label in further.labels {
            if !item.labels.contains(&label) {
                item.labels.push(label);
            }
        }
        let own = item.id;
        if !further.parents.is_empty()
            && item.lineage.parents.is_empty()
            && own != EventId::default()
        {
            item.lineage.parents.push(own.range());
        }
        for parent in further.parents {
            if !add_range(&mut item.lineage.parents, parent) {
                item.mark(LINEAGE_TRUNCATED);
            }
        }
        self.payload
    }
}

/// What becomes of a leased tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It is complete.
    Done,
    /// It is complete, and is kept as a dead letter.
    Dead,
    /// It failed, and is repeated at this time of the steady clock.
    Retry(i64),
    /// It failed, and the actor stops. It is the next tick when the actor resumes.
    Stop,
    /// It did not run.
    Return,
}

/// A tick that is not complete.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Entry {
    /// Why the actor has this tick.
    pub cause: Cause,
    /// The events.
    pub inputs: Inputs,
    /// How often the tick has failed.
    pub failures: u32,
    /// The number of the current lease. 0: none.
    #[serde(skip)]
    pub lease: u64,
    /// One bit for each port whose event is pending because of this tick.
    held: u64,
    number: u64,
    /// The steady time of the next attempt, and how long the pause was.
    pause: Option<(i64, i64)>,
    /// Values sent by the current attempt, and the most that any attempt has sent.
    sent: (u64, u64),
    /// The results, while earlier ticks still run.
    results: Option<Vec<Emit>>,
}

/// A result that waits for credit.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Unsent {
    number: u64,
    pub(crate) item: Item,
    pub(crate) payload: Payload,
}

#[derive(Default, Serialize, Deserialize)]
struct State {
    ticks: VecDeque<Entry>,
    dead: VecDeque<Entry>,
    /// The results of each output.
    unsent: Vec<VecDeque<Unsent>>,
    /// When the timer expires, and how long it was set for.
    timer: Option<(i64, i64)>,
    /// The number of the latest tick or result.
    number: u64,
}

/// How far an actor is from its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// It runs.
    Running,
    /// It works off its events, but its timer rests, and it may not send outside of ticks.
    Draining,
    /// It begins no more ticks.
    Stopping,
}

/// See the module.
#[allow(missing_debug_implementations, reason = "may be large")]
#[allow(clippy::struct_excessive_bools, reason = "independent properties")]
pub struct Inbox {
    settings: Settings,
    tick: Option<Tick>,
    state: State,
    taints: u64,
    leases: u64,
    /// Ticks and results up to this number are on disk.
    confirmed: u64,
    /// The number of the latest tick or result at the savepoint. `u64::MAX` without one.
    released: u64,
    /// The results that were sent since then, with their outputs.
    sent: Vec<(usize, Unsent)>,
    /// Whether the last call of `lease` found nothing.
    pub asleep: bool,
    /// Whether a result has found no credit.
    pub(crate) blocked: bool,
    /// Whether a failure has stopped the actor.
    pub stopped: bool,
    /// Whether the actor has a state, so that all its results depend on the gaps of its inputs.
    pub remembers: bool,
    /// How far the actor is from its end.
    pub phase: Phase,
    /// Events of complete ticks, as (port, id). The engine takes them and counts them as delivered.
    pub(crate) completed: Vec<(usize, EventId)>,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let mut settings: Settings = config(with)?;
    if settings.outputs.len() > OUTPUTS.len() {
        return Err(BuildError(format!("more than {WAYS_MAX} outputs")));
    }
    let mut taints = 0;
    for name in &settings.taints {
        taints |= taint::bit(name).ok_or_else(|| BuildError(format!("unknown taint {name}")))?;
    }
    let mut state = State::default();
    state
        .unsent
        .resize_with(settings.outputs.len(), VecDeque::new);
    Ok(Box::new(Inbox {
        tick: settings.tick.take().as_ref().map(Tick::new).transpose()?,
        remembers: settings.remembers,
        confirmed: if settings.stored { 0 } else { u64::MAX },
        settings,
        state,
        taints,
        leases: 0,
        released: u64::MAX,
        sent: Vec::new(),
        asleep: true,
        blocked: false,
        stopped: false,

        phase: Phase::Running,
        completed: Vec::new(),
    }))
}

impl Entry {
    /// The events that are pending because of this tick, as (port, id).
    fn pending(&self) -> impl Iterator<Item = (usize, EventId)> + '_ {
        self.inputs
            .ids()
            .filter(|(port, _)| self.held >> port & 1 == 1)
    }
}

impl Inbox {
    #[inline]
    fn add(&mut self, entry: Entry) {
        self.state.number += 1;
        let number = self.state.number;
        self.state.ticks.push_back(Entry { number, ..entry });
    }

    /// Whether ticks run in the turn of their events.
    pub(crate) fn is_direct(&self) -> bool {
        self.settings.direct
    }

    /// Whether a lightweight event is all that a tick needs.
    #[inline]
    pub(crate) fn takes_lightweight(&self) -> bool {
        self.taints == 0 && self.tick.as_ref().is_some_and(Tick::is_any)
    }

    /// Add the tick of a lightweight event. The caller counts it as pending.
    pub(crate) fn accept(&mut self, port: usize, lightweight: &LightweightEvent) {
        self.add(Entry {
            cause: Cause::Events,
            inputs: Inputs::One(port, lightweight.clone()),
            held: 1 << port,
            ..Entry::default()
        });
    }

    /// Whether the oldest tick has this lease and one pending lightweight event, and its results need not wait
    /// for anything here.
    pub(crate) fn completes_alone(&self, lease: u64) -> bool {
        let ticks = &self.state.ticks;
        let plain = |entry: &Entry| entry.held != 0 && matches!(entry.inputs, Inputs::One(..));
        ticks
            .front()
            .is_some_and(|entry| entry.lease == lease && plain(entry))
            && ticks.get(1).is_none_or(|next| next.results.is_none())
            && !self.settings.stored
            && self.unsent() == 0
    }

    /// Remove the tick that `completes_alone`.
    #[inline]
    pub(crate) fn pop(&mut self) -> Option<Inputs> {
        self.state.ticks.pop_front().map(|entry| entry.inputs)
    }

    /// Return an item that no event caused.
    pub(crate) fn uncaused(&self, now: i64, out: &Out) -> Item {
        let mut item = Item::default();
        (item.time, item.ingest) = (out.wall(now), now);
        item.mark(self.taints);
        item
    }

    /// Add a tick without events.
    pub(crate) fn signal(&mut self, cause: Cause, now: i64, out: &Out) {
        let item = self.uncaused(now, out);
        self.add(Entry {
            cause,
            inputs: item.into(),
            ..Entry::default()
        });
    }

    /// The position of the tick that can run next.
    fn next(&self) -> Option<usize> {
        let rests = self.stopped || self.phase == Phase::Stopping;
        if rests || self.blocked || self.unsent() >= UNSENT_MAX {
            return None;
        }
        let open = |entry: &Entry| {
            let passed = self.settings.parallel && entry.pause.is_some();
            entry.lease == 0 && entry.results.is_none() && !passed
        };
        let at = self.state.ticks.iter().position(open)?;
        let entry = &self.state.ticks[at];
        (entry.pause.is_none() && entry.number <= self.confirmed.min(self.released)).then_some(at)
    }

    /// Whether a tick runs, can begin, or only waits for the store. One that waits for time or credit does not count.
    pub fn is_working(&self) -> bool {
        self.next().is_some()
            || self.state.number > self.confirmed
            || self.state.ticks.iter().any(|entry| entry.lease != 0)
    }

    /// How many ticks have begun.
    pub fn ticks_begun(&self) -> u64 {
        self.leases
    }

    /// Lease the next tick. If there is none, the caller is woken when there may be one.
    pub fn lease(&mut self) -> Option<&Entry> {
        let next = self.next();
        self.asleep |= next.is_none();
        let entry = &mut self.state.ticks[next?];
        self.leases += 1;
        (entry.lease, entry.sent.0) = (self.leases, 0);
        Some(entry)
    }

    /// Whether the caller has to be woken, to run a tick or to store something. True once for each sleep.
    pub(crate) fn wakes(&mut self) -> bool {
        let wakes = self.asleep && (self.next().is_some() || self.state.number > self.confirmed);
        self.asleep &= !wakes;
        wakes
    }

    fn leased(&mut self, lease: u64) -> Option<&mut Entry> {
        self.state
            .ticks
            .iter_mut()
            .find(|entry| entry.lease == lease)
    }

    /// End a lease. Returns false, and does nothing, if it has already ended.
    pub fn settle(&mut self, lease: u64, verdict: Verdict, results: Vec<Emit>, now: i64) -> bool {
        let Some(entry) = self.leased(lease).filter(|_| lease != 0) else {
            return false;
        };
        entry.lease = 0;
        match verdict {
            Verdict::Done => entry.results = Some(results),
            Verdict::Dead => {
                let dead = Entry {
                    held: 0,
                    failures: 0,
                    ..entry.clone()
                };
                entry.results = Some(results);
                self.state.dead.push_back(dead);
            }
            Verdict::Retry(at) => {
                entry.failures = entry.failures.saturating_add(1);
                entry.pause = (at > now).then(|| (at, at.saturating_sub(now)));
            }
            Verdict::Stop => {
                entry.failures = 0;
                self.stopped = true;
            }
            Verdict::Return => {}
        }
        while let Some(results) = self
            .state
            .ticks
            .front_mut()
            .and_then(|entry| entry.results.take())
            && let Some(entry) = self.state.ticks.pop_front()
        {
            self.completed.extend(entry.pending());
            for result in results {
                self.post(entry.inputs.origin(), result);
            }
        }
        true
    }

    /// Queue a result.
    pub(crate) fn post(&mut self, mut item: Item, result: Emit) {
        self.state.number += 1;
        let (number, output) = (self.state.number, result.output);
        let payload = result.apply(&mut item);
        if let Some(queue) = self.state.unsent.get_mut(output) {
            queue.push_back(Unsent {
                number,
                item,
                payload,
            });
        }
    }

    /// Queue a value that a tick sends before its end. If an earlier attempt got as far, it is marked as a duplicate.
    pub(crate) fn send(&mut self, lease: u64, result: Emit) {
        let Some(entry) = self.leased(lease) else {
            return;
        };
        let mut item = entry.inputs.origin();
        let (now, most) = entry.sent;
        if now < most {
            item.mark(DELIVERY_DUPLICATED);
        }
        entry.sent = (now + 1, most.max(now + 1));
        self.post(item, result);
    }

    /// How many values may be sent on an output whose readers have room for `room`. The lease 0 stands for a sender
    /// outside of ticks. None: the lease has ended, or the actor stops.
    pub(crate) fn credit(&mut self, lease: u64, output: usize, room: usize) -> Option<usize> {
        let room = match (lease, self.phase) {
            (0, Phase::Running) => room,
            (0, Phase::Draining) => 0,
            (0, Phase::Stopping) => return None,
            (_, Phase::Stopping) => self.leased(lease).and(Some(STOPPING_CREDIT))?,
            _ => self.leased(lease).and(Some(room))?,
        };
        Some(room.saturating_sub(self.state.unsent.get(output)?.len()))
    }

    /// The output with the oldest result that may be sent, except the outputs in the bit set `full`.
    pub(crate) fn oldest(&self, full: u128) -> Option<usize> {
        let queues = self.state.unsent.iter().enumerate();
        let heads = queues.filter_map(|(output, queue)| Some((queue.front()?.number, output)));
        let open =
            heads.filter(|(number, output)| *number <= self.confirmed && full >> output & 1 == 0);
        open.min().map(|(_, output)| output)
    }

    pub(crate) fn take(&mut self, output: usize) -> Option<Unsent> {
        let result = self.state.unsent[output].pop_front()?;
        if self.released != u64::MAX {
            self.sent.push((output, result.clone()));
        }
        Some(result)
    }

    /// How many ticks have failed, and are not complete.
    pub fn failing(&self) -> usize {
        let is_failing = |entry: &&Entry| entry.failures > 0 && entry.results.is_none();
        self.state.ticks.iter().filter(is_failing).count()
    }

    fn unsent(&self) -> usize {
        self.state.unsent.iter().map(VecDeque::len).sum()
    }

    /// Let the timer expire `after` ns from now. None: never.
    pub fn set_timer(&mut self, now: i64, after: Option<i64>) {
        self.state.timer = after.map(|after| (now.saturating_add(after), after));
    }

    /// The number of the latest tick or result. 0 if all are on disk.
    pub fn unconfirmed(&self) -> u64 {
        if self.state.number > self.confirmed {
            self.state.number
        } else {
            0
        }
    }

    /// Note that all ticks and results up to a number are on disk.
    pub fn confirm(&mut self, number: u64) {
        self.confirmed = self.confirmed.max(number);
    }

    /// Mark all waiting results as duplicates: they may have been sent before a crash.
    pub fn mark_repeated(&mut self) {
        for result in self.state.unsent.iter_mut().flatten() {
            result.item.mark(DELIVERY_DUPLICATED);
        }
    }

    /// Make ticks of all dead letters, or discard them. Returns their number.
    pub fn redrive(&mut self, discard: bool) -> usize {
        let dead = std::mem::take(&mut self.state.dead);
        let count = dead.len();
        for entry in dead.into_iter().filter(|_| !discard) {
            self.add(entry);
        }
        count
    }
}

impl Operator for Inbox {
    fn traits(&self) -> Traits {
        let none = || Traits {
            ports: &[],
            ..Traits::delaying(Keeps::Clocked, Values::Other)
        };
        let tick = self.tick.as_ref().map_or_else(none, Tick::traits);
        // `InputGaps` adds the state of the actor to the gaps of the tick, because it may begin with any tick.
        Traits {
            keeps: Keeps::Clocked,
            reach: super::reach::Reach::Unbounded,
            sides: &OUTPUTS[..self.settings.outputs.len()],
            keying: vec![Keying::PerDevice; tick.ports.len()],
            drops: Drops::ByValue,
            timed: !self.settings.direct,
            takes_events: true,
            boundary: !self.settings.direct,
            has_side_results: true,
            ..tick
        }
    }

    fn window(&self, port: usize) -> Option<usize> {
        let tick = self.tick.as_ref()?;
        if self.settings.direct {
            return tick.window(port);
        }
        tick.queue_window(port)
    }

    fn on_item(&mut self, port: usize, mut item: Item, out: &mut Out) {
        let Some(tick) = &mut self.tick else { return };
        if self.taints != 0 {
            item.mark(self.taints);
        }
        if self.settings.direct {
            return tick.on_item(port, item, out);
        }
        let (edge, id) = (item.edge, item.id);
        tick.on_item(port, item, out);
        let Some((_, item)) = out.items.pop() else {
            return;
        };
        // Either `tick` has held and released the events of all ports, or it has passed on the new one.
        let held = if out.moves.is_empty() {
            out.moves.push(super::Move {
                edge,
                id,
                what: Fate::Held,
            });
            1 << port
        } else {
            out.moves.retain(|entry| entry.what != Fate::Released);
            u64::MAX
        };
        self.add(Entry {
            cause: Cause::Events,
            inputs: item.into(),
            held,
            ..Entry::default()
        });
    }

    fn newest(&self, port: usize, key: &key::FullKey) -> Option<&Item> {
        self.tick.as_ref()?.newest(port, key)
    }

    fn deadline(&self) -> Option<i64> {
        // Ticks are leased in order, so those that pause come before the first one that never ran.
        let ran = |entry: &&Entry| self.settings.parallel || entry.failures > 0 || entry.lease != 0;
        let pauses = self
            .state
            .ticks
            .iter()
            .take_while(ran)
            .filter_map(|entry| entry.pause);
        let timer = self.state.timer.filter(|_| self.phase == Phase::Running);
        pauses.chain(timer).map(|(at, _)| at).min()
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        for entry in &mut self.state.ticks {
            entry.pause.take_if(|(at, _)| *at <= now);
        }
        if self.phase == Phase::Running && self.state.timer.take_if(|(at, _)| *at <= now).is_some()
        {
            self.signal(Cause::Timer, now, out);
        }
    }

    fn on_end(&mut self, now: i64, out: &mut Out) {
        // An actor without inputs has no events that its timer could be waiting to emit.
        if self.phase == Phase::Running && !self.stopped && self.tick.is_some() {
            if self.state.timer.take().is_some() {
                self.signal(Cause::Timer, now, out);
            }
            self.signal(Cause::Drain, now, out);
        }
    }

    fn resume(&mut self, now: i64) {
        let State { ticks, timer, .. } = &mut self.state;
        let pauses = ticks.iter_mut().filter_map(|entry| entry.pause.as_mut());
        for (at, length) in pauses.chain(timer) {
            *at = now.saturating_add(*length).min(*at);
        }
    }

    fn busy(&self) -> bool {
        !self.state.ticks.is_empty() || self.unsent() > 0
    }

    fn inbox(&mut self) -> Option<&mut Inbox> {
        Some(self)
    }

    fn rejoin(&mut self, inputs: &[(u32, usize)]) -> Option<Vec<(usize, EventId)>> {
        let mut pending = self.tick.as_mut()?.rejoin(inputs)?;
        pending.extend(self.state.ticks.iter().flat_map(Entry::pending));
        Some(pending)
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        let ticks = &self.state.ticks;
        let metrics = [
            (
                "depth",
                ticks.len() + self.tick.as_ref().map_or(0, Tick::depth),
            ),
            ("ticks", ticks.len()),
            (
                "running",
                ticks.iter().filter(|entry| entry.lease != 0).count(),
            ),
            ("unsent", self.unsent()),
            ("dead", self.state.dead.len()),
            ("stopped", usize::from(self.stopped)),
        ];
        metrics.map(|(name, metric)| (name, metric as u64)).into()
    }

    fn isolate(&mut self, on: bool) {
        if let Some(tick) = &mut self.tick {
            tick.isolate(on);
        }
    }

    /// Workers settle ticks meanwhile. So only what the graph does is recorded: it adds ticks, and takes results.
    fn savepoint(&mut self) -> Result<Vec<u8>, BuildError> {
        self.released = self.state.number;
        let waiting = self.tick.as_ref().filter(|tick| tick.depth() > 0);
        waiting.map_or(Ok(Vec::new()), |tick| tick.save(FormatLevel::UNRESTRICTED))
    }

    fn release(&mut self) {
        self.released = u64::MAX;
        self.sent.clear();
    }

    fn roll_back(&mut self, own: &[u8]) -> Result<(), BuildError> {
        let released = std::mem::replace(&mut self.released, u64::MAX);
        let stays = |entry: &Entry| entry.number <= released || entry.cause != Cause::Events;
        self.state.ticks.retain(stays);
        while let Some((output, result)) = self.sent.pop() {
            self.state.unsent[output].push_front(result);
        }
        match &mut self.tick {
            Some(tick) if own.is_empty() => tick.clear(),
            Some(tick) => tick.load(own)?,
            None => {}
        }
        Ok(())
    }

    fn save(&self, level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        let waiting = self.tick.as_ref().filter(|tick| tick.depth() > 0);
        let waiting = waiting.map(|tick| tick.save(level)).transpose()?;
        save(&(
            &self.settings.inputs,
            &self.settings.outputs,
            waiting,
            &self.state,
        ))
    }

    fn load(&mut self, saved: &[u8]) -> Result<(), BuildError> {
        let (inputs, outputs, waiting, mut state): (String, Vec<String>, Option<Vec<u8>>, State) =
            load(saved)?;
        let ticks = !state.ticks.is_empty() || !state.dead.is_empty();
        if (ticks || waiting.is_some()) && inputs != self.settings.inputs {
            return Err(BuildError(
                "events wait for other inputs, or for another rule of waiting".into(),
            ));
        }
        if self.settings.direct && (ticks || state.unsent.iter().any(|queue| !queue.is_empty())) {
            return Err(BuildError(
                "ticks or results wait, but the actor has no queue".into(),
            ));
        }
        let moved = |output: usize| {
            let found = self
                .settings
                .outputs
                .iter()
                .position(|name| Some(name) == outputs.get(output));
            found.ok_or_else(|| BuildError("results wait for an output that is gone".into()))
        };
        let unsent = std::mem::take(&mut state.unsent);
        state
            .unsent
            .resize_with(self.settings.outputs.len(), VecDeque::new);
        for (output, queue) in unsent
            .into_iter()
            .enumerate()
            .filter(|(_, queue)| !queue.is_empty())
        {
            state.unsent[moved(output)?] = queue;
        }
        for result in state
            .ticks
            .iter_mut()
            .flat_map(|entry| entry.results.iter_mut().flatten())
        {
            result.output = moved(result.output)?;
        }
        match (&mut self.tick, waiting) {
            (Some(tick), Some(waiting)) => tick.load(&waiting)?,
            (Some(tick), None) => tick.clear(),
            (None, _) => {}
        }
        (self.state, self.blocked) = (state, false);
        Ok(())
    }
}
