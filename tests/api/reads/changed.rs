//! Partitions that were written to, and the time up to which nothing can appear any more.

use serde_json::{Value, json};
use testkit::api::Api;

use super::{CHANGED, fresh, item};

/// Pages of a queue until there are no more; the names, and the times of the answers.
async fn pass(api: &Api, queue: &str, since: &Value) -> (Vec<String>, Vec<String>) {
    let (mut names, mut times, mut after) = (Vec::new(), Vec::new(), Value::Null);
    loop {
        let entry = json!({"queue": queue, "since": since, "after": after, "limit": 100});
        let answer = api.ask(CHANGED, &json!({ "entries": [entry] })).await;
        assert_eq!(answer["safeTimeDegraded"], false);
        times.push(answer["safeTime"].as_str().unwrap().to_owned());
        let page = &answer["entries"][0];
        let partitions = page["partitions"].as_array().unwrap();
        names.extend(partitions.iter().map(|row| row["name"].as_str().unwrap().to_owned()));
        assert_eq!(page["next"].is_null(), partitions.len() < 100, "there is a next page behind a full one");
        if page["next"].is_null() {
            return (names, times);
        }
        after = page["next"].clone();
    }
}

#[tokio::test]
async fn partitions_come_in_the_order_of_their_creation_over_a_kill() {
    let api = fresh(&["--log-checkpoint-cursor-bytes=1048576"]);
    let names: Vec<String> = (0..250).map(|n| format!("customer-{}", n * 7 % 250)).collect();
    let items: Vec<Value> = names.iter().map(|name| item("q", name, name, &json!(1))).collect();
    api.push_items(json!(items)).await;
    let entry = json!({"queue": "q", "limit": 100});
    let first = api.ask(CHANGED, &json!({ "entries": [entry] })).await;
    assert_eq!(pass(&api, "q", &Value::Null).await.0, names);
    api.daemon.kill();
    api.daemon.restart();
    let (listed, times) = pass(&api, "q", &Value::Null).await;
    assert_eq!(listed, names);
    assert!(times.iter().all(|time| *time == first["safeTime"]), "a start is no write");
    let after = json!({"queue": "q", "after": first["entries"][0]["next"]});
    let rest = api.ask(CHANGED, &json!({ "entries": [after] })).await["entries"][0]["partitions"].take();
    assert_eq!(rest.as_array().unwrap().len(), 150, "a page goes on over a start");
    let row = &rest[0];
    assert_eq!(
        (&row["name"], &row["lastOffset"], &row["logStart"]),
        (&json!(names[100]), &json!(0), &json!(0))
    );
    assert!(row["id"].as_str().unwrap().parse::<u64>().is_ok());
    assert!(row["lastWriteAt"].as_str() <= first["safeTime"].as_str());
}

#[tokio::test]
async fn a_pass_from_the_last_safe_time_misses_no_write() {
    let api = fresh(&[]);
    api.push_items(json!([item("q", "a", "1", &json!(1)), item("q", "b", "2", &json!(1))])).await;
    let empty = json!({"entries": []});
    let safe = api.ask(CHANGED, &empty).await["safeTime"].take();
    assert_eq!(safe.as_str().unwrap().len(), 27, "{safe}");
    assert_eq!(api.ask(CHANGED, &empty).await["safeTime"], safe, "only writes move it");
    api.push_items(json!([item("q", "b", "3", &json!(1)), item("q", "c", "4", &json!(1))])).await;
    let (names, _) = pass(&api, "q", &safe).await;
    assert_eq!(names, ["b", "c"], "the last write at or before it comes again, what is older does not");
    assert_eq!(pass(&api, "q", &json!("2999-12-31T23:59+02:00")).await.0, [""; 0]);
}

#[tokio::test]
async fn a_cursor_that_is_none_is_said_to_be_none() {
    let api = fresh(&[]);
    api.push_items(json!([item("q", "a", "1", &json!(1))])).await;
    for after in ["p|1", "after-", "after--1", "after-99", "after-01", "1"] {
        let entry = json!({"queue": "q", "after": after});
        let answer = api.ask(CHANGED, &json!({ "entries": [entry] })).await;
        assert_eq!(answer["entries"][0]["error"], "BAD_CURSOR", "{after}");
    }
}
