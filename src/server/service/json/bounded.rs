//! Reads one value of a body without allocating more than the request is charged.
//!
//! - An array with a count limit keeps one element more than the limit, so that its handler rejects it with its own error,
//!   and skips the rest.
//! - The error for a string of the wrong type quotes only its start. `serde_json` would copy all of it, with escapes.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{
    self, Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};

use crate::service::error::clip;

/// Reads a `T`, which keeps at most one element more than this limit if it is an array.
pub(crate) fn at_most<T>(items: usize) -> Bounded<PhantomData<T>> {
    Bounded { inner: PhantomData, items }
}

/// Applies the rules to the seed, deserializer, visitor or sequence in `inner`.
pub(crate) struct Bounded<T> {
    inner: T,
    items: usize,
}

impl<'de, T: Deserialize<'de>> DeserializeSeed<'de> for Bounded<PhantomData<T>> {
    type Value = T;

    #[inline]
    fn deserialize<D: Deserializer<'de>>(self, inner: D) -> Result<T, D::Error> {
        T::deserialize(Bounded { inner, items: self.items })
    }
}

/// Methods for types that are never strings.
macro_rules! not_strings {
    ($($method:ident)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, inner: V) -> Result<V::Value, D::Error> {
            self.inner.deserialize_any(Bounded { inner, items: self.items })
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Bounded<D> {
    type Error = D::Error;

    not_strings!(deserialize_bool deserialize_i64 deserialize_u32 deserialize_u64 deserialize_f64);
    not_strings!(deserialize_seq deserialize_map);

    serde::forward_to_deserialize_any! {
        i8 i16 i32 u8 u16 f32 char string bytes byte_buf unit unit_struct tuple tuple_struct struct enum identifier
        ignored_any
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.inner.deserialize_any(visitor)
    }

    #[inline]
    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.inner.deserialize_str(visitor)
    }

    #[inline]
    fn deserialize_option<V: Visitor<'de>>(self, inner: V) -> Result<V::Value, D::Error> {
        self.inner.deserialize_option(Bounded { inner, items: self.items })
    }

    /// `RawValue` is read this way.
    #[inline]
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.inner.deserialize_newtype_struct(name, visitor)
    }
}

macro_rules! unchanged {
    ($($method:ident($($value:ident: $kind:ty)?))*) => {$(
        #[inline]
        fn $method<E: de::Error>(self $(, $value: $kind)?) -> Result<V::Value, E> {
            self.inner.$method($($value)?)
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Bounded<V> {
    type Value = V::Value;

    unchanged!(visit_bool(value: bool) visit_i64(value: i64) visit_u64(value: u64) visit_f64(value: f64));
    unchanged!(visit_unit() visit_none());

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<V::Value, E> {
        Err(E::invalid_type(Unexpected::Str(clip(text, 100)), &self))
    }

    #[inline]
    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.inner.visit_some(Bounded { inner, items: self.items })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        self.inner.visit_seq(Bounded { inner, items: self.items.saturating_add(1) })
    }

    #[inline]
    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        self.inner.visit_map(map)
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Bounded<A> {
    type Error = A::Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        if let Some(left) = self.items.checked_sub(1) {
            self.items = left;
            return self.inner.next_element_seed(seed);
        }
        while self.inner.next_element::<IgnoredAny>()?.is_some() {}
        Ok(None)
    }
}

/// The count limit in the schema keywords of an envelope's field. `maxItems` must be the first keyword.
macro_rules! max_items {
    ({"maxItems": $max:expr $(, $($others:tt)*)?}) => {
        $max
    };
    ($($keywords:tt)?) => {
        usize::MAX
    };
}
pub(crate) use max_items;
