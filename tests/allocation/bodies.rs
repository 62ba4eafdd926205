//! Costly bodies for every route, derived from the schemas and examples in `/openapi.json`.
//!
//! Each case is the route's example with one place replaced. A new route or field is covered when it is declared.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use crate::harness::{Bench, Call, isolated};

/// Elements of a generated list or object.
const COUNT: usize = 4000;

/// Stands for the place that a case replaces.
const HOLE: &str = "@hole";

/// Stands for text that differs in every element of every request.
const UNIQUE: &str = "@unique";

/// A part of a body, and the example around it.
struct Place {
    name: String,
    schema: Value,
    /// The example's value there, or null.
    example: Value,
    /// The body, with `HOLE` in this place.
    frame: Value,
}

/// Follows references and drops the alternative `null`.
fn resolve<'a>(document: &'a Value, schema: &'a Value) -> &'a Value {
    if let Some(reference) = schema["$ref"].as_str() {
        return resolve(document, document.pointer(&reference[1..]).unwrap());
    }
    let alternatives = schema["anyOf"].as_array().or(schema["oneOf"].as_array());
    let first = alternatives.and_then(|all| all.iter().find(|one| one["type"] != "null"));
    first.map_or(schema, |first| resolve(document, first))
}

fn fill(frame: &Value, value: &Value) -> Value {
    serde_json::from_str(&frame.to_string().replace(&format!("{HOLE:?}"), &value.to_string())).unwrap()
}

/// Lists a place and all places inside it.
fn collect(document: &Value, place: Place, places: &mut Vec<Place>) {
    let schema = resolve(document, &place.schema).clone();
    let mut visit = |name: &str, schema: &Value, example: &Value, outer: Value| {
        let (name, frame) = (format!("{}/{name}", place.name), fill(&place.frame, &outer));
        collect(document, Place { name, schema: schema.clone(), example: example.clone(), frame }, places);
    };
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let mut outer = place.example.as_object().cloned().unwrap_or_default();
        outer.insert(name.clone(), HOLE.into());
        visit(name, field, &place.example[name], outer.into());
    }
    if let Some(items) = schema.get("items") {
        visit("0", items, &place.example[0], json!([HOLE]));
    }
    places.push(Place { schema, ..place });
}

fn repeat(count: usize, element: &str) -> String {
    let elements: Vec<_> =
        (0..count).map(|index| element.replace(UNIQUE, &format!("{UNIQUE}{index}"))).collect();
    elements.join(",")
}

/// Valid elements of a list: each example with all its fields or only the required ones, and with each text made unique.
fn valid_elements(document: &Value, place: &Place) -> BTreeSet<String> {
    let required = &resolve(document, &place.schema["items"])["required"];
    let is_required = |name: &str| required.as_array().is_some_and(|names| names.contains(&name.into()));
    let mut elements = BTreeSet::new();
    for example in place.example.as_array().into_iter().flatten() {
        elements.insert(example.to_string());
        let Some(fields) = example.as_object() else { continue };
        let minimal: Map<_, _> = fields.clone().into_iter().filter(|(name, _)| is_required(name)).collect();
        for (name, _) in fields.iter().filter(|(_, value)| value.is_string()) {
            for mut element in [fields.clone(), minimal.clone()] {
                element.insert(name.clone(), UNIQUE.into());
                elements.insert(Value::from(element).to_string());
            }
        }
        elements.insert(Value::from(minimal).to_string());
    }
    elements
}

/// The texts to put in a place.
fn cases(document: &Value, place: &Place) -> Vec<String> {
    let mut cases = vec![
        format!("[{}]", repeat(COUNT, r#"[[[{"":0}]]]"#)),
        // An error that quotes this string takes six bytes for each character.
        format!("\"{}\"", "\u{7f}".repeat(256 << 10)),
    ];
    if place.schema.get("items").is_some() {
        cases.extend(["{}", "\"\"", "null"].map(|tiny| format!("[{}]", repeat(2 * COUNT, tiny))));
        let count =
            place.schema["maxItems"].as_u64().map_or(COUNT / 2, |limit| (limit as usize).min(COUNT / 2));
        cases.extend(
            valid_elements(document, place).iter().map(|valid| format!("[{}]", repeat(count, valid))),
        );
    }
    if place.schema.get("properties").is_some() {
        let known = place.example.as_object().into_iter().flatten();
        let known: String = known.map(|(name, value)| format!("{name:?}:{value},")).collect();
        for value in ["null", r#"{"":[0]}"#] {
            cases.push(format!("{{{known}{}}}", repeat(2 * COUNT, &format!("\"{UNIQUE}\":{value}"))));
        }
        cases.push(format!("{{{known}\"{}\\n\":0}}", "k".repeat(256 << 10)));
    }
    cases
}

/// Every route with the places of its body. A route that declares no body has one place, the body itself.
fn routes(bench: &mut Bench) -> (Value, Vec<(String, String, Vec<Place>)>) {
    let (document, mut routes) = (bench.json("GET", "/openapi.json", ""), Vec::new());
    for (path, methods) in document["paths"].as_object().unwrap() {
        let parts: Vec<_> =
            path.split('/').map(|part| if part.starts_with('{') { "17" } else { part }).collect();
        for (method, operation) in methods.as_object().unwrap().iter().filter(|(method, _)| *method != "get")
        {
            let (body, mut places) = (&operation["requestBody"]["content"]["application/json"], Vec::new());
            let schema = body.get("schema").cloned().unwrap_or(json!({"properties": {}}));
            let whole =
                Place { name: "body".into(), schema, example: body["example"].clone(), frame: HOLE.into() };
            collect(&document, whole, &mut places);
            routes.push((method.to_uppercase(), parts.join("/"), places));
        }
    }
    assert!(routes.len() > 60, "{}", routes.len());
    (document, routes)
}

#[test]
fn no_body_takes_more_than_it_is_charged() {
    isolated(|bench| {
        let (document, routes) = routes(bench);
        let (mut seen, mut accepted) = (BTreeSet::new(), 0);
        for (route, (method, target, places)) in routes.iter().enumerate() {
            for (index, place) in places.iter().enumerate() {
                // The step routes share one handler, so each of their fields is tried once.
                let is_step = target.starts_with("/api/v1/operations/17/") && place.name != "body";
                if is_step && !seen.insert(place.name.clone()) {
                    continue;
                }
                for case in testkit::effort::sample(route + index, cases(&document, place)) {
                    let body = place.frame.to_string().replace(&format!("{HOLE:?}"), &case);
                    let name = format!("{} = {:.90}", place.name, case.replace('\u{7f}', "?"));
                    let call =
                        |number| Call::new(method, target, body.replace(UNIQUE, &format!("u{number}-")));
                    accepted += usize::from(bench.check(&name, call).status < 300);
                }
            }
        }
        assert!(accepted > testkit::effort::cases(100) as usize, "only {accepted} bodies were valid");
    });
}

/// The parser skips what follows the first element beyond a limit, so a handler that accepted such a list would lose data.
#[test]
fn a_list_beyond_its_count_limit_is_rejected_without_being_parsed() {
    isolated(|bench| {
        let ((_, routes), mut limited) = (routes(bench), 0);
        for (method, target, places) in &routes {
            for place in places {
                let Some(limit) = place.schema["maxItems"].as_u64() else { continue };
                // Only `getMany` reads its keys.
                let frame = place.frame.to_string().replace(r#""op":"put""#, r#""op":"getMany""#);
                let element = match place.example.get(0) {
                    Some(example) => example.to_string(),
                    None if place.schema["items"]["type"] == "string" => "\"a\"".to_owned(),
                    None => "{}".to_owned(),
                };
                let list = format!("[{}]", repeat(limit as usize + 2, &element));
                let body = frame.replace(&format!("{HOLE:?}"), &list);
                let status = bench.check(&place.name, |_| Call::new(method, target, body.clone())).status;
                assert_eq!(status, 400, "{method} {target} {}", place.name);
                limited += 1;
            }
        }
        assert!(limited >= 12, "{limited}");
    });
}
