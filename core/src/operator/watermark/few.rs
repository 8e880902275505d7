//! A list that mostly has one element, and then needs no allocation.

use std::ops::Deref;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// It is saved like a `Vec`.
#[derive(Clone, Debug)]
pub(super) enum Few<T> {
    One(T),
    Other(Vec<T>),
}

impl<T: Copy> Few<T> {
    pub(super) fn new() -> Self {
        Self::Other(Vec::new())
    }

    fn of(all: Vec<T>) -> Self {
        match all[..] {
            [one] => Self::One(one),
            _ => Self::Other(all),
        }
    }

    /// Change it as a `Vec`.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut Vec<T>)) {
        let mut all = match self {
            Self::One(one) => vec![*one],
            Self::Other(all) => std::mem::take(all),
        };
        change(&mut all);
        *self = Self::of(all);
    }

    pub(super) fn push(&mut self, element: T) {
        self.change(|all| all.push(element));
    }

    pub(super) fn retain(&mut self, keeps: impl FnMut(&T) -> bool) {
        self.change(|all| all.retain(keeps));
    }
}

impl<T> Deref for Few<T> {
    type Target = [T];

    #[inline]
    fn deref(&self) -> &[T] {
        match self {
            Self::One(one) => std::slice::from_ref(one),
            Self::Other(all) => all,
        }
    }
}

impl<T: Serialize> Serialize for Few<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
    }
}

impl<'de, T: Copy + Deserialize<'de>> Deserialize<'de> for Few<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(Self::of)
    }
}
