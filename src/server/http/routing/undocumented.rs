//! The methods of `signature`, without their schemas. Only the test that generates the OpenAPI document needs their arguments.
#![expect(clippy::extra_unused_type_parameters, reason = "the callers are the same as in a test")]

use hyper::StatusCode;

use super::Route;
use crate::http::codec::parameters::Parameters;

macro_rules! ignored {
    ($($method:ident $(<$generic:ident>)? ($($argument:ty),*);)*) => {$(
        pub(crate) fn $method $(<$generic>)? (self $(, _: $argument)*) -> Route {
            self
        }
    )*};
}

impl Route {
    pub(crate) fn query<T: Parameters>(mut self) -> Route {
        self.parameters.extend(T::NAMES);
        self
    }

    ignored! {
        id(&str);
        summary(&str);
        details(&str);
        tag(&str);
        body<T>();
        optional_body<T>();
        partial_body<T>(&[&str]);
        requires(&str);
        returns<T>();
        responds<T>(StatusCode, &str);
        responds_empty(&str);
        returns_media(&str);
    }
}
