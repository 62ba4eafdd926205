//! A scoped token works on its own queues, and neither changes nor reveals the others.

use testkit::frames;

use super::fixture::{Fixture, owner_token, scoped_token, text};
use super::*;

fn two_queues() -> (Server, Fixture, Fixture, String) {
    let server = Server::with_secret(&[]);
    let [theirs, mine] = ["theirs", "mine"].map(|queue| Fixture::new(&server, queue));
    (server, mine, theirs, scoped_token("mine*"))
}

fn push(server: &Server, queues: &[String]) {
    let items: Value = queues.iter().map(|queue| json!({"queue": queue, "payload": queue})).collect();
    server.ok(&owner_token(), "POST push", &json!({"items": items}));
}

fn payloads(popped: &Value) -> Vec<String> {
    popped["messages"].as_array().into_iter().flatten().map(|message| text(&message["data"])).collect()
}

#[test]
fn lists_and_totals_cover_only_the_scope() {
    let (server, _, _, token) = two_queues();
    for path in [
        "resources/queues",
        "resources/partitions",
        "status/queues",
        "consumer-groups",
        "consumer-groups/audit",
        "consumer-groups/lagging?minLagSeconds=0",
        "messages",
        "dlq?transactionId=order-4711",
        "contracts",
        "operations",
        "operations?key=order-4711",
        "operations?transactionId=order-4711",
        "console/queues",
        "console/groups",
        "console/dead-letters",
        "traces/names",
        "traces/by-name/shared?limit=1",
        "analytics/queue-ops",
        "analytics/queue-lag",
        "/metrics/prometheus?by=queue",
    ] {
        let shown = server.get(&token, path).to_string();
        assert!(shown.contains("mine") && !shown.contains("theirs"), "{path}: {shown}");
        assert!(server.get(&owner_token(), path).to_string().contains("theirs"), "{path}");
    }
    for (path, pointer) in [
        ("resources/overview", "/messages/total"),
        ("status", "/workers/0/pushMessages"),
        ("status", "/deadLetterQueue/total"),
        ("dlq", "/total"),
        ("dlq?consumerGroup=mail", "/total"),
        ("traces/by-name/shared?offset=1", "/total"),
    ] {
        let totals = [&token, &owner_token()]
            .map(|token| server.get(token, path).pointer(pointer).and_then(Value::as_u64));
        assert_eq!(totals, [Some(1), Some(2)], "{path} {pointer}");
    }
    let rate =
        server.get(&scoped_token("none"), "resources/overview")["throughput"]["ingestedPerSecond"].as_f64();
    assert_eq!(rate.unwrap_or_default(), 0.0);
}

#[test]
fn an_id_of_another_queue_is_like_an_unknown_one() {
    let (server, mine, theirs, token) = two_queues();
    let responses = |target: &Fixture| {
        let Fixture { partition, lease, letter, operation, .. } = target;
        let id = text(&operation["id"]);
        let attempt = json!([{"operationId": id, "step": "attempt", "attemptId": "1", "fence": operation["fence"], "ownerToken": operation["ownerToken"]}]);
        let own_push = json!([{"type": "push", "items": [{"queue": "mine", "payload": 1}]}]);
        [
            (format!("GET messages/{partition}/order-4711"), Value::Null),
            (format!("POST lease/{lease}/extend"), json!({"seconds": 7200})),
            ("POST transaction".to_owned(), json!({"operations": own_push, "requiredLeases": [lease]})),
            ("POST transaction".to_owned(), json!({"operations": [target.ack()]})),
            ("POST transaction".to_owned(), json!({"operations": own_push, "steps": attempt})),
            ("POST ack".to_owned(), target.ack()),
            (
                "POST ack-and-pop/queue/mine?consumerGroup=audit".to_owned(),
                json!({"steps": attempt, "acknowledgments": [target.ack()], "pop": false}),
            ),
            (
                format!("POST operations/{id}/heartbeat"),
                json!({"fence": operation["fence"], "ownerToken": operation["ownerToken"]}),
            ),
            ("POST operations/batch".to_owned(), json!({"steps": attempt})),
            (format!("POST operations/{id}/terminate"), json!({"by": "payments", "reason": "test"})),
            (format!("GET operations/{id}/statement"), Value::Null),
            (format!("POST dlq/{letter}/replay"), json!({"queue": "mine"})),
            (
                "POST traces".to_owned(),
                json!({"partitionId": partition, "transactionId": "order-4711", "data": {}}),
            ),
            (format!("GET traces/{partition}/order-4711"), Value::Null),
        ]
        .map(|(request, body)| {
            let (status, mut response) = server.call(&token, &request, &body);
            response.as_object_mut().map(|response| response.remove("transactionId"));
            (request, status, response)
        })
    };
    let (before, foreign) = (theirs.snapshot(&server), responses(&theirs));
    assert_eq!(theirs.snapshot(&server), before);
    assert_eq!(server.get(&owner_token(), "status?queue=theirs")["errors"]["ackRefused"], 0);
    assert_eq!(
        server.call(&token, &format!("POST dlq/{}/replay", mine.letter), &json!({"queue": " theirs"})).0,
        403
    );
    for (request, status, response) in responses(&mine) {
        assert!(status < 300 && !response.to_string().contains("\"success\":false"), "{request}: {response}");
    }
    server.ok(&owner_token(), "DELETE resources/queues/theirs?force=true", &Value::Null);
    assert_eq!(responses(&theirs), foreign);
    let settled = server.get(&token, "operations?settled=true").to_string();
    assert!(settled.contains("mine") && !settled.contains(&text(&theirs.operation["id"])), "{settled}");
}

#[test]
fn a_change_to_a_whole_group_stays_in_the_scope() {
    let (server, _, theirs, token) = two_queues();
    let before = theirs.snapshot(&server);
    let moved = server.ok(
        &token,
        "POST consumer-groups/audit/subscription",
        &json!({"subscriptionTimestamp": "2020-01-01T00:00:00Z"}),
    );
    let deleted = server.ok(&token, "DELETE consumer-groups/billing?force=true", &Value::Null);
    assert!(
        moved["rowsUpdated"] == 1
            && deleted["deletedPartitions"] == 1
            && !deleted.to_string().contains("theirs")
    );
    assert_eq!(theirs.snapshot(&server), before);
}

#[test]
fn every_form_of_push_checks_all_queues_and_stores_the_subject() {
    let (server, token) = (Server::with_secret(&[]), scoped_token("mine"));
    let compressible = format!("{:?}", "x".repeat(4000));
    for (second, is_allowed) in [("theirs", false), ("mine", true)] {
        let groups =
            |id| [("mine", "a", vec![(1, id, &*compressible)]), (second, "b", vec![(2, id, &*compressible)])];
        let items =
            ["mine", second].map(|queue| json!({"queue": queue, "payload": 1, "producerSub": "forged"}));
        for (request, body) in [
            ("POST push", json!({"items": items}).to_string().into_bytes()),
            ("POST push", frames::push(frames::ZSTD | frames::IDS, &groups("zstd"))),
            ("POST push", frames::push(frames::FRAMES, &groups("frames"))),
            ("POST transaction", frames::transaction(0, r#"{"operations":[]}"#, &groups("binary"))),
            (
                "POST transaction",
                json!({"operations": [{"type": "push", "items": items}]}).to_string().into_bytes(),
            ),
        ] {
            let (status, response) = server.send(&token, request, body);
            assert!(if is_allowed { status < 300 } else { status == 403 }, "{request}: {status} {response}");
        }
    }
    server.daemon.kill();
    server.daemon.restart();
    let popped = server.get(&token, "pop/queue/mine?partitions=8&batch=100");
    let producers: Vec<String> =
        popped["messages"].as_array().unwrap().iter().map(|message| text(&message["producerSub"])).collect();
    assert_eq!(producers, ["payments"; 10]);
}

/// Above 32 queues, a namespace is served from an index.
#[test]
fn discovery_pops_of_one_group_keep_to_their_scopes() {
    let server = Server::with_secret(&[]);
    for (namespace, count) in [("narrow", 1), ("wide", 20)] {
        let queues = |team: &str| {
            (0..count).map(|number| format!("{namespace}.{team}.{number:02}")).collect::<Vec<_>>()
        };
        let pop = |team: &str, wait: bool| {
            let path = format!(
                "pop?namespace={namespace}&consumerGroup=g&autoAck=true&partitions=64&batch=100&wait={wait}&timeout=25000"
            );
            let mut found = payloads(&server.get(&scoped_token(&format!("*.{team}.*")), &path));
            found.sort();
            found
        };
        // The group subscribes before the queues exist, and still gets their first messages after a crash.
        assert!(pop("a", false).is_empty() && pop("b", false).is_empty());
        push(&server, &[queues("c"), queues("b"), queues("a")].concat());
        server.daemon.kill();
        server.daemon.restart();
        assert_eq!((pop("a", false), pop("b", false)), (queues("a"), queues("b")));

        // An earlier poll with another scope neither takes the message nor delays it.
        std::thread::scope(|threads| {
            let polls = [("a", 1), ("b", 2)].map(|(team, parked)| {
                let poll = threads.spawn(move || pop(team, true));
                let (admin, sample) = (token(admin_claims()), format!("\nqueen_long_polls {parked}.0\n"));
                eventually(|| server.get(&admin, "/metrics/prometheus").as_str().unwrap().contains(&sample));
                (format!("{namespace}.{team}.new"), poll)
            });
            for (queue, poll) in polls.into_iter().rev() {
                push(&server, &[format!("{namespace}.c.new"), queue.clone()]);
                assert_eq!(poll.join().unwrap(), [queue]);
            }
        });
    }
    assert_eq!(server.get(&scoped_token("*.c.*"), "consumer-groups"), json!([]));
}

#[test]
fn pushes_that_arrive_together_keep_their_own_scope_and_subject() {
    let server = Server::with_secret(&[]);
    let callers = [owner_token(), scoped_token("mine"), token(json!({"sub": "sam", "role": "admin"}))];
    let body = |n: usize| json!({"items": [{"queue": "theirs", "payload": n % 3}]}).to_string();
    let request = |n: usize| (format!("Authorization: Bearer {}\r\n", callers[n % 3]), body(n));
    let responses =
        crate::single_pushes::push_together(&server.daemon, &Vec::from_iter((0..60).map(request)));
    assert_eq!(Vec::from_iter(responses.iter().map(|(status, _)| *status)), [201, 403, 201].repeat(20));
    let popped = server.get(&owner_token(), "pop/queue/theirs?batch=100");
    let messages = popped["messages"].as_array().unwrap();
    assert_eq!(messages.len(), 40);
    for message in messages {
        assert_eq!(message["producerSub"], if message["data"] == 0 { "olga" } else { "sam" });
    }
}

#[test]
fn traces_of_a_partition_on_disk_can_be_read_with_a_scope() {
    let (server, owner) = (Server::with_secret(&["--memory-partitions=2"]), owner_token());
    let items: Value =
        (0..24).map(|n| json!({"queue": "mine", "partition": format!("p{n}"), "payload": n})).collect();
    server.ok(&owner, "POST push", &json!({"items": items}));
    let listed = server.get(&owner, "resources/partitions");
    eventually(|| {
        let metrics = text(&server.get(&owner, "/metrics/prometheus"));
        let stored = metrics.lines().find_map(|line| line.strip_prefix("queen_stored_partitions"));
        stored.and_then(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok()) >= Some(20.0)
    });
    for token in ["mine*", "theirs*"].map(scoped_token) {
        for partition in listed["partitions"].as_array().unwrap() {
            server.get(&token, &format!("traces/{}/any", text(&partition["id"])));
        }
    }
}
