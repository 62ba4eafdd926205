//! What a client compressed is stored and handed out as it came, and is the same messages in every form.

use std::path::PathBuf;
use std::sync::Arc;

use serde_json::{Value, json};
use testkit::api::Api;
use testkit::frames::{FRAMES, Group, decode_records, packed, push, section, transaction};
use testkit::{Daemon, SMALL_FILES, unique};

use super::pop::{ack_all, both, pop};
use super::{pushed, send, texts};

/// A message that owns its texts.
type Message = (u128, String, String);

/// Messages of half a kilobyte, every one different, of which compression leaves about a fifth.
fn messages(count: usize) -> Vec<Message> {
    let one = |n| {
        let id = uuid::Uuid::now_v7().as_u128();
        let data = json!({"n": n, "text": format!("{:x} ", id ^ 0x5555).repeat(14)});
        (id, format!("t{n}-{id:x}"), data.to_string())
    };
    (0..count).map(one).collect()
}

fn group<'a>(queue: &'a str, partition: &'a str, messages: &'a [Message]) -> Group<'a> {
    (queue, partition, messages.iter().map(|(id, own, data)| (*id, &own[..], &data[..])).collect())
}

/// The zstd frame in which a push carries its only group.
fn frame_of(group: &Group<'_>) -> Vec<u8> {
    let section = section(FRAMES, std::slice::from_ref(group));
    let names = 4 + 2 + group.0.len() + 2 + group.1.len() + 4 + 4;
    section[names..].to_vec()
}

/// The segment and the position at which these bytes stand.
fn stored_at(daemon: &Daemon, bytes: &[u8]) -> Option<(PathBuf, usize)> {
    // Until a small frame reaches its segment, only a cursor file has it.
    let folders = ["segments", "cursors"].map(|name| std::fs::read_dir(daemon.data().join(name)).unwrap());
    folders.into_iter().flatten().find_map(|file| {
        let path = file.unwrap().path();
        let contents = std::fs::read(&path).ok()?;
        let at = memchr::memmem::find(&contents, bytes)?;
        Some((path, at))
    })
}

fn data(messages: &[Message]) -> Vec<Value> {
    messages.iter().map(|(.., data)| serde_json::from_str(data).unwrap()).collect()
}

fn popped_data(answer: &Value) -> Vec<Value> {
    answer["messages"].as_array().unwrap().iter().map(|message| message["data"].clone()).collect()
}

#[tokio::test]
async fn an_id_that_a_frame_has_too_is_acknowledged_where_it_came_first() {
    let api = Api::of(Arc::new(Daemon::start(SMALL_FILES)));
    let queue = unique("repeated");
    api.configure(&queue, json!({"dedupWindowSeconds": 0})).await;
    let messages = messages(50);
    pushed(&api, push(FRAMES, &[group(&queue, "p", &messages)])).await;
    let again = &messages[0].1;
    let item = json!({"queue": queue, "partition": "p", "payload": 1, "transactionId": again});
    assert_eq!(api.post("/api/v1/push", &json!({"items": [item]})).await.status, 201);
    let popped = pop(&api, &queue, "g", "&frames=true&batch=100").await;
    assert_eq!(popped["messages"].as_array().unwrap().len(), 51);
    let message = &popped["messages"][0];
    let ack = json!({
        "consumerGroup": "g", "transactionId": again, "partitionId": message["partitionId"], "leaseId": popped["leaseId"],
    });
    let verdicts = api.ack("/api/v1/ack", &ack).await;
    assert!(
        verdicts[0].success && !verdicts[0].lease_released,
        "fifty messages were never acknowledged: {verdicts:?}"
    );
}

#[tokio::test]
async fn a_compressed_group_is_stored_and_delivered_as_it_came() {
    let api = Api::of(Arc::new(Daemon::start(SMALL_FILES)));
    for in_transaction in [false, true] {
        let queue = unique("packed");
        let messages = messages(50);
        let group = group(&queue, "p", &messages);
        if in_transaction {
            let (status, json) =
                send(&api, "/api/v1/transaction", transaction(0, "", std::slice::from_ref(&group))).await;
            assert_eq!((status, &json["success"]), (200, &json!(true)), "{json}");
        } else {
            pushed(&api, push(FRAMES, std::slice::from_ref(&group))).await;
        }
        let frame = frame_of(&group);
        assert!(stored_at(&api.daemon, &frame).is_some());
        let path = format!("/api/v1/pop/queue/{queue}?consumerGroup=raw&subscriptionMode=all&frames=true");
        let (.., bytes) = api.get_bytes(&path).await;
        assert!(bytes.windows(frame.len()).any(|window| window == frame));
        assert_eq!(decode_records(&bytes).1, [1]);
        assert_eq!(popped_data(&both(&api, &queue, "").await), data(&messages));
    }
}

#[tokio::test]
async fn parts_of_a_compressed_group_are_the_same_in_both_forms() {
    let api = Api::shared();
    let queue = unique("parts");
    let messages = messages(100);
    pushed(&api, push(FRAMES, &[group(&queue, "p", &messages)])).await;
    let mut read = Vec::new();
    // A small part is inflated here; most of the group is handed out as all of it.
    for (batch, codec) in [(1, 0), (9, 0), (50, 1), (39, 0), (7, 0)] {
        let more = format!("&batch={batch}");
        let path =
            format!("/api/v1/pop/queue/{queue}?consumerGroup=c&subscriptionMode=all&frames=true{more}");
        let (answer, codecs) = decode_records(&api.get_bytes(&path).await.2);
        assert_eq!(codecs, [codec], "{batch}");
        ack_all(&api, &answer, "c").await;
        let answer = both(&api, &queue, &more).await;
        ack_all(&api, &answer, "j").await;
        ack_all(&api, &answer, "f").await;
        read.extend(popped_data(&answer));
    }
    assert_eq!(read, data(&messages));
}

#[tokio::test]
async fn what_has_to_change_is_stored_as_entries() {
    let api = Api::of(Arc::new(Daemon::start(SMALL_FILES)));
    let mut fresh = messages(60);
    let known = fresh.split_off(40);
    let spaced: Vec<Message> =
        messages(20).into_iter().map(|(id, own, data)| (id, own, format!(" {data}\n"))).collect();
    let nameless: Vec<Message> =
        messages(20).into_iter().map(|(id, _, data)| (id, String::new(), data)).collect();
    let twice = [&messages(20)[..], &known[..1], &known[..1]].concat();
    let tiny: Vec<Message> = vec![(1, "a".to_owned(), "1".to_owned())];
    for (case, sent, expected) in [
        ("some are duplicates", [&fresh[..], &known[..]].concat(), [&known[..], &fresh[..]].concat()),
        ("white space", spaced.clone(), spaced),
        ("no transaction ids", nameless.clone(), nameless),
        ("one is there twice", twice.clone(), twice[..21].to_vec()),
        ("nothing to gain", tiny.clone(), tiny),
    ] {
        let queue = unique("changed");
        if case == "some are duplicates" {
            pushed(&api, push(FRAMES, &[group(&queue, "p", &known)])).await;
        }
        let sent = group(&queue, "p", &sent);
        let answer = pushed(&api, push(FRAMES, std::slice::from_ref(&sent))).await;
        assert_eq!(answer.as_array().unwrap().len(), sent.2.len());
        assert!(stored_at(&api.daemon, &frame_of(&sent)).is_none(), "{case}");
        let popped = both(&api, &queue, "").await;
        assert_eq!(popped_data(&popped), data(&expected), "{case}");
        for (message, (id, own, _)) in popped["messages"].as_array().unwrap().iter().zip(&expected) {
            let id = uuid::Uuid::from_u128(*id).to_string();
            assert_eq!(message["transactionId"], if own.is_empty() { &id[..] } else { own }, "{case}");
            assert_eq!(message["id"], id, "{case}");
        }
    }
    // Two groups of one partition in a request are one run, in the order of the request.
    let queue = unique("changed");
    let (one, two, other) = (messages(20), messages(20), messages(20));
    let groups = [group(&queue, "p", &one), group(&queue, "q", &other), group(&queue, "p", &two)];
    pushed(&api, push(FRAMES, &groups)).await;
    let there = groups.each_ref().map(|group| stored_at(&api.daemon, &frame_of(group)).is_some());
    assert_eq!(there, [false, true, false]);
    let popped = pop(&api, &queue, "g", "&partitions=1&batch=40").await;
    assert_eq!(popped_data(&popped), data(&[one, two].concat()));
}

#[tokio::test]
async fn a_frame_that_some_clients_cannot_read_is_not_handed_out() {
    let api = Api::of(Arc::new(Daemon::start(SMALL_FILES)));
    let messages = messages(50);
    let group = group("q", "", &messages);
    let mut frame = frame_of(&group);
    assert_eq!(frame[4] & 0x20, 0x20, "its window is what it holds");
    // The same frame with a window of a gigabyte, which a decoder that reads a stream does not allocate.
    frame[4] &= !0x20;
    frame.insert(5, (30 - 10) << 3);
    assert!(zstd::stream::decode_all(&frame[..]).is_err());
    pushed(&api, packed("q", 50, &frame)).await;
    assert!(stored_at(&api.daemon, &frame).is_none());
    assert_eq!(popped_data(&both(&api, "q", "").await), data(&messages));
}

#[tokio::test]
async fn a_repeated_compressed_group_is_all_duplicates() {
    let api = Api::shared();
    let queue = unique("again");
    let messages = messages(30);
    let body = push(FRAMES, &[group(&queue, "p", &messages)]);
    let first = pushed(&api, body.clone()).await;
    let again = pushed(&api, body).await;
    assert_eq!(texts(&again, "status"), ["duplicate"; 30]);
    assert_eq!(texts(&again, "message_id"), texts(&first, "message_id"));
    assert_eq!(popped_data(&both(&api, &queue, "&batch=100").await).len(), 30);
}

/// Pops what is left, and has the message at an offset filed as a dead letter.
async fn file(api: &Api, offset: usize, all: &[Message]) {
    let popped = pop(api, "q", "j", "&batch=100").await;
    let (id, own, _) = &all[offset];
    let body = json!({"consumerGroup": "j", "partitionId": popped["partitionId"], "leaseId": popped["leaseId"],
        "transactionId": own, "status": "dlq"});
    let verdict = &api.ack("/api/v1/ack", &body).await[0];
    assert!(verdict.success && verdict.dlq, "{verdict:?}");
    let letter = &api.dead_letters("q", None).await[0];
    assert_eq!((&letter.transaction_id, &letter.data), (own, &data(&all[offset..=offset])[0]));
    assert_eq!(letter.rest["messageId"], uuid::Uuid::from_u128(*id).to_string());
}

#[tokio::test]
async fn dead_letters_come_out_of_compressed_groups() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let api = Api::of(Arc::clone(&daemon));
    let messages = messages(60);
    pushed(&api, push(FRAMES, &[group("q", "p", &messages)])).await;
    file(&api, 0, &messages).await;
    file(&api, 20, &messages).await;
    daemon.kill();
    daemon.restart();
    // Nothing is in memory now.
    file(&api, 21, &messages).await;
    file(&api, 59, &messages).await;
    assert_eq!(api.dead_letters("q", None).await.len(), 4);
    assert!(pop(&api, "q", "j", "").await.is_null());
}

#[tokio::test]
async fn compressed_groups_survive_kills_and_come_from_sealed_segments() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let api = Api::of(Arc::clone(&daemon));
    let all: Vec<Vec<Message>> = (0..30).map(|_| messages(900)).collect();
    for (n, messages) in all.iter().enumerate() {
        pushed(&api, push(FRAMES, &[group("q", &format!("p{}", n % 2), messages)])).await;
        if n % 10 == 9 {
            daemon.kill();
            daemon.restart();
        }
    }
    assert!(std::fs::read_dir(daemon.data().join("segments")).unwrap().count() > 4, "some are sealed");
    for lane in 0..2 {
        let expected: Vec<Message> = all.iter().skip(lane).step_by(2).flatten().cloned().collect();
        let mut read = Vec::new();
        while read.len() < expected.len() {
            let path = format!("/api/v1/pop/queue/q/partition/p{lane}?batch=3500&autoAck=true&frames=true");
            let (answer, codecs) = decode_records(&api.get_bytes(&path).await.2);
            assert!(codecs.contains(&1));
            read.extend(popped_data(&answer));
        }
        assert_eq!(read, data(&expected));
        let again = pushed(&api, push(FRAMES, &[group("q", &format!("p{lane}"), &all[lane])])).await;
        assert_eq!(texts(&again, "status"), ["duplicate"; 900]);
    }
}

#[tokio::test]
async fn damage_in_a_compressed_group_is_an_error_that_names_its_place() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let api = Api::of(Arc::clone(&daemon));
    let hurt = messages(50);
    let hurt = group("hurt", "p", &hurt);
    pushed(&api, push(FRAMES, std::slice::from_ref(&hurt))).await;
    // Enough behind it that it is neither in the segment that is written nor in memory.
    for _ in 0..30 {
        pushed(&api, push(FRAMES, &[group("well", "p", &messages(700))])).await;
    }
    let frame = frame_of(&hurt);
    let (path, at) = stored_at(&daemon, &frame).unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[at + frame.len() / 2] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    for more in ["", "frames=true", "batch=1&frames=true"] {
        let answer = api.get(&format!("/api/v1/pop/queue/hurt?{more}")).await;
        let name = path.file_name().unwrap().to_str().unwrap();
        assert_eq!(answer.status, 500, "{answer:?}");
        assert!(answer.text.contains(name) && answer.text.contains("position"), "{answer:?}");
    }
    assert_eq!(popped_data(&pop(&api, "well", "g", "&batch=700&frames=true").await).len(), 700);
}

#[tokio::test]
async fn an_answer_is_bounded_by_what_its_messages_inflate_to() {
    let daemon = Arc::new(Daemon::start(&[
        "--limits-pop-bytes-max=1048576",
        "--log-segment-bytes=4194304",
        "--limits-atomic-group-bytes=1048576",
    ]));
    let api = Api::of(daemon);
    let text = format!("\"{}\"", "1".repeat(300_000));
    for n in 0..20 {
        let message = [(uuid::Uuid::now_v7().as_u128(), format!("t{n}"), text.clone())];
        let group = group("q", "p", &message);
        pushed(&api, push(FRAMES, std::slice::from_ref(&group))).await;
        assert!(stored_at(&api.daemon, &frame_of(&group)).is_some());
    }
    for _ in 0..6 {
        assert_eq!(popped_data(&both(&api, "q", "&batch=100&autoAck=true").await).len(), 3);
    }
}
