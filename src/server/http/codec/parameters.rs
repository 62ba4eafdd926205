//! Typed query parameters. One declaration both parses and documents them.

use std::time::Duration;

use comb_storage::io::Clock;
use comb_storage::types::WallTime;

use super::query::Query;
use crate::service::Error;
use crate::service::json::schema::inline_schema;
use crate::service::time::time_or_age;

/// Defines a struct of query parameters with `read(&Query)` and a JSON Schema. Fields are written as in `envelope!`,
/// without `as`, and their types implement [`Parameter`].
macro_rules! parameters {
    ($name:ident $(<$life:lifetime>)? {$(
        $(#[doc = $doc:literal])+
        $key:literal $field:ident: $kind:ty $([$required:ident])? $(=> $keywords:tt)?
    ),* $(,)?}) => {
        pub(crate) struct $name $(<$life>)? { $($(#[doc = $doc])+ pub(crate) $field: $kind,)* }

        impl $(<$life>)? $name $(<$life>)? {
            pub(crate) fn read(
                query: &$($life)? $crate::http::codec::query::Query<'_>,
            ) -> Result<Self, $crate::service::Error> {
                Ok($name { $($field: $crate::http::codec::parameters::Parameter::read(query, $key)?,)* })
            }
        }

        impl $(<$life>)? $crate::http::codec::parameters::Parameters for $name $(<$life>)? {
            const NAMES: &'static [&'static str] = &[$($key),*];
        }

        #[cfg(test)]
        impl $(<$life>)? schemars::JsonSchema for $name $(<$life>)? {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }
            fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
                use $crate::service::json::properties::{Property, object};
                object("", false, vec![$(
                    Property::new($key, concat!($($doc),+), generator.subschema_for::<$kind>())
                        $(.$required())?
                        $(.with(schemars::json_schema!($keywords)))?
                ),*])
            }
        }
    };
}
pub(crate) use parameters;

/// A struct that `parameters!` has defined.
pub(crate) trait Parameters {
    const NAMES: &'static [&'static str];
}

/// The type of a query parameter.
pub(crate) trait Parameter<'a>: Sized {
    fn read(query: &'a Query<'_>, key: &str) -> Result<Self, Error>;
}

/// Text for which an empty value differs from an absent one.
pub(crate) struct Verbatim<'a>(pub(crate) Option<&'a str>);
inline_schema!(Verbatim<'_>, {"type": "string"});

/// An absolute time, or an age such as `2h`.
pub(crate) struct Time(pub(crate) Option<WallTime>);
// Generated clients cannot put a union in a query, so the schema has only the first form.
inline_schema!(Time, {"type": "string", "format": "date-time"});

/// A number of seconds, or a duration with units.
pub(crate) struct Seconds(pub(crate) Option<i64>);
inline_schema!(Seconds, {"type": "integer", "format": "int64", "minimum": 0});

/// A number of milliseconds, or a duration with units.
pub(crate) struct Milliseconds(pub(crate) Option<i64>);
inline_schema!(Milliseconds, {"type": "integer", "format": "int64"});

pub(crate) fn non_negative(key: &str, number: Option<i64>) -> Result<Option<u64>, Error> {
    let negative = |number| Error::bad_request(format!("{key} is {number}, it must not be negative"));
    number.map(|number| u64::try_from(number).map_err(|_| negative(number))).transpose()
}

impl<'a> Parameter<'a> for Option<&'a str> {
    fn read(query: &'a Query<'_>, key: &str) -> Result<Self, Error> {
        Ok(query.text(key))
    }
}

impl Parameter<'_> for Option<String> {
    fn read(query: &Query<'_>, key: &str) -> Result<Self, Error> {
        Ok(query.text(key).map(str::to_owned))
    }
}

impl<'a> Parameter<'a> for Verbatim<'a> {
    fn read(query: &'a Query<'_>, key: &str) -> Result<Self, Error> {
        Ok(Verbatim(query.get(key)))
    }
}

impl Parameter<'_> for bool {
    #[inline(always)]
    fn read(query: &Query<'_>, key: &str) -> Result<Self, Error> {
        query.flag(key).map_err(Error::bad_request)
    }
}

impl Parameter<'_> for Option<bool> {
    fn read(query: &Query<'_>, key: &str) -> Result<Self, Error> {
        query.get(key).map(|_| bool::read(query, key)).transpose()
    }
}

impl Parameter<'_> for Option<i64> {
    fn read(query: &Query<'_>, key: &str) -> Result<Self, Error> {
        query.number(key).map_err(Error::bad_request)
    }
}

impl Parameter<'_> for Option<u64> {
    fn read(query: &Query<'_>, key: &str) -> Result<Self, Error> {
        non_negative(key, Parameter::read(query, key)?)
    }
}

impl Parameter<'_> for Option<usize> {
    fn read(query: &Query<'_>, key: &str) -> Result<Self, Error> {
        Ok(Option::<u64>::read(query, key)?.map(|number| usize::try_from(number).unwrap_or(usize::MAX)))
    }
}

impl Parameter<'_> for Time {
    fn read(query: &Query<'_>, key: &str) -> Result<Self, Error> {
        query
            .text(key)
            .map(|text| time_or_age(key, text, WallTime(Clock::system().wall_us())))
            .transpose()
            .map(Time)
    }
}

impl Parameter<'_> for Seconds {
    fn read(query: &Query<'_>, key: &str) -> Result<Self, Error> {
        query.duration(key, Duration::from_secs(1)).map(Seconds).map_err(Error::bad_request)
    }
}

impl Parameter<'_> for Milliseconds {
    fn read(query: &Query<'_>, key: &str) -> Result<Self, Error> {
        query.duration(key, Duration::from_millis(1)).map(Milliseconds).map_err(Error::bad_request)
    }
}
