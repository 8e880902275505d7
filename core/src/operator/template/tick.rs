//! One tick of a template: its input, the time, and the results so far.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Outcome;
use crate::decoder::Shape;
use crate::expr::{Expr, Fault, document, plain};
use crate::operator::Item;
use crate::payload::Payload;
use crate::value::{Codec, Value};

/// An encoded value with the number of its output, and its origin if that is not the tick.
pub(super) type Emitted = (usize, Payload, Option<Item>);
pub(super) type Results = VecDeque<Emitted>;

/// An output, with the encoding of its route.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Output {
    name: String,
    codec: Codec,
    /// The identity of the schema.
    schema: String,
    /// Whether the schema may reject results. The caller then validates each one.
    #[serde(default)]
    pub(super) validate: bool,
}

pub(super) struct Tick<'a> {
    /// The input whose event completed the tick.
    pub(super) port: usize,
    /// The value, or the list of the values of all inputs. Results get their parents, key and taints from this item.
    pub(super) item: Item,
    /// The steady time, ns.
    pub(super) now: i64,
    /// The wall-clock time, ns.
    pub(super) wall: i64,
    /// The results are not sent before this steady time.
    pub(super) due: i64,
    /// A failure of something earlier. It is reported, and the tick goes on.
    pub(super) lost: Option<String>,
    pub(super) outputs: &'a [Output],
    /// The type to which the results of each output are converted.
    pub(super) shapes: &'a [Shape],
    pub(super) results: &'a mut Results,
}

impl Tick<'_> {
    /// Return the value of the input as expressions see it.
    pub(super) fn value(&self) -> Value {
        plain(&self.item.value)
    }

    /// Evaluate an expression for another value, with the key and time of this tick.
    pub(super) fn eval(&mut self, expr: &Expr, value: &Value) -> Result<Value, Fault> {
        let own = std::mem::replace(&mut self.item.value, value.clone());
        let result = expr.value(&self.item);
        self.item.value = own;
        result
    }

    /// Encode a value for an output. It is sent if the tick does not fail.
    pub(super) fn emit(&mut self, port: usize, value: &Value) -> Outcome {
        let output = self
            .outputs
            .get(port)
            .ok_or("the template has too few outputs")?;
        let convert = || {
            let shape = self.shapes.get(port).unwrap_or(&Shape::Any);
            let unfit = |why| format!("the result does not fit the output {}: {why}", output.name);
            shape.convert_result(value).map_err(unfit)
        };
        let value_is_plain = !matches!(value, Value::Encoded(_, _, false));
        let payload = match (output.codec, value) {
            (Codec::Json, _) if output.validate && value_is_plain => json(&convert()?)?.into(),
            (Codec::Json, Value::Encoded(payload, _, true))
            | (Codec::Foreign, Value::Encoded(payload, ..)) => payload.clone(),
            (Codec::Json, _) => json(value)?.into(),
            (Codec::Float, Value::None) => Payload::eight(f64::NAN.to_le_bytes()),
            (codec, _) => value
                .encode(codec, usize::MAX)
                .or_else(|| convert().ok()?.encode(codec, usize::MAX))
                .ok_or_else(|| {
                    let codec = format!("{codec:?}").to_lowercase();
                    format!(
                        "the result does not fit the output {}, whose type is {codec}",
                        output.name
                    )
                })?,
        };
        if payload.len() > document::BYTES_MAX {
            return Err(document::TOO_LARGE.into());
        }
        self.results.push_back((port, payload, None));
        Ok(())
    }

    /// Emit a value that gets its parents, key and taints from another item than that of the tick.
    pub(super) fn emit_from(&mut self, origin: &Item, port: usize, value: &Value) -> Outcome {
        self.emit(port, value)?;
        if let Some(result) = self.results.back_mut() {
            result.2 = Some(origin.clone());
        }
        Ok(())
    }

    /// Return the origin of a result of earlier events. It has their key. `caused`: this tick's event is a parent, too.
    pub(super) fn origin(&mut self, earlier: &Item, caused: bool) -> Item {
        let start = if caused {
            self.causes()
        } else {
            Item::default()
        };
        let own = std::mem::replace(&mut self.item, start);
        self.also(earlier);
        let mut origin = std::mem::replace(&mut self.item, own);
        origin.key.clone_from(&earlier.key);
        origin
    }

    /// Emit an object.
    pub(super) fn emit_fields(&mut self, port: usize, fields: &[(&str, Value)]) -> Outcome {
        self.emit(port, &document::object(fields)?)
    }

    /// Emit the value of the input unchanged.
    pub(super) fn pass(&mut self, port: usize) -> Outcome {
        self.emit(port, &self.item.value.clone())
    }

    /// Return the causes of this tick without the value, to keep them for a later result.
    pub(super) fn causes(&self) -> Item {
        self.item.clone().made().with(Value::None)
    }

    /// Return the origin of a result that has its own key and time. It keeps the device.
    pub(super) fn origin_at(&self, key: Option<Arc<str>>, time: i64) -> Result<Item, Fault> {
        if key != crate::key::key(&self.item.key) && key.as_ref().is_some_and(|key| key.len() > 255)
        {
            return Err("the key is longer than 255 bytes");
        }
        let mut origin = self.causes();
        origin.key = crate::key::replace_key(self.item.key.as_deref(), key);
        if origin.key != self.item.key {
            let record = &mut *origin;
            record.origin.share(record.key.as_deref(), true);
        }
        origin.time = time;
        Ok(origin)
    }

    /// Make earlier events parents of the results.
    pub(super) fn also(&mut self, earlier: &Item) {
        if self.item.id == crate::event::EventId::default() {
            self.item = earlier.clone();
            self.item.ingest = self.now;
        } else {
            let mut all = earlier.clone();
            all.also(&self.item);
            all.lineage.continue_trace(&self.item.lineage);
            self.item.lineage = std::mem::take(&mut all.lineage);
            self.item.labels = std::mem::take(&mut all.labels);
            self.item.taints = all.taints;
        }
    }
}

/// Return a value as JSON that every reader accepts.
pub(super) fn json(value: &Value) -> Result<Vec<u8>, String> {
    let mut text = Vec::new();
    document::write(value, &mut text)?;
    crate::json::check(&text)
        .map_err(|fault| format!("the result is not valid JSON: {}", fault.what))?;
    Ok(text)
}
