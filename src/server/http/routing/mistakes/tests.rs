use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::http::routes::ROUTER;

fn rejections(route: &Route, name: &str) -> Vec<String> {
    let query =
        format!("{}=1", percent_encoding::utf8_percent_encode(name, percent_encoding::NON_ALPHANUMERIC));
    about_query(route, &Query::parse(Some(&query)).expect("it is encoded"))
}

#[test]
fn a_name_with_an_effect_elsewhere_is_recognized_and_a_foreign_one_is_not() {
    let pop = ROUTER.routes().iter().find(|route| route.path == "/api/v1/pop").expect("the route exists");
    for (name, remedy) in [
        ("group", "use \"consumerGroup\""),
        ("MaxNumberOfMessages", "use \"batch\""),
        ("visibility_timeout", "use \"leaseSeconds\""),
        ("partition", "/partition/NAME"),
        ("start", "use \"subscriptionMode\" for all"),
        ("since", "use \"subscriptionFrom\""),
        ("leaseMillis", "use \"leaseSeconds\""),
        ("where", "does not filter"),
        ("offset", "the names that apply here are namespace, task, "),
    ] {
        assert!(rejections(pop, name).concat().contains(remedy), "{name}: {:?}", rejections(pop, name));
    }
    for name in ["_", "t", "zebra", "utm_source", "", "key", "request_id", "workerId"] {
        assert_eq!(rejections(pop, name), [""; 0], "{name}");
    }
}

proptest! {
    #[test]
    fn one_slip_in_a_long_parameter_is_corrected(pick: Index, at: Index, slip in 0..5, letter in "[a-z\u{e9}\n\"]") {
        let all = ROUTER.routes().iter().flat_map(|route| route.parameters.iter().map(move |name| (route, *name)));
        let long: Vec<_> = all.filter(|(_, name)| name.len() >= 8).collect();
        let (route, name) = *pick.get(&long);
        let (before, after) = name.split_at(at.index(name.len()));
        let rest = after.get(1..).unwrap_or_default();
        let typed = match slip {
            0 => format!("{before}{rest}"),
            1 => format!("{before}{letter}{after}"),
            2 => format!("{before}{letter}{rest}"),
            3 => format!("{before}_{after}"),
            _ => name.to_ascii_uppercase(),
        };
        // On a pop, `partition` is a mistake of its own and no slip in `partitions`.
        prop_assume!(!route.parameters.contains(&typed.as_str()) && typed != "partition");
        let (rejection, remedy) = (rejections(route, &typed).concat(), format!("use \"{name}\""));
        prop_assert!(rejection.ends_with(&remedy), "{}: {}", typed, rejection);
        prop_assert!(rejection.bytes().all(|byte| matches!(byte, b' '..=b'~')), "{}", rejection);
    }
}
