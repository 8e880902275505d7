//! Decodes the messages of devices into readings, with expressions. Sources and the template `decode` share it.
//!
//! The expressions are compiled by `meshfold_core.operators.message_fields`. Their value is a list of variables, whose
//! positions are the constants below.

mod budget;
mod payload;
mod shape;

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Deserialize;

use crate::expr::document::{self, type_of};
use crate::expr::{Expr, Fault, PathSegment, is_absent, truth};
use crate::item::Item;
use crate::payload::Payload;
use crate::value::Value;
pub use budget::{Budget, MESSAGE_BYTES_MAX};
pub(crate) use shape::Shape;

const ITEM: usize = 0;
const MESSAGE: usize = 1;
const TOPIC: usize = 2;
const HEADERS: usize = 3;
const MESSAGE_BYTES: usize = 4;
const MESSAGE_KEY: usize = 5;
const ITEM_PATH: usize = 6;
const PARENT: usize = 7;
const SHARED: usize = 8;
type Variables = [Value; 9];

/// An expression, and its name for error messages.
#[derive(Debug, Deserialize)]
struct Field(Expr, String);

impl Field {
    fn explain(&self, fault: Fault) -> String {
        format!("{}: {fault}", self.1)
    }
}

/// The compiled `fields` of a source.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Decoder {
    each: Vec<Field>,
    r#where: Option<Field>,
    valid: Option<Field>,
    value: Option<Field>,
    key: Option<Field>,
    time: Option<Field>,
    id: Option<Field>,
    /// Paths into the message or the parent. They are read once for all items, so that the cost stays linear.
    shared: Vec<Expr>,
    /// The separator of the parts of a topic. None if no expression reads them.
    separator: Option<char>,
    #[serde(default)]
    shape: Shape,
}

/// What a protocol delivers.
#[derive(Debug)]
pub struct Message<'a> {
    /// None for a tombstone.
    pub payload: Option<&'a [u8]>,
    /// The topic, subject or path.
    pub topic: &'a str,
    /// A string, bytes or None.
    pub key: Value,
    /// An object.
    pub headers: Value,
    /// The protocol's timestamp, or the time of arrival, in ns.
    pub time: i64,
}

/// Why a message or an item has no value.
#[derive(Debug)]
pub enum Failure {
    /// It is not meant to be a reading.
    Skipped(String),
    /// The device reports that it has no valid value.
    Bad(String),
    /// It is malformed.
    Refused(String),
}

/// The result for a message, or for one of its items.
#[derive(Debug)]
pub struct Reading {
    /// The value in the type of the route.
    pub value: Result<Value, Failure>,
    /// The key of the event.
    pub key: Option<Arc<str>>,
    /// The device time in ns.
    pub time: Option<i64>,
    /// For a local time within hours of when clocks go back: the distance in ns from `time`, which is the occurrence
    /// that is closer to the time of the message, to the other one. It is 0 if the local time occurs only once.
    pub clock_change: Option<i64>,
    /// The deduplication id.
    pub id: Option<Arc<str>>,
    /// The item, if the message was split.
    pub item: Option<Value>,
}

impl Reading {
    fn failed(failure: Failure, key: Option<Arc<str>>, item: Option<Value>) -> Self {
        Self {
            value: Err(failure),
            key,
            time: None,
            clock_change: None,
            id: None,
            item,
        }
    }
}

/// The result for a message.
#[derive(Debug, Default)]
pub struct Decoded {
    /// At least one result, in the order of the message.
    pub readings: Vec<Reading>,
    /// The fields that were dropped because the schema lacks them.
    pub unknown: BTreeSet<String>,
}

/// Return a value as JSON.
pub fn to_json(value: &Value) -> Result<Vec<u8>, Fault> {
    let mut text = Vec::new();
    document::write(value, &mut text).map(|()| text)
}

impl Decoder {
    /// Decode one message, or a part of it. If it exceeds its budget, it is rejected as a whole, with a single result.
    pub fn decode(&self, message: &Message, budget: &Budget) -> Decoded {
        self.decode_within_budget(message, budget)
            .unwrap_or_else(|fault| {
                let failure = Failure::Refused(fault.into());
                Decoded {
                    readings: vec![Reading::failed(failure, name(&message.key), None)],
                    unknown: BTreeSet::new(),
                }
            })
    }

    fn decode_within_budget(&self, message: &Message, budget: &Budget) -> Result<Decoded, Fault> {
        budget.admit(message.payload.map_or(0, <[u8]>::len))?;
        let (parsed, syntax) = message.payload.map_or((Value::None, None), payload::parse);
        let mut variables = Variables::default();
        variables[ITEM] = parsed.clone();
        variables[MESSAGE] = parsed;
        if let Some(separator) = self.separator {
            variables[TOPIC] =
                Value::List(message.topic.split(separator).map(Value::text).collect());
        }
        variables[HEADERS] = message.headers.clone();
        variables[MESSAGE_BYTES] = Value::Bytes(Payload::copy(message.payload.unwrap_or_default()));
        variables[MESSAGE_KEY] = message.key.clone();
        let mut run = Run {
            decoder: self,
            message,
            syntax,
            key: name(&message.key),
            budget,
            decoded: Decoded::default(),
        };
        run.share(&mut variables);
        run.split(variables, &[])?;
        Ok(run.decoded)
    }
}

/// The decoding of one message.
struct Run<'a> {
    decoder: &'a Decoder,
    message: &'a Message<'a>,
    /// Why the payload is not JSON.
    syntax: Option<crate::json::Fault>,
    /// The key of the message as a string.
    key: Option<Arc<str>>,
    budget: &'a Budget,
    decoded: Decoded,
}

impl Run<'_> {
    fn scope(&self, variables: &Variables) -> Item {
        let mut scope = Item::default().with(Value::List(variables[..].into()));
        scope.time = self.message.time;
        scope
    }

    /// Evaluate the shared paths. Each result is a list, which is empty if the path is missing.
    fn share(&self, variables: &mut Variables) {
        if self.decoder.shared.is_empty() {
            return;
        }
        let scope = self.scope(variables);
        let paths = self.decoder.shared.iter().enumerate();
        let results = paths.map(|(place, path)| match (path, &variables[SHARED]) {
            // Unlike the parent, the message is the same on all levels.
            (Expr::Field(steps), Value::List(known)) if steps[0] == PathSegment::Place(MESSAGE) => {
                known[place].clone()
            }
            _ => Value::List(path.eval_with(&scope, self.budget).into_iter().collect()),
        });
        variables[SHARED] = Value::List(results.collect());
    }

    /// Add a result. This also fails if an expression has exceeded the budget, even if its fault was handled.
    fn push(&mut self, reading: Reading) -> Result<(), Fault> {
        self.budget.charge_reading(&reading)?;
        self.decoded.readings.push(reading);
        Ok(())
    }

    fn fail(&mut self, failure: Failure, item: Option<Value>) -> Result<(), Fault> {
        self.push(Reading::failed(failure, self.key.clone(), item))
    }

    fn split(&mut self, mut variables: Variables, path: &[Value]) -> Result<(), Fault> {
        let scope = self.scope(&variables);
        let item = (!path.is_empty()).then(|| variables[ITEM].clone());
        let Some(each) = self
            .decoder
            .each
            .get(path.len())
            .filter(|_| self.message.payload.is_some())
        else {
            let key = self.default_key(path);
            self.budget
                .charge_work(key.as_deref().map_or(0, str::len))?;
            let mut reading = Reading {
                value: Ok(Value::None),
                key,
                time: None,
                clock_change: None,
                id: None,
                item,
            };
            reading.value = self.read(&scope, &variables[ITEM], &mut reading);
            return self.push(reading);
        };
        let entries = match each
            .0
            .eval_with(&scope, self.budget)
            .and_then(|all| entries(&all))
        {
            Ok(entries) if entries.is_empty() => {
                return self.fail(Failure::Skipped(each.explain("it is empty")), item);
            }
            Ok(entries) => entries,
            Err(fault) => {
                let filter = self
                    .decoder
                    .r#where
                    .as_ref()
                    .filter(|filter| filter.0.holds_with(&scope, self.budget) == Ok(false));
                let failure = filter.map_or_else(
                    || self.failure(each, fault),
                    |filter| Failure::Skipped(filter.explain("it is false")),
                );
                return self.fail(failure, item);
            }
        };
        self.budget.charge_items(entries.len())?;
        variables[PARENT] = variables[ITEM].clone();
        self.share(&mut variables);
        for (key, item) in entries {
            let path = [path, &[key]].concat();
            variables[ITEM] = item;
            variables[ITEM_PATH] = Value::List(path[..].into());
            self.split(variables.clone(), &path)?;
        }
        Ok(())
    }

    /// The key of the message, followed by the names of the fields that were split.
    fn default_key(&self, path: &[Value]) -> Option<Arc<str>> {
        let names = path.iter().filter(|step| matches!(step, Value::Str(_)));
        let parts = self.key.clone().into_iter().chain(names.filter_map(name));
        parts.reduce(|all, part| format!("{all:.256}/{part}").into())
    }

    fn not_json(&self) -> Option<Failure> {
        let fault = self.syntax?;
        Some(Failure::Refused(format!(
            "it is not JSON: {} at byte {}",
            fault.what, fault.at
        )))
    }

    /// A valid document that lacks a field is a partial update, or another kind of message.
    fn failure(&self, field: &Field, fault: Fault) -> Failure {
        match self.syntax {
            _ if self.message.payload == Some(&[]) => Failure::Skipped("it is empty".into()),
            None if is_absent(fault) => Failure::Skipped(field.explain(fault)),
            Some(syntax) if is_absent(fault) => Failure::Refused(format!(
                "{} (the message is not JSON: {})",
                field.explain(fault),
                syntax.what
            )),
            _ => Failure::Refused(field.explain(fault)),
        }
    }

    fn filter(&self, scope: &Item) -> Result<(), Failure> {
        let Some(filter) = &self.decoder.r#where else {
            return Ok(());
        };
        // A condition on the fields of a truncated document must not hide it.
        let is_object = self
            .message
            .payload
            .is_some_and(|payload| payload.starts_with(b"{\""));
        let damage = self.not_json().filter(|_| is_object);
        match (
            filter.0.holds_with(scope, self.budget),
            self.message.payload,
        ) {
            (Ok(true), _) | (Err(_), None) => Ok(()),
            (Err(fault), _) if !is_absent(fault) => Err(self.failure(filter, fault)),
            (result, _) => Err(damage.unwrap_or_else(|| {
                Failure::Skipped(filter.explain(result.err().unwrap_or("it is false")))
            })),
        }
    }

    fn read(
        &mut self,
        scope: &Item,
        item: &Value,
        reading: &mut Reading,
    ) -> Result<Value, Failure> {
        let Decoder {
            key,
            id,
            valid,
            shape,
            ..
        } = self.decoder;
        self.filter(scope)?;
        let as_name =
            |value: &Value| name(value).ok_or("the result is not a string, a number or bytes");
        let key = evaluate(key.as_ref(), scope, self.budget, as_name);
        let Some(payload) = self.message.payload else {
            reading.key = key?.or(reading.key.take());
            let refusal = "it is a tombstone; set nullable = true on the route to pass it on";
            return shape
                .is_nullable()
                .then_some(Value::None)
                .ok_or_else(|| Failure::Refused(refusal.into()));
        };
        let is_valid = evaluate(valid.as_ref(), scope, self.budget, truth);
        if let (Ok(Some(false)), Some(valid)) = (&is_valid, valid) {
            reading.key = key?.or(reading.key.take());
            // The period that was not measured begins at this time. An invalid reading need not have one.
            drop(self.read_time(scope, reading));
            return Err(Failure::Bad(valid.explain("it is false")));
        }
        let value = self.select(scope, item, payload)?;
        self.budget
            .charge_value(&value)
            .map_err(|fault| Failure::Refused(fault.into()))?;
        if shape.is_unrelated(&value) {
            return Err(Failure::Skipped(
                "it has none of the fields of the schema, whose letter case matters".into(),
            ));
        }
        reading.key = key?.or(reading.key.take());
        is_valid?;
        reading.id = evaluate(id.as_ref(), scope, self.budget, as_name)?;
        self.read_time(scope, reading)?;
        if matches!(value, Value::None) && !shape.is_nullable() {
            return Err(Failure::Bad("its value is null".into()));
        }
        match shape
            .convert(&value, "", &mut self.decoded.unknown)
            .map_err(Failure::Refused)?
        {
            Value::Float(float) if !float.is_finite() => {
                Err(Failure::Bad(format!("its value is {float}")))
            }
            value => Ok(value),
        }
    }

    fn read_time(&self, scope: &Item, reading: &mut Reading) -> Result<(), Failure> {
        let time = self.decoder.time.as_ref();
        self.budget.clock_change.set(None);
        self.budget.reads_time.set(true);
        let time = evaluate(time, scope, self.budget, |time| match time {
            Value::Int(ns) => Ok(*ns),
            _ => Err("the time is null"),
        });
        self.budget.reads_time.set(false);
        reading.time = time?;
        reading.clock_change = self.budget.clock_change.get();
        Ok(())
    }

    /// Return the value before its conversion.
    fn select(&self, scope: &Item, item: &Value, payload: &[u8]) -> Result<Value, Failure> {
        let utf8 = || {
            std::str::from_utf8(payload)
                .map(Value::text)
                .map_err(|_| Failure::Refused("it is not UTF-8".into()))
        };
        match (&self.decoder.value, &self.decoder.shape) {
            (Some(value), _) => value
                .0
                .eval_with(scope, self.budget)
                .map_err(|fault| self.failure(value, fault)),
            _ if !self.decoder.each.is_empty() => Ok(item.clone()),
            (_, Shape::Bytes) => Ok(Value::Bytes(payload.into())),
            (_, Shape::String) => utf8(),
            (_, Shape::Nullable(shape)) if matches!(**shape, Shape::String) => utf8(),
            _ if payload.is_empty() => Err(Failure::Skipped("it is empty".into())),
            (_, Shape::Any | Shape::Record(_) | Shape::Map(_) | Shape::Array(_)) => {
                self.not_json().map_or(Ok(item.clone()), Err)
            }
            _ => Ok(item.clone()),
        }
    }
}

/// Evaluate a field that must have a result if it is configured.
fn evaluate<T>(
    field: Option<&Field>,
    scope: &Item,
    budget: &Budget,
    convert: impl Fn(&Value) -> Result<T, Fault>,
) -> Result<Option<T>, Failure> {
    let result = |field: &Field| {
        field
            .0
            .eval_with(scope, budget)
            .and_then(|value| convert(&value))
            .map_err(|fault| Failure::Refused(field.explain(fault)))
    };
    field.map(result).transpose()
}

/// Return the items of a list with their indexes, or the fields of an object with their names.
fn entries(all: &Value) -> Result<Vec<(Value, Value)>, Fault> {
    Ok(match type_of(all) {
        "none" => Vec::new(),
        "list" => (0..).map(Value::Int).zip(document::items(all)?).collect(),
        "object" => document::fields(all)?
            .into_iter()
            .map(|(name, value)| (Value::Str(name), value))
            .collect(),
        _ => return Err("the value is neither a list nor an object"),
    })
}

/// Return a key or an id as a string. Bytes become hexadecimal.
fn name(value: &Value) -> Option<Arc<str>> {
    match value {
        Value::Bytes(bytes) => Some(data_encoding::HEXLOWER.encode(bytes).into()),
        Value::Json(digits) if type_of(value) == "other" => {
            Some(String::from_utf8_lossy(digits).into())
        }
        _ => value.key(),
    }
}
