//! `decode`: applies the decoder of the sources to an event, such as an HTTP request.

use serde::Deserialize;

use super::{Behavior, Outcome, Tick, stateless};
use crate::decoder::{Budget, Decoder, Failure, Message, to_json};
use crate::expr::{Expr, bytes, text};
use crate::operator::traits::{Flow, Traits};
use crate::value::Value;

const READINGS: usize = 0;
const SKIPPED: usize = 1;
const AMBIGUOUS: &str =
    "its local time occurs twice, and it has arrived long after both; send times with an offset";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Decode {
    decoder: Decoder,
    /// Gives the reason why the event must not be decoded, or None.
    failure: Expr,
    payload: Expr,
    topic: Expr,
    headers: Expr,
    /// How far the time of a reading may be from that of its event, in ns.
    ahead_max: i64,
    behind_max: i64,
}

impl Behavior for Decode {
    fn traits(&self) -> Traits {
        Traits {
            flow: Flow::Retime,
            ..stateless()
        }
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        let failure = self.failure.eval(&tick.item)?;
        if let Ok(reason) = text(&failure) {
            return Err(reason.to_owned());
        }
        let payload = self.payload.eval(&tick.item)?;
        let payload = bytes(&payload)
            .map(<[u8]>::to_vec)
            .or_else(|_| to_json(&payload))?;
        let topic = self.topic.eval(&tick.item)?;
        let time = tick.item.time;
        let message = Message {
            payload: Some(&payload),
            topic: text(&topic).unwrap_or_default(),
            key: topic.clone(),
            headers: self.headers.eval(&tick.item)?,
            time,
        };
        let decoded = self.decoder.decode(&message, &Budget::default());
        for reading in decoded.readings {
            let is_plausible =
                |own: &i64| (-self.behind_max..=self.ahead_max).contains(&own.saturating_sub(time));
            // A device without a valid value may have no valid time either.
            let is_bad = matches!(reading.value, Err(Failure::Bad(_)));
            let own = reading.time.filter(|own| !is_bad || is_plausible(own));
            let origin = tick.origin_at(reading.key, own.unwrap_or(time))?;
            if !is_plausible(&origin.time) {
                return Err("the time of a reading exceeds ahead_max or behind_max".into());
            }
            let is_ambiguous = reading.clock_change.is_some_and(|distance| {
                distance < 0 && origin.time.saturating_sub(time) < distance / 2
            });
            match reading.value {
                Ok(_) if is_ambiguous => {
                    tick.emit_from(&origin, SKIPPED, &Value::text(AMBIGUOUS))?;
                }
                Ok(value) => tick.emit_from(&origin, READINGS, &value)?,
                Err(Failure::Refused(reason)) => return Err(reason),
                Err(Failure::Skipped(reason) | Failure::Bad(reason)) => {
                    tick.emit_from(&origin, SKIPPED, &Value::text(&reason))?;
                }
            }
        }
        for name in decoded.unknown {
            tick.emit(
                SKIPPED,
                &Value::text(&format!("the schema has no field {name}")),
            )?;
        }
        Ok(())
    }
}
