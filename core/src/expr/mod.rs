//! Expressions over items: arithmetic, comparisons, logic and functions, evaluated without the Python interpreter.
//!
//! The results are exactly those of the same expression in Python. If Python would raise an exception, the item fails.
//! It also fails if the result is an int beyond 64 bits or a complex number, so a result is never wrong. There are
//! two differences:
//! - `&`, `|` and `~` mean `and`, `or` and `not`, and require bools.
//! - None is the null of SQL: an operation with it gives None, and as a condition it does not hold. Only `==` and `!=`
//!   compare it like any value. An operand that is an absent field is None.

mod aggregates;
mod column;
pub(crate) mod document;
mod functions;
mod json;
pub(crate) mod meter;
mod ops;
mod parsers;
mod rounding;
mod strings;

use std::sync::Arc;

use serde_json::Value as Config;

use crate::encoding::BuildError;
use crate::item::Item;
use crate::key;
use crate::number::Number;
use crate::value::Value;
pub use crate::value::{Fault, PathSegment};
pub use functions::{Cost, Function};
pub(crate) use functions::{bytes, text};
use meter::{Meter, Unlimited};
pub(crate) use ops::OVERFLOW;
pub use ops::Op;
pub use parsers::Parser;

/// Maximum depth of nested expressions.
const DEPTH_MAX: usize = 64;

/// The fault of a path that leads nowhere. `exists` and some templates handle it.
pub(crate) const MISSING: Fault = "the field or item is missing";

/// The fault of a function that needs a value. In an expression, its result is None.
const NULL: Fault = "the value is null";

const NO_PAYLOAD: Fault =
    "the expression needs a payload that is not here; only a Python function fetches a lazy one";

const NO_FIELDS: Fault = "the value has no fields";

/// Whether a fault means that a field is not there.
pub(crate) fn is_absent(fault: Fault) -> bool {
    matches!(fault, MISSING | NO_FIELDS)
}

/// Return the fault of a value that does not have the required type.
fn unfit(value: &Value, fault: Fault) -> Fault {
    match value {
        Value::None => NULL,
        _ => fault,
    }
}

/// What an operand is if it reads a field that is not there.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Absent {
    IsNull,
    /// The whole expression is missing. That is how a decoder recognizes a partial update.
    Propagates,
}

/// A compiled expression.
#[derive(Clone, Debug)]
pub enum Expr {
    /// A constant.
    Literal(Value),
    /// The value of the item.
    Value,
    /// A field of the item's JSON value.
    Field(Arc<[PathSegment]>),
    /// The key, or None.
    Key,
    /// The device, or None.
    Device,
    /// The full key, or None. As the key of a join, it keeps both parts.
    FullKey,
    /// The device time, ns.
    Time,
    /// The labels, as a list of texts.
    Labels,
    /// An operation.
    Apply(Op, Vec<Expr>),
    /// A function.
    Call(Function, Vec<Expr>),
    /// A function that may handle far more bytes than its arguments have, with the estimate of that.
    CostlyCall(Function, Cost, Vec<Expr>),
    /// A condition and two alternatives. Only one of them is evaluated.
    IfElse(Box<[Expr; 3]>),
    /// Whether all fields that an expression reads are there.
    Exists(Box<Expr>),
    /// An expression that fails unless they are.
    Required(Box<Expr>),
    /// The first alternative that is neither missing nor None, or else the last.
    Coalesce(Vec<Expr>),
    /// An object, from names and values in turn, without the values that are missing. It is missing if all are.
    PartialObject(Vec<Expr>),
    /// A function with compiled constants.
    Parse(Box<Expr>, Arc<Parser>),
}

impl<'de> serde::Deserialize<'de> for Expr {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::compile(&Config::deserialize(deserializer)?)
            .map_err(|why| serde::de::Error::custom(why.0))
    }
}

impl Expr {
    /// Compile the JSON form: a literal, `{"value": true}`, `{"field": [...]}`, `{"key": true}`, `{"device": true}`,
    /// `{"time": true}`, `{"labels": true}`, `{"op": "+", "args": [...]}`, or `{"float": "inf"}` and `{"bytes": [0]}` for
    /// what JSON lacks. The short form of an operation, `["+", ...]`, takes one level of JSON instead of two.
    pub fn compile(form: &Config) -> Result<Self, BuildError> {
        Self::nested(form, 0)
    }

    fn nested(form: &Config, depth: usize) -> Result<Self, BuildError> {
        let wrong = |what: &str| Err(BuildError(format!("not an expression: {what}")));
        if depth > DEPTH_MAX {
            return wrong("nested too deeply");
        }
        let fields = match form {
            Config::Object(fields) => fields,
            Config::Null => return Ok(Self::Literal(Value::None)),
            Config::Bool(truth) => return Ok(Self::Literal(Value::Bool(*truth))),
            Config::String(text) => return Ok(Self::Literal(Value::Str(text.as_str().into()))),
            Config::Number(number) => return literal(number),
            Config::Array(parts) => {
                return match parts.split_first() {
                    Some((Config::String(name), args)) => Self::applied(name, args, depth),
                    _ => wrong("an array"),
                };
            }
        };
        let only = (fields.len() == 1).then(|| fields.iter().next()).flatten();
        match only.map(|(name, inner)| (name.as_str(), inner)) {
            Some(("value", _)) => return Ok(Self::Value),
            Some(("key", _)) => return Ok(Self::Key),
            Some(("device", _)) => return Ok(Self::Device),
            Some(("full_key", _)) => return Ok(Self::FullKey),
            Some(("time", _)) => return Ok(Self::Time),
            Some(("labels", _)) => return Ok(Self::Labels),
            Some(("float", Config::String(text))) => {
                let float = text.parse().map(|float| Self::Literal(Value::Float(float)));
                return float.or_else(|_| wrong(&format!("the float {text}")));
            }
            Some(("bytes", list)) => {
                let bytes: Vec<u8> = crate::encoding::config(list)?;
                return Ok(Self::Literal(Value::Bytes(bytes.into())));
            }
            Some(("field", Config::Array(path))) if !path.is_empty() => {
                let steps: Option<Vec<_>> = path.iter().map(step).collect();
                return match steps {
                    Some(steps) => Ok(Self::Field(steps.into())),
                    None => wrong("a path needs names and indexes"),
                };
            }
            _ => {}
        }
        let (Some(Config::String(name)), Some(Config::Array(args)), 2) =
            (fields.get("op"), fields.get("args"), fields.len())
        else {
            return wrong(&form.to_string());
        };
        Self::applied(name, args, depth)
    }

    fn applied(name: &str, args: &[Config], depth: usize) -> Result<Self, BuildError> {
        let args: Result<Vec<_>, _> = args
            .iter()
            .map(|arg| Self::nested(arg, depth + 1))
            .collect();
        let mut args = args?;
        if matches!(name, "to_ns" | "extract") && args.len() > 1 {
            let parser = Parser::new(name, &args[1..]).map_err(BuildError)?;
            return Ok(Self::Parse(args.swap_remove(0).into(), parser.into()));
        }
        Self::operation(name, args).ok_or_else(|| {
            BuildError(format!(
                "not an expression: operation {name} with these operands"
            ))
        })
    }

    fn operation(name: &str, mut args: Vec<Self>) -> Option<Self> {
        match (name, Op::named(name)) {
            (_, Some(op)) if op.takes(args.len()) => Some(Self::Apply(op, args)),
            ("if_else", _) => args.try_into().ok().map(Self::IfElse),
            ("coalesce", _) if args.len() > 1 => Some(Self::Coalesce(args)),
            ("partial_object", _) if args.len().is_multiple_of(2) => {
                Some(Self::PartialObject(args))
            }
            ("exists", _) if args.len() == 1 => args.pop().map(Box::new).map(Self::Exists),
            ("required", _) if args.len() == 1 => args.pop().map(Box::new).map(Self::Required),
            _ => {
                let (takes, function) = functions::named(name)?;
                takes
                    .contains(&args.len())
                    .then(|| match functions::cost(name) {
                        Some(cost) => Self::CostlyCall(function, cost, args),
                        None => Self::Call(function, args),
                    })
            }
        }
    }

    /// Evaluate the expression for an item. It is `MISSING` if it only selects a field that is not there.
    pub fn eval(&self, item: &Item) -> Result<Value, Fault> {
        self.metered(item, &Unlimited, Absent::IsNull)
    }

    /// Like `eval`, but such a field is None.
    pub fn nullable(&self, item: &Item) -> Result<Value, Fault> {
        self.operand(item, &Unlimited, Absent::IsNull)
    }

    /// Evaluate the expression as the input of a stage that needs numbers. A bool is 0 or 1, and None is NaN.
    #[inline]
    pub fn quantity(&self, item: &Item) -> Result<Number, Fault> {
        match self.nullable(item)? {
            Value::None => Ok(Number::Float(f64::NAN)),
            value => functions::number(&value),
        }
    }

    /// Like `eval`, for a decoder: any field that is not there makes it `MISSING`. A meter accounts for each step, and
    /// may stop the evaluation.
    #[inline]
    pub(crate) fn eval_with(&self, item: &Item, meter: &impl Meter) -> Result<Value, Fault> {
        self.metered(item, meter, Absent::Propagates)
    }

    #[inline]
    fn metered(&self, item: &Item, meter: &impl Meter, absent: Absent) -> Result<Value, Fault> {
        let result = self.evaluate(item, meter, absent);
        meter.step(self, item, result.as_ref().ok())?;
        result
    }

    #[inline]
    fn operand(&self, item: &Item, meter: &impl Meter, absent: Absent) -> Result<Value, Fault> {
        match self.metered(item, meter, absent) {
            Err(MISSING) if absent == Absent::IsNull => Ok(Value::None),
            result => result,
        }
    }

    fn evaluate(&self, item: &Item, meter: &impl Meter, absent: Absent) -> Result<Value, Fault> {
        let eval = |operand: &Self| operand.operand(item, meter, absent);
        let eval_all = |args: &[Self]| args.iter().map(eval).collect::<Result<Vec<_>, _>>();
        match self {
            Self::Literal(value) => Ok(value.clone()),
            Self::Value | Self::Field(_) if matches!(item.value, Value::Gone | Value::Lazy(_)) => {
                Err(NO_PAYLOAD)
            }
            Self::Value => Ok(plain(&item.value)),
            Self::Field(path) => match &item.value {
                Value::Encoded(text, _, true) | Value::Json(text) => json::find(text, path),
                Value::List(values) => pick(values, path),
                Value::Object(object) => object.part(path).cloned().ok_or(MISSING),
                Value::None => Err(MISSING),
                _ => Err(NO_FIELDS),
            },
            Self::Key => Ok(key::key(&item.key).map_or(Value::None, Value::Str)),
            Self::Device => {
                let device = key::device(item.key.as_deref());
                Ok(device.map_or(Value::None, |device| Value::Str(device.into())))
            }
            Self::FullKey => Ok(item.key.clone().map_or(Value::None, Value::Str)),
            Self::Time => Ok(Value::Int(item.time)),
            Self::Labels => Ok(Value::List(
                item.labels.iter().cloned().map(Value::Str).collect(),
            )),
            Self::Call(function, args) => or_null(match args.as_slice() {
                [one] => function(&[eval(one)?]),
                _ => function(&eval_all(args)?),
            }),
            Self::CostlyCall(function, cost, args) => {
                let args = eval_all(args)?;
                meter.reserve(|| cost(&args))?;
                or_null(function(&args))
            }
            Self::IfElse(args) => {
                let holds = args[0].condition(item, meter, absent)? == Some(true);
                eval(&args[if holds { 1 } else { 2 }])
            }
            Self::Exists(field) => match field.eval_with(item, meter) {
                Err(MISSING | NO_FIELDS) => Ok(Value::Bool(false)),
                found => found.map(|_| Value::Bool(true)),
            },
            Self::Required(field) => match field.eval_with(item, meter) {
                Err(MISSING) => Err("a required field or item is missing"),
                found => found,
            },
            Self::Coalesce(args) => coalesce(args, eval),
            Self::PartialObject(args) => partial_object(args, item, meter),
            Self::Parse(text, parser) => or_null(parser.parse(&eval(text)?, item.time, meter)),
            Self::Apply(op @ (Op::And | Op::Or), args) => {
                let conditions = args.iter().map(|arg| arg.condition(item, meter, absent));
                short(conditions, *op == Op::Or)
            }
            Self::Apply(op, args) => match args.as_slice() {
                [one] => op.one(&eval(one)?),
                [left, right] => op.two(&eval(left)?, &eval(right)?),
                _ => Err("the operation has no operands"),
            },
        }
    }

    /// Whether the expression is true for an item.
    pub fn holds(&self, item: &Item) -> Result<bool, Fault> {
        Ok(self.condition(item, &Unlimited, Absent::IsNull)? == Some(true))
    }

    /// Like `holds`, as `eval_with` evaluates it.
    pub(crate) fn holds_with(&self, item: &Item, meter: &impl Meter) -> Result<bool, Fault> {
        Ok(self.condition(item, meter, Absent::Propagates)? == Some(true))
    }

    /// Evaluate a condition, which may be None.
    fn condition(
        &self,
        item: &Item,
        meter: &impl Meter,
        absent: Absent,
    ) -> Result<Option<bool>, Fault> {
        // Most filters compare numbers. That needs no intermediate value.
        if let Self::Apply(op, args) = self
            && let [left, right] = args.as_slice()
            && let (Some(left), Some(right)) = (left.number(item), right.number(item))
            && let Some(truth) = op.compare(left, right)
        {
            return Ok(Some(truth));
        }
        match self.operand(item, meter, absent)? {
            Value::None => Ok(None),
            value => truth(&value).map(Some),
        }
    }

    /// Evaluate the expression as a float. Returns None if that needs the general method.
    pub fn number(&self, item: &Item) -> Option<f64> {
        match self {
            Self::Value => match item.value {
                Value::Float(float) => Some(float),
                _ => None,
            },
            Self::Literal(Value::Float(float)) => Some(*float),
            // Together with a float, an int is converted to a float.
            #[allow(clippy::cast_precision_loss, reason = "exact up to there")]
            Self::Literal(Value::Int(int)) if int.unsigned_abs() <= 1 << 53 => Some(*int as f64),
            Self::Apply(op, args) if !op.keeps_int(args) => match args.as_slice() {
                [left, right] => op.float(left.number(item)?, right.number(item)?),
                _ => None,
            },
            _ => None,
        }
    }

    /// Evaluate the expression, with a shortcut if all values are floats.
    pub fn value(&self, item: &Item) -> Result<Value, Fault> {
        match self.number(item) {
            Some(float) if !matches!(self, Self::Literal(_)) => Ok(Value::Float(float)),
            _ => self.eval(item),
        }
    }

    fn is_int(&self) -> bool {
        matches!(self, Self::Literal(Value::Int(_)))
    }
}

fn literal(number: &serde_json::Number) -> Result<Expr, BuildError> {
    let value = match (number.as_i64(), number.as_f64()) {
        (Some(int), _) => Value::Int(int),
        (None, Some(float)) if number.is_f64() => Value::Float(float),
        _ => {
            return Err(BuildError(format!(
                "not an expression: the number {number}"
            )));
        }
    };
    Ok(Expr::Literal(value))
}

fn step(part: &Config) -> Option<PathSegment> {
    match part {
        Config::String(name) => Some(PathSegment::Name(name.clone())),
        Config::Number(place) => place
            .as_u64()
            .map(|place| PathSegment::Place(place as usize)),
        _ => None,
    }
}

/// Return the value that expressions use. A JSON document that is a scalar becomes that scalar.
pub(crate) fn plain(value: &Value) -> Value {
    match value.plain() {
        Value::Encoded(text, _, true) | Value::Json(text)
            if !matches!(text.first(), Some(b'[' | b'{')) =>
        {
            json::find(text, &[]).unwrap_or_else(|_| value.clone())
        }
        Value::Object(object) => object.part(&[]).unwrap_or(value).clone(),
        plain => plain.clone(),
    }
}

fn pick(values: &[Value], path: &[PathSegment]) -> Result<Value, Fault> {
    match path.split_first() {
        Some((PathSegment::Place(place), rest)) => {
            let found = values.get(*place).ok_or(MISSING)?;
            match (rest.is_empty(), found) {
                (true, found) => Ok(plain(found)),
                (false, Value::List(inner)) => pick(inner, rest),
                (false, Value::Encoded(text, _, true) | Value::Json(text)) => {
                    json::find(text, rest)
                }
                (false, Value::Object(object)) => object.part(rest).cloned().ok_or(MISSING),
                (false, Value::None) => Err(MISSING),
                (false, _) => Err(NO_FIELDS),
            }
        }
        _ => Err("a list has indexes, not names"),
    }
}

/// Whether a condition holds. A value other than a bool or None is a fault, so that `1` is not accepted by mistake.
pub(crate) fn truth(value: &Value) -> Result<bool, Fault> {
    match value {
        Value::Bool(truth) => Ok(*truth),
        Value::None => Ok(false),
        _ => Err("the condition is not a bool"),
    }
}

#[inline]
fn or_null(result: Result<Value, Fault>) -> Result<Value, Fault> {
    match result {
        Err(NULL) => Ok(Value::None),
        result => result,
    }
}

fn coalesce(args: &[Expr], eval: impl Fn(&Expr) -> Result<Value, Fault>) -> Result<Value, Fault> {
    let mut result = Err(MISSING);
    for arg in args {
        result = eval(arg);
        if !matches!(result, Ok(Value::None) | Err(MISSING | NO_FIELDS)) {
            break;
        }
    }
    result
}

fn partial_object(args: &[Expr], item: &Item, meter: &impl Meter) -> Result<Value, Fault> {
    let mut present = Vec::new();
    for [name, value] in args.as_chunks().0 {
        match value.eval_with(item, meter) {
            Err(MISSING | NO_FIELDS) => {}
            value => present.extend([name.eval_with(item, meter)?, value?]),
        }
    }
    if present.is_empty() && !args.is_empty() {
        return Err(MISSING);
    }
    functions::object(&present)
}

/// Return `ends` if any condition is that. Otherwise one that is None makes the result None.
fn short(
    conditions: impl Iterator<Item = Result<Option<bool>, Fault>>,
    ends: bool,
) -> Result<Value, Fault> {
    let mut result = Value::Bool(!ends);
    for condition in conditions {
        match condition? {
            Some(truth) if truth == ends => return Ok(Value::Bool(ends)),
            Some(_) => {}
            None => result = Value::None,
        }
    }
    Ok(result)
}
