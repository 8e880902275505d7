//! `match`: searches a text with a regular expression. One search takes linear time.

use regex::{Captures, Regex};
use serde::Deserialize;

use super::{Behavior, Outcome, Tick, stateless};
use crate::expr::document::{list, object};
use crate::expr::{Fault, text};
use crate::operator::traits::Traits;
use crate::value::Value;

const MATCHES_MAX: usize = 65_536;
/// Maximum number of groups. A search needs memory for each group in each state.
const GROUPS_MAX: usize = 64;
/// Maximum size of a compiled pattern.
const PATTERN_BYTES_MAX: usize = 4 << 20;

#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Pattern(Regex);

impl TryFrom<String> for Pattern {
    type Error = String;

    fn try_from(pattern: String) -> Result<Self, String> {
        match regex::RegexBuilder::new(&pattern)
            .size_limit(PATTERN_BYTES_MAX)
            .build()
        {
            Ok(regex) if regex.captures_len() <= GROUPS_MAX + 1 => Ok(Self(regex)),
            Ok(_) => Err(format!("the pattern has more than {GROUPS_MAX} groups")),
            Err(error) => Err(error.to_string()),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Match {
    pattern: Pattern,
    all: bool,
}

impl Match {
    /// Return the groups of a match by their names, or by their numbers if they have none.
    fn groups(&self, found: &Captures) -> Result<Value, Fault> {
        let group = |(number, name): (usize, Option<&str>)| {
            let value = found
                .get(number)
                .map_or(Value::None, |group| Value::text(group.as_str()));
            (name.map_or_else(|| number.to_string(), String::from), value)
        };
        object(
            &self
                .pattern
                .0
                .capture_names()
                .enumerate()
                .skip(1)
                .map(group)
                .collect::<Vec<_>>(),
        )
    }
}

impl Behavior for Match {
    fn traits(&self) -> Traits {
        stateless()
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        let value = tick.value();
        let text = text(&value)?;
        let most = if self.all { MATCHES_MAX + 1 } else { 1 };
        let found: Vec<Captures> = self.pattern.0.captures_iter(text).take(most).collect();
        if found.len() > MATCHES_MAX {
            return Err(format!("more than {MATCHES_MAX} matches"));
        }
        // Places count characters, as in Python.
        let (mut bytes, mut characters) = (0, 0);
        let mut place = |to: usize| {
            characters += text[std::mem::replace(&mut bytes, to)..to].chars().count();
            Value::count(characters)
        };
        let matches = list(found.iter().map(|one| {
            let whole = one.get_match();
            object(&[
                ("text", Value::text(whole.as_str())),
                ("start", place(whole.start())),
                ("end", place(whole.end())),
                ("groups", self.groups(one)?),
            ])
        }))?;
        tick.emit(0, &Value::Bool(!found.is_empty()))?;
        tick.emit(1, &matches)?;
        found
            .first()
            .map_or(Ok(()), |first| tick.emit(2, &self.groups(first)?))
    }
}
