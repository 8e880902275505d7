//! `machine`: a state machine with guards, timeouts and a context.
//!
//! A tick works on a copy of the position, which replaces the old one only if the tick does not fail.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Behavior, Outcome, Tick, keeps, template};
use crate::expr::document::{field, fields, merged, object};
use crate::expr::{Expr, text, truth};
use crate::operator::traits::{GapEffect, Keeps, Traits};
use crate::registry::DET_PROCESSING_CLOCK;
use crate::value::Value;

const EVENT: usize = 0;
const CONTROL: usize = 1;

const STATE: usize = 0;
const CHANGE: usize = 1;
const EMIT: usize = 2;
const CONTEXT: usize = 3;
const DONE: usize = 4;

/// Maximum number of `always` transitions in a row.
const ALWAYS_MAX: usize = 10;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Machine {
    initial: String,
    states: BTreeMap<String, State>,
    /// Conditions on `{context, event: {type, payload}}`.
    guards: BTreeMap<String, Expr>,
    /// The first context.
    context: Expr,
    /// None before the initial state is entered.
    #[serde(skip)]
    position: Option<Position>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct State {
    on: BTreeMap<String, Vec<Transition>>,
    /// Timeouts in ns, the shortest first.
    after: Vec<(i64, Transition)>,
    always: Vec<Transition>,
    entry: Actions,
    exit: Actions,
    r#final: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Transition {
    target: String,
    guard: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Actions {
    emit: Vec<Expr>,
    /// Each computes the next context from the present one.
    assign: Vec<Expr>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Position {
    state: String,
    context: Value,
    entered: i64,
    /// How many timeouts of the state have passed.
    timeouts: usize,
    ignored: u64,
}

/// One tick of a machine.
struct MachineTick<'a, 'b> {
    machine: &'a Machine,
    tick: &'a mut Tick<'b>,
    at: Position,
    /// The type and the payload of the event.
    event: (Value, Value),
}

impl<'a> MachineTick<'a, '_> {
    fn state(&self) -> Result<&'a State, String> {
        let name = &self.at.state;
        self.machine
            .states
            .get(name)
            .ok_or_else(|| format!("the machine has no state {name:.100}"))
    }

    fn act(&mut self, actions: &Actions) -> Outcome {
        for assign in &actions.assign {
            self.at.context = self.tick.eval(assign, &self.at.context)?;
        }
        for signal in &actions.emit {
            let signal = self.tick.eval(signal, &self.at.context)?;
            self.tick.emit(EMIT, &signal)?;
        }
        Ok(())
    }

    fn enter(&mut self, name: &str) -> Outcome {
        let from = std::mem::replace(&mut self.at.state, name.into());
        (self.at.entered, self.at.timeouts) = (self.tick.now, 0);
        let (state, name) = (self.state()?, Value::text(name));
        if !from.is_empty() {
            let change = [
                ("from", Value::text(&from)),
                ("to", name.clone()),
                ("event", self.event.0.clone()),
            ];
            self.tick.emit_fields(CHANGE, &change)?;
        }
        self.tick.emit(STATE, &name)?;
        self.act(&state.entry)?;
        if state.r#final {
            self.tick.emit(DONE, &name)
        } else {
            Ok(())
        }
    }

    fn allows(&mut self, transition: &Transition) -> Result<bool, String> {
        let Some(name) = &transition.guard else {
            return Ok(true);
        };
        let guard = self.machine.guards.get(name).ok_or("unknown guard")?;
        let event = object(&[
            ("type", self.event.0.clone()),
            ("payload", self.event.1.clone()),
        ])?;
        let facts = object(&[("context", self.at.context.clone()), ("event", event)])?;
        let holds = self
            .tick
            .eval(guard, &facts)
            .and_then(|value| truth(&value));
        holds.map_err(|why| format!("the guard {name}: {why}"))
    }

    /// Take the first transition whose guard holds. Returns whether there was one.
    fn take(&mut self, transitions: &[Transition]) -> Result<bool, String> {
        for transition in transitions {
            if self.allows(transition)? {
                self.act(&self.state()?.exit)?;
                self.enter(&transition.target)?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Take `always` transitions until none applies.
    fn settle(&mut self) -> Outcome {
        self.event.0 = Value::text("always");
        for _ in 0..=ALWAYS_MAX {
            if !self.take(&self.state()?.always)? {
                return Ok(());
            }
        }
        Err(format!(
            "more than {ALWAYS_MAX} always transitions in a row"
        ))
    }

    fn reset(&mut self) -> Outcome {
        self.at.context = self.tick.eval(&self.machine.context, &Value::None)?;
        self.enter(&self.machine.initial)
    }

    fn on_event(&mut self, value: Value) -> Outcome {
        self.event = match fields(&value) {
            Ok(fields) => ["type", "payload"]
                .map(|name| field(&fields, name).cloned().unwrap_or_default())
                .into(),
            Err(_) => (value, Value::None),
        };
        let name = text(&self.event.0).map_err(|_| "the type of the event is not a text")?;
        let transitions = self.state()?.on.get(name).map_or(&[][..], Vec::as_slice);
        self.at.ignored += u64::from(!self.take(transitions)?);
        Ok(())
    }

    fn on_control(&mut self, value: &Value) -> Outcome {
        self.event.0 = value.clone();
        // A saved state may no longer exist. A control leads out of it.
        if let Ok(state) = self.state() {
            self.act(&state.exit)?;
        }
        match text(value)? {
            "reset" => self.reset(),
            other => self.enter(
                other
                    .strip_prefix("set:")
                    .ok_or("a control is reset or set:NAME")?,
            ),
        }
    }
}

impl Machine {
    fn step(&mut self, tick: &mut Tick, work: impl FnOnce(&mut MachineTick) -> Outcome) -> Outcome {
        let at = self.position.clone().unwrap_or_default();
        let before = at.context.clone();
        let mut step = MachineTick {
            machine: self,
            tick,
            at,
            event: Default::default(),
        };
        if self.position.is_none() {
            step.reset()?;
            step.settle()?;
        }
        work(&mut step)?;
        step.settle()?;
        let at = step.at;
        if !at.context.same(&before) {
            tick.emit(CONTEXT, &at.context)?;
        }
        self.position = Some(at);
        Ok(())
    }
}

impl Behavior for Machine {
    fn traits(&self) -> Traits {
        Traits {
            timed: true,
            ..template(Keeps::Clocked, GapEffect::Lasting { is_keyed: false })
        }
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        let (port, value) = (tick.port, tick.value());
        self.step(tick, |step| match port {
            EVENT => step.on_event(value),
            CONTROL => step.on_control(&value),
            _ => {
                step.at.context =
                    merged(fields(&step.at.context)?.into_iter().chain(fields(&value)?))?;
                Ok(())
            }
        })
    }

    fn start(&mut self, tick: &mut Tick) -> Outcome {
        self.step(tick, |_| Ok(()))
    }

    fn deadline(&self) -> Option<i64> {
        let at = self.position.as_ref()?;
        let (wait, _) = self.states.get(&at.state)?.after.get(at.timeouts)?;
        Some(at.entered.saturating_add((*wait).max(1)))
    }

    fn on_time(&mut self, tick: &mut Tick) -> Outcome {
        tick.item.mark(DET_PROCESSING_CLOCK);
        self.step(tick, |step| {
            let number = step.at.timeouts;
            step.at.timeouts += 1;
            step.event.0 = Value::text("after");
            step.take(std::slice::from_ref(&step.state()?.after[number].1))
                .map(drop)
        })
    }

    fn skip_time(&mut self) {
        if let Some(at) = &mut self.position {
            at.timeouts += 1;
        }
    }

    fn set_back(&mut self, by: i64) {
        if let Some(at) = &mut self.position {
            at.entered = at.entered.saturating_sub(by);
        }
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![("ignored", self.position.as_ref().map_or(0, |at| at.ignored))]
    }

    keeps!(position);
}
