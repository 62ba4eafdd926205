//! Streams under a queue-scoped token.

use super::fixture::{Fixture, scoped_token};
use super::*;

#[test]
fn a_stream_reaches_no_queue_outside_the_scope() {
    let server = Server::with_secret(&[]);
    let post = |scope: &str, route: &str, body: Value| {
        server.call(&scoped_token(scope), &format!("POST /streams/v1/{route}"), &body)
    };
    let query =
        |name, source| json!({"name": name, "source_queue": source, "config_hash": "v1", "reset": true});
    let [mine, theirs] = ["mine", "theirs"].map(|queue| {
        let partition = Fixture::new(&server, queue).partition;
        let id = post(queue, "queries", query(queue, queue)).1["query_id"].take();
        let write = json!({"query_id": id, "partition_id": partition, "state_ops": [{"type": "upsert", "key": "k", "value": 1}]});
        assert_eq!(post(queue, "cycle", write.clone()).1["success"], true);
        write
    });
    assert_eq!(post("mine", "queries", query("theirs", "mine")).0, 403);
    assert_eq!(post("mine", "cycle", theirs.clone()).1["reason"], "query_not_found");
    assert_eq!(post("mine", "state/get", theirs.clone()).1["rows"], json!([]));
    assert_eq!(post("mine", "state/partitions", theirs.clone()).1["partitions"], json!([]));
    let crossed = json!({"query_id": mine["query_id"], "partition_id": theirs["partition_id"]});
    assert_eq!(post("mine", "cycle", crossed).1["reason"], "partition_not_found");
    let claim = json!({"query_id": mine["query_id"], "partition_ids": [theirs["partition_id"]], "consumer_group": "mail"});
    assert_eq!(post("mine", "claim", claim).1["partitions"][0]["status"], "missing");

    let token = scoped_token("mine");
    assert_eq!(server.get(&token, "streams")["streams"].as_array().unwrap().len(), 1);
    assert_eq!(server.ok(&token, "DELETE streams/theirs", &Value::Null)["deleted"], false);
    assert_eq!(post("theirs", "state/get", theirs).1["rows"][0]["value"], 1);
}
