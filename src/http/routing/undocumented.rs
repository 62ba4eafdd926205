//! The methods of `signature`, without an effect. Only the test that generates the OpenAPI document needs their arguments.
#![expect(clippy::extra_unused_type_parameters, reason = "the callers are the same as in a test")]

use hyper::StatusCode;

use super::Route;

macro_rules! ignored {
    ($($method:ident $(<$generic:ident>)? ($($argument:ty),*);)*) => {$(
        pub(crate) fn $method $(<$generic>)? (self $(, _: $argument)*) -> Route {
            self
        }
    )*};
}

impl Route {
    ignored! {
        id(&str);
        summary(&str);
        details(&str);
        tag(&str);
        query<T>();
        body<T>();
        optional_body<T>();
        partial_body<T>(&[&str]);
        requires(&str);
        ignores(&[&str]);
        returns<T>();
        responds<T>(StatusCode, &str);
        responds_empty(&str);
        returns_media(&str);
    }
}
