//! A value that can rest in its saved form, which takes a fraction of the memory, until it changes again.

use std::borrow::Cow;

use serde::de::DeserializeOwned;
use serde::ser::SerializeTuple;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A larger value stays as it is, because each read would decode all of it.
const BYTES_MAX: usize = 512;

/// It is saved like the value itself.
#[derive(Clone, Debug)]
pub(super) enum Packable<T> {
    Plain(Box<T>),
    Packed(Box<[u8]>),
}

impl<T: Clone + Serialize + DeserializeOwned> Packable<T> {
    pub(super) fn new(value: T) -> Self {
        Self::Plain(Box::new(value))
    }

    #[inline]
    pub(super) fn get(&self) -> Cow<'_, T> {
        match self {
            Self::Plain(value) => Cow::Borrowed(value),
            Self::Packed(bytes) => Cow::Owned(unpack(bytes)),
        }
    }

    #[inline]
    pub(super) fn get_mut(&mut self) -> &mut T {
        match self {
            Self::Plain(value) => value,
            Self::Packed(bytes) => {
                *self = Self::new(unpack(bytes));
                self.get_mut()
            }
        }
    }

    pub(super) fn into_inner(self) -> T {
        match self {
            Self::Plain(value) => *value,
            Self::Packed(bytes) => unpack(&bytes),
        }
    }

    /// Pack a small value.
    ///
    /// * `is_restorable`: whether its saved form has all of it, and means the same in every graph
    pub(super) fn pack_if(&mut self, is_restorable: impl FnOnce(&T) -> bool) {
        if let Self::Plain(value) = self
            && is_restorable(value)
            && let Ok(bytes) = postcard::to_slice(value, &mut [0; BYTES_MAX])
        {
            *self = Self::Packed((&*bytes).into());
        }
    }
}

fn unpack<T: DeserializeOwned>(bytes: &[u8]) -> T {
    postcard::from_bytes(bytes).expect("`pack_if` has written these bytes")
}

impl<T: Serialize> Serialize for Packable<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Plain(value) => value.serialize(serializer),
            Self::Packed(bytes) => {
                // Postcard writes a tuple without its length.
                let mut tuple = serializer.serialize_tuple(bytes.len())?;
                for byte in bytes {
                    tuple.serialize_element(byte)?;
                }
                tuple.end()
            }
        }
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Packable<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Box::deserialize(deserializer).map(Self::Plain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::save;

    #[test]
    fn a_packed_value_is_read_changed_and_saved_like_a_plain_one() {
        for (length, is_small) in [(3, true), (BYTES_MAX, false)] {
            let mut plain = vec![300_u64; length];
            let mut packable = Packable::new(plain.clone());
            packable.pack_if(|_| true);
            assert_eq!(matches!(packable, Packable::Packed(_)), is_small);
            assert_eq!(*packable.get(), plain);
            assert_eq!(save(&(&packable, 7)), save(&(&plain, 7)));
            packable.get_mut().push(1);
            plain.push(1);
            assert_eq!(packable.into_inner(), plain);
        }
    }
}
