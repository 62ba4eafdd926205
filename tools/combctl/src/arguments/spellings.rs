//! Lets every number and every list on the command line have its ordinary spellings, and explains what is wrong with the others.
//!
//! It wraps the parsers of the whole command tree, so that a new option needs nothing of its own.

use std::any::TypeId;
use std::error::Error as _;
use std::num::{IntErrorKind, ParseIntError};

use clap::builder::{PossibleValue, TypedValueParser, ValueParser};
use clap::{Arg, Command};

/// Wraps the parsers of a command and of its subcommands.
pub(crate) fn accept(command: Command) -> Command {
    command.mut_args(wrap).mut_subcommands(accept)
}

fn wrap(arg: Arg) -> Arg {
    let parser = arg.get_value_parser().clone();
    macro_rules! wrap_numbers {
        ($($kind:ty),*) => {$(
            if parser.type_id() == TypeId::of::<$kind>() {
                return arg.value_parser(move |text: &str| number::<$kind>(&parser, text, <$kind>::MAX));
            }
        )*};
    }
    wrap_numbers!(u8, u16, u32, u64, usize, i64);
    if arg.get_value_delimiter().is_some() && parser.type_id() == TypeId::of::<String>() {
        return arg.value_parser(Element(parser));
    }
    arg
}

/// A number without the underscores that group its digits.
pub(crate) fn digits(text: &str) -> String {
    let is_grouped =
        text.split('_').all(|group| !group.is_empty() && group.bytes().all(|byte| byte.is_ascii_digit()));
    if is_grouped { text.replace('_', "") } else { text.to_owned() }
}

/// Applies a parser, which clap allows only through a command.
fn apply<T: Clone + Send + Sync + 'static>(parser: &ValueParser, text: &str) -> Result<T, clap::Error> {
    let command = Command::new("combctl").arg(Arg::new("value").value_parser(parser.clone()));
    let mut matches = command.try_get_matches_from(["combctl", "--", text])?;
    Ok(matches.remove_one("value").expect("the value was given"))
}

fn number<T: Clone + Send + Sync + std::fmt::Display + 'static>(
    parser: &ValueParser,
    text: &str,
    max: T,
) -> Result<T, String> {
    // A CSV delimiter is a `u8` too, and can be a space or a tab.
    let parsed = apply(parser, text).or_else(|_| apply(parser, &digits(text.trim())));
    parsed.map_err(|error| {
        let cause = error.source();
        match cause.and_then(|cause| cause.downcast_ref::<ParseIntError>()).map(ParseIntError::kind) {
            Some(IntErrorKind::PosOverflow) => format!("the number is too large; it cannot exceed {max}"),
            None if cause.is_some() => cause.map(ToString::to_string).unwrap_or_default(),
            _ => "expected one whole number that is not negative, in digits, such as 3 or 10_000".to_owned(),
        }
    })
}

/// An element of a list, without the spaces around it.
#[derive(Clone)]
struct Element(ValueParser);

impl TypedValueParser for Element {
    type Value = String;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &std::ffi::OsStr,
    ) -> Result<String, clap::Error> {
        let parser = self.0.clone();
        let trimmed = move |text: &str| {
            apply::<String>(&parser, text.trim()).map_err(|error| {
                let names: Vec<_> = parser
                    .possible_values()
                    .into_iter()
                    .flatten()
                    .map(|it| it.get_name().to_owned())
                    .collect();
                error.source().map_or_else(
                    || format!("the possible values are {}", names.join(", ")),
                    ToString::to_string,
                )
            })
        };
        trimmed.parse_ref(command, arg, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.0.possible_values()
    }
}
