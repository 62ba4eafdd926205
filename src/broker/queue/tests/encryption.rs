//! Pushes that a `configure` overtakes, and the record of which messages need which key.

use std::sync::Arc;

use comb_storage::format::attribute::DeletedEncrypted;
use comb_storage::types::Offset;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::encryption::{KeyId, Keyring};
use crate::protocol::pop::Pop;
use crate::protocol::step::Wait;
use crate::protocol::{BrokerError, PackedMessages, Patch, PushItem, Transaction};
use crate::queue::push::PushWork;
use crate::queue::push::combined::CombinedPush;
use crate::queue::transaction::TransactionWork;
use crate::staging::encryption::DELETED_QUEUES_MAX;
use crate::state::key_ranges::SEARCHED_PER_STEP;
use crate::tests::bench::{Bench, entry_at, named, pinned, pop, span, waiting};
use crate::tests::harness::wait_of;

/// Replaces the keys, as a restart does, and returns the active one.
fn use_keys(bench: &mut Bench, keys: &[u8]) -> Option<KeyId> {
    let text: String = keys.iter().map(|key| format!("{key:064}\n")).collect();
    let keys = Keyring::load(None, Some(text.as_str()).filter(|text| !text.is_empty())).unwrap();
    bench.core.shared.encryption = Arc::default();
    bench.core.shared.encryption.add_keys(&keys).unwrap();
    bench.core.with(|cx, _| cx.open_encryption());
    keys.ids().first().copied()
}

fn encrypt(bench: &mut Bench, enabled: bool) {
    bench.options("q", |change| change.options.encryption_enabled = Patch::Set(enabled));
}

/// The key of each message that a new group can pop from a partition.
fn popped_keys(bench: &mut Bench, partition: &str) -> Vec<Option<KeyId>> {
    let reply = match bench.try_task(Pop { batch: 100, ..named("g", pinned("q", partition)) }) {
        Ok(reply) => reply,
        Err(BrokerError::Encryption(_)) => return Vec::new(),
        other => panic!("{other:?}"),
    };
    let mut decryptor = bench.core.shared.encryption.keys().decryptor();
    let pieces = reply.claims.iter().flat_map(|claim| &claim.pieces);
    let entries =
        pieces.flat_map(|piece| (piece.first.0..=piece.last.0).map(|at| entry_at(piece, Offset(at))));
    let entries = entries.inspect(|entry| assert!(decryptor.entry(entry).unwrap().payload.starts_with(b"1")));
    entries.map(|entry| KeyId::of_payload(entry.payload)).collect()
}

#[test]
fn messages_encoded_before_configure_are_encrypted_when_stored_after_it() {
    let mut bench = Bench::new();
    let key = use_keys(&mut bench, &[1]);
    let [mut compressed, mut repeating] = [(); 2].map(|()| bench.group_of("q", "p", &[10, 20]).0);
    let (single, _) = bench.group_of("q", "p", &[10]);
    compressed.packed = PackedMessages::new(&compressed.items, "plaintext".into(), 100);
    repeating.items.insert(1, PushItem { repeat_of: Some(0), ..repeating.items[0] });
    encrypt(&mut bench, true);
    bench.run_task(PushWork::new(vec![compressed]));
    let transaction = Transaction { pushes: vec![repeating], acks: vec![], required: vec![], steps: vec![] };
    bench.run_task(TransactionWork::new(transaction, &[]));
    bench.run_task(CombinedPush::new(vec![single]));
    assert_eq!(popped_keys(&mut bench, "p"), [key; 5]);
}

#[test]
fn configure_applies_to_the_rest_of_a_suspended_push() {
    let mut bench = Bench::new();
    let key = use_keys(&mut bench, &[1]);
    let groups = (0..1025).map(|n| bench.group_of("q", &n.to_string(), &[1]).0).collect();
    let mut work = PushWork::new(groups);
    assert_eq!(wait_of(bench.core.run_step(&mut work)), Wait::Yield);
    encrypt(&mut bench, true);
    bench.run_task(work);
    assert_eq!([popped_keys(&mut bench, "1023"), popped_keys(&mut bench, "1024")], [[None], [key]]);
}

#[test]
fn a_stored_queue_that_never_had_a_key_rejects_pushes_and_delivers_its_plaintext() {
    let mut bench = Bench::new();
    bench.push("q", "p", 1);
    encrypt(&mut bench, true);
    let mut bench = bench.recover();
    use_keys(&mut bench, &[]);
    let (group, _) = bench.group_of("q", "p", &[10]);
    assert!(matches!(bench.try_task(PushWork::new(vec![group])), Err(BrokerError::Encryption(_))));
    assert_eq!(popped_keys(&mut bench, "p"), [None]);
}

#[test]
fn a_missing_key_blocks_only_its_partitions_and_stages_nothing() {
    let mut bench = Bench::new();
    encrypt(&mut bench, true);
    for (key, partition) in [(1, "a"), (1, "b"), (2, "c")] {
        use_keys(&mut bench, &[key]);
        bench.push("q", partition, 1);
    }
    assert_eq!(bench.spans(pop("q")), span("c", 0, 0));
    let records = bench.records();
    for pop in [pop("q"), waiting(pinned("q", "a")), Pop { auto_ack: true, ..pop("q") }] {
        assert!(matches!(bench.try_task(pop), Err(BrokerError::Encryption(_))));
    }
    assert_eq!(bench.records(), records);
}

#[test]
fn the_search_for_missing_keys_runs_in_slices_and_forgets_only_the_unused_ones() {
    let mut bench = Bench::new();
    encrypt(&mut bench, true);
    let used = use_keys(&mut bench, &[1]).unwrap();
    bench.push("q", "oldest", 1);
    let unused = use_keys(&mut bench, &[2]).unwrap();
    use_keys(&mut bench, &[3]);
    for number in 0..2 * SEARCHED_PER_STEP {
        bench.push("q", &number.to_string(), 1);
    }
    let encryption = Arc::clone(&bench.core.shared.encryption);
    encryption.note_missing(unused, "q");
    assert_eq!(encryption.needed_missing().len(), 2);
    let mut search = bench.core.with(|cx, _| cx.begin_key_review());
    let steps = (1..100).find(|_| bench.core.with(|cx, _| cx.review_missing_keys(&mut search)));
    assert_eq!(steps, Some(5), "two tables of rows, and three slices of partitions");
    assert_eq!(Vec::from_iter(encryption.needed_missing().iter()), [&(used, "q".to_owned())]);
}

#[test]
fn the_oldest_deleted_queue_is_forgotten_at_the_limit() {
    let mut bench = Bench::new();
    use_keys(&mut bench, &[1]);
    for number in 0..=DELETED_QUEUES_MAX {
        bench.options(&number.to_string(), |change| change.options.encryption_enabled = Patch::Set(true));
        bench.delete(&number.to_string());
        bench.pass_us(1);
    }
    assert!(!bench.core.shared.encryption.applies_to("0"));
    let mut bench = bench.recover();
    use_keys(&mut bench, &[1]);
    assert_eq!(bench.core.state.attributes().count::<DeletedEncrypted>(), DELETED_QUEUES_MAX);
    for (queue, is_encrypted) in [("0", false), ("1", true)] {
        bench.push(queue, "p", 1);
        assert_eq!(bench.effective(queue).encryption_enabled, is_encrypted);
    }
    assert_eq!(bench.core.state.attributes().count::<DeletedEncrypted>(), DELETED_QUEUES_MAX - 1);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: testkit::effort::cases(64), rng_seed: RngSeed::Fixed(29), failure_persistence: None, ..ProptestConfig::default() })]

    /// Key 0 stands for plaintext.
    #[test]
    fn pops_stop_exactly_at_the_first_missing_key(
        pushes in prop::collection::vec((0..4_u8, 0..2_usize, 1..4_usize), 1..20),
        loaded in prop::collection::vec(1..4_u8, 0..4),
    ) {
        let (mut bench, mut stored) = (Bench::new(), [Vec::new(), Vec::new()]);
        for (key, partition, count) in pushes {
            let id = use_keys(&mut bench, &[key]).filter(|_| key != 0);
            encrypt(&mut bench, key != 0);
            bench.push("q", &partition.to_string(), count);
            stored[partition].extend(vec![(key, id); count]);
        }
        let mut bench = bench.recover();
        use_keys(&mut bench, &loaded);
        let mut counts = std::collections::BTreeMap::new();
        stored.iter().flatten().filter_map(|(_, id)| *id).for_each(|id| *counts.entry((id, "q")).or_default() += 1);
        prop_assert_eq!(bench.core.state.encrypted_messages(), counts);
        for (partition, stored) in stored.iter().enumerate() {
            let readable = stored.iter().take_while(|(key, _)| *key == 0 || loaded.contains(key));
            let expected: Vec<_> = readable.map(|(_, id)| *id).collect();
            prop_assert_eq!(popped_keys(&mut bench, &partition.to_string()), expected);
        }
    }
}
