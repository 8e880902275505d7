//! Functions that take strings and bytes apart.

use data_encoding::{BASE64_NOPAD, BASE64URL_NOPAD, HEXLOWER, HEXLOWER_PERMISSIVE};

use super::document::{BYTES_MAX, TOO_LARGE, items, list};
use super::functions::{bytes, text};
use super::{Fault, ops, unfit};
use crate::value::Value;

fn int(value: &Value) -> Result<i64, Fault> {
    match value {
        Value::Int(int) => Ok(*int),
        _ => Err(unfit(value, "the value is not an int")),
    }
}

pub(super) fn split(args: &[Value]) -> Result<Value, Fault> {
    let all = text(&args[0])?;
    match args.get(1).map(text).transpose()? {
        None => list(all.split_whitespace().map(Value::text).map(Ok)),
        Some("") => Err("the separator is empty"),
        Some(separator) => list(all.split(separator).map(Value::text).map(Ok)),
    }
}

/// Return an upper bound for the size of the result of `replace`.
pub(super) fn replaced_bytes(args: &[Value]) -> Result<usize, Fault> {
    let (all, old, new) = (text(&args[0])?, text(&args[1])?, text(&args[2])?);
    let added = all.matches(old).count().saturating_mul(new.len());
    Ok(added.saturating_add(all.len()))
}

pub(super) fn replace(args: &[Value]) -> Result<Value, Fault> {
    let (all, old, new) = (text(&args[0])?, text(&args[1])?, text(&args[2])?);
    if replaced_bytes(args)? > BYTES_MAX {
        return Err(TOO_LARGE);
    }
    Ok(Value::text(&all.replace(old, new)))
}

/// `all[start:end]`, as in Python.
pub(super) fn slice(args: &[Value]) -> Result<Value, Fault> {
    fn part<'a, T>(all: &'a [T], bounds: &[Value]) -> Result<&'a [T], Fault> {
        let index = |bound: &Value, default| -> Result<usize, Fault> {
            if matches!(bound, Value::None) {
                return Ok(default);
            }
            let index = int(bound)?;
            let distance = index.unsigned_abs().min(all.len() as u64) as usize;
            Ok(if index < 0 {
                all.len() - distance
            } else {
                distance
            })
        };
        Ok(all
            .get(index(&bounds[0], 0)?..index(&bounds[1], all.len())?)
            .unwrap_or_default())
    }
    let bounds = &args[1..];
    Ok(match &args[0] {
        Value::Bytes(all) => Value::Bytes(part(&all[..], bounds)?.into()),
        Value::Str(all) => {
            let characters: Vec<char> = all.chars().collect();
            Value::text(&String::from_iter(part(&characters, bounds)?))
        }
        all => Value::List(part(&items(all)?, bounds)?.into()),
    })
}

pub(super) fn from_base64(args: &[Value]) -> Result<Value, Fault> {
    let digits = text(&args[0])?.trim().trim_end_matches('=').as_bytes();
    let decoded = BASE64_NOPAD
        .decode(digits)
        .or_else(|_| BASE64URL_NOPAD.decode(digits));
    Ok(Value::Bytes(
        decoded.map_err(|_| "the text is not base64")?.into(),
    ))
}

pub(super) fn from_hex(args: &[Value]) -> Result<Value, Fault> {
    let digits: String = text(&args[0])?.split_whitespace().collect();
    let decoded = HEXLOWER_PERMISSIVE.decode(digits.as_bytes());
    Ok(Value::Bytes(
        decoded.map_err(|_| "the text is not hexadecimal")?.into(),
    ))
}

pub(super) fn to_hex(args: &[Value]) -> Result<Value, Fault> {
    match bytes(&args[0])? {
        data if data.len() > BYTES_MAX / 2 => Err(TOO_LARGE),
        data => Ok(Value::text(&HEXLOWER.encode(data))),
    }
}

/// `int(text, base)`, as in Python.
pub(super) fn int_in_base(digits: &Value, base: &Value) -> Result<Value, Fault> {
    let base = u32::try_from(int(base)?)
        .ok()
        .filter(|base| (2..=36).contains(base));
    let base = base.ok_or("the base is not between 2 and 36")?;
    let digits = text(digits)?.trim().to_ascii_lowercase();
    let prefix = match base {
        2 => "0b",
        8 => "0o",
        16 => "0x",
        _ => "",
    };
    i64::from_str_radix(digits.strip_prefix(prefix).unwrap_or(&digits), base)
        .map(Value::Int)
        .map_err(|_| "the text is not an int of 64 bits")
}

pub(super) fn bit(args: &[Value]) -> Result<Value, Fault> {
    match int(&args[1])? {
        index @ 0..64 => Ok(Value::Bool((int(&args[0])? >> index) & 1 == 1)),
        _ => Err("the index of a bit is not between 0 and 63"),
    }
}

/// `struct.unpack_from(format, data, offset)[0]`, for a byte order and one number.
pub(super) fn unpack(args: &[Value]) -> Result<Value, Fault> {
    const FORMAT: Fault = "the format is not < or > followed by one of bBhHiIqQfd";
    const SHORT: Fault = "the number is not within the bytes";
    let &[order @ (b'<' | b'>'), code] = text(&args[0])?.as_bytes() else {
        return Err(FORMAT);
    };
    let size = match code {
        b'b' | b'B' => 1,
        b'h' | b'H' => 2,
        b'i' | b'I' | b'f' => 4,
        b'q' | b'Q' | b'd' => 8,
        _ => return Err(FORMAT),
    };
    let offset = usize::try_from(args.get(2).map_or(Ok(0), int)?).map_err(|_| SHORT)?;
    let data = bytes(&args[1])?
        .get(offset..offset.saturating_add(size))
        .ok_or(SHORT)?;
    let append = |bits: u64, byte: &u8| (bits << 8) | u64::from(*byte);
    let bits = if order == b'>' {
        data.iter().fold(0, append)
    } else {
        data.iter().rfold(0, append)
    };
    let unused = 64 - 8 * size;
    match code {
        b'f' => Ok(Value::Float(f32::from_bits(bits as u32).into())),
        b'd' => Ok(Value::Float(f64::from_bits(bits))),
        b'A'..=b'Z' => ops::whole(bits.into()),
        _ => Ok(Value::Int((bits << unused).cast_signed() >> unused)),
    }
}
