//! Aggregates over the items of one list. As in aggregates over events, None and NaN are left out, and a bool is 0 or 1.

use super::document::{BYTES_MAX, TOO_LARGE, items};
use super::functions::{text, to_text};
use super::ops::{number, whole};
use super::{Fault, NULL, Op};
use crate::number::Number;
use crate::value::Value;

pub(super) const EMPTY: Fault = "the list is empty";
pub(super) const RANGE: Fault = "a result beyond the range of floats";
/// 2^64. No list has that many items, so a sum of numbers that were divided by it is in range.
const SCALE: f64 = 18_446_744_073_709_551_616.0;

/// Return the numbers of a list without the missing ones, and the first missing item.
fn split(list: &Value) -> Result<(Vec<Number>, Option<Value>), Fault> {
    let (mut numbers, mut missing) = (Vec::new(), None);
    for item in items(list)? {
        if item.is_missing() {
            missing.get_or_insert(item);
        } else {
            numbers.push(number(&item).ok_or("an item of the list is not a number")?);
        }
    }
    Ok((numbers, missing))
}

/// Return the numbers for an aggregate that needs one. If all items are missing, so is its result.
fn numbers(list: &Value) -> Result<Vec<Number>, Fault> {
    match split(list)? {
        (numbers, Some(missing)) if numbers.is_empty() => Ok(vec![missing.numeric().ok_or(NULL)?]),
        (numbers, _) => Ok(numbers),
    }
}

/// Return the float nearest to the exact sum (Shewchuk, "Adaptive Precision Floating-Point Arithmetic", 1997). None if
/// a partial sum is not finite.
fn exact(floats: impl Iterator<Item = f64>) -> Option<f64> {
    let add = |a: f64, b: f64| {
        let (sum, (large, small)) = (a + b, if a.abs() < b.abs() { (b, a) } else { (a, b) });
        (sum, small - (sum - large))
    };
    // The parts do not overlap and are ordered by size. Together, they are the sum.
    let mut parts: Vec<f64> = Vec::new();
    for mut carry in floats {
        parts.retain_mut(|part| {
            (carry, *part) = add(carry, *part);
            *part != 0.0
        });
        parts.push(Some(carry).filter(|carry| carry.is_finite())?);
    }
    let (mut sum, mut error) = (0.0, 0.0);
    while error == 0.0
        && let Some(part) = parts.pop()
    {
        (sum, error) = add(sum, part);
    }
    // If the error is half a unit, the smaller parts decide the direction.
    let (other, inexact) = add(sum, 2.0 * error);
    let beyond = parts
        .last()
        .is_some_and(|part| (*part < 0.0) == (error < 0.0));
    Some(if beyond && inexact == 0.0 { other } else { sum })
}

/// Return the exact sum divided by `count`.
fn share(numbers: &[Number], count: usize) -> Result<f64, Fault> {
    let count = Value::count(count)
        .number()
        .filter(|count| *count > 0.0)
        .ok_or(EMPTY)?;
    let floats = || {
        numbers
            .iter()
            .flat_map(|number| <[f64; 2]>::from(number.split()))
    };
    if let Some(sum) = floats()
        .filter(|float| !float.is_finite())
        .reduce(|a, b| a + b)
    {
        return Ok(sum);
    }
    let scaled = || exact(floats().map(|float| float / SCALE)).map(|sum| sum / count * SCALE);
    let found = exact(floats()).map(|sum| sum / count).or_else(scaled);
    found.filter(|found| found.is_finite()).ok_or(RANGE)
}

pub(super) fn sum(args: &[Value]) -> Result<Value, Fault> {
    let (numbers, _) = split(&args[0])?;
    let int = |number: &Number| match number {
        Number::Int(int) => Some(i128::from(*int)),
        Number::Float(_) => None,
    };
    match numbers.iter().map(int).sum() {
        Some(sum) => whole(sum),
        None => share(&numbers, 1).map(Value::Float),
    }
}

pub(super) fn product(args: &[Value]) -> Result<Value, Fault> {
    let times = |product, number: Number| Op::Mul.two(&product, &number.into());
    let (numbers, _) = split(&args[0])?;
    numbers.into_iter().try_fold(Value::Int(1), times)
}

pub(super) fn extreme(list: &Value, op: Op) -> Result<Value, Fault> {
    let mut all = numbers(list)?.into_iter().map(Value::from);
    let first = all.next().ok_or(EMPTY)?;
    all.try_fold(first, |best, next| op.two(&best, &next))
}

pub(super) fn mean(args: &[Value]) -> Result<Value, Fault> {
    let numbers = numbers(&args[0])?;
    share(&numbers, numbers.len()).map(Value::Float)
}

pub(super) fn median(args: &[Value]) -> Result<Value, Fault> {
    let mut floats: Vec<f64> = numbers(&args[0])?.into_iter().map(Number::float).collect();
    floats.sort_unstable_by(f64::total_cmp);
    let upper = floats.get(floats.len() / 2).ok_or(EMPTY)?;
    Ok(Value::Float(upper.midpoint(floats[(floats.len() - 1) / 2])))
}

/// The population standard deviation.
pub(super) fn std(args: &[Value]) -> Result<Value, Fault> {
    let numbers = numbers(&args[0])?;
    // Division by a power of two is exact, and keeps the squares in range.
    let largest = numbers.iter().fold(f64::MIN_POSITIVE, |most, number| {
        most.max(number.float().abs())
    });
    let unit = f64::from_bits(largest.to_bits() & f64::INFINITY.to_bits());
    let average = |of: &dyn Fn(f64) -> f64| {
        let made = numbers
            .iter()
            .map(|number| Number::Float(of(number.float() / unit)));
        share(&made.collect::<Vec<_>>(), numbers.len())
    };
    let mean = average(&|x| x)?;
    let error = average(&|x| x - mean)?;
    Ok(Value::Float(
        average(&|x| (x - mean - error).powi(2))?.sqrt() * unit,
    ))
}

/// Join the items as texts.
pub(super) fn concat(args: &[Value]) -> Result<Value, Fault> {
    let mut joined = String::new();
    for item in items(&args[0])? {
        joined.push_str(text(&to_text(&[item])?)?);
        if joined.len() > BYTES_MAX {
            return Err(TOO_LARGE);
        }
    }
    Ok(Value::text(&joined))
}
