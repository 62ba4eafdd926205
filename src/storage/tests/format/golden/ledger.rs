//! One record of every kind of the ledger, by the name of its fixture.

use std::sync::Arc;

use comb_storage::format::contract::{Attempts, Boundary, Contract, Order, Route};
use comb_storage::format::delta::{Delta, PartitionDef};
use comb_storage::format::ledger::{
    Attempt, ContractDef, Delivery, Effect, Evidence, LeaseUse, LedgerDelta, Operation, Owner, Place,
    Settlement, Times,
};
use comb_storage::types::{GroupId, Offset, OperationId, PartitionId, QueueId, WallTime};
use smallvec::smallvec;

use super::{CREATED, LEASE, LOGGED, SETTLED};

const OPERATION: OperationId = OperationId(0x5f3a_1b2c_3d4e_4f60_8172_8394_a5b6_c7d8);

fn evidence(result: &str) -> Evidence {
    Evidence {
        result: result.into(),
        source: "payments".into(),
        observed: CREATED,
        recorded: WallTime(CREATED.0 + 7),
    }
}

/// One that nobody has begun.
fn received() -> Operation {
    Operation {
        id: OPERATION,
        queue: QueueId(7),
        group: GroupId(300),
        version: 1,
        fingerprint: [0xab; 32],
        conflicting: false,
        fence: 0,
        effect: Effect::None,
        settlement: Settlement::Open,
        owner: None,
        attempt: None,
        attempts: 0,
        failures: 0,
        handoff: None,
        evidence: None,
        deliveries: smallvec![Delivery {
            partition: PartitionId(70_000),
            offset: Offset(10),
            count: 1,
            lease: LEASE,
            place: Place::Waiting,
        }],
        lane: None,
        horizon_seconds: 604_800,
        reason: "".into(),
        times: Times { received: CREATED, ..Times::default() },
        ..Operation::default()
    }
}

/// Three that were proven together.
fn alike() -> Vec<Arc<Operation>> {
    let one = |number: u8, offset, result: &str| {
        let mut operation = received();
        (operation.id, operation.fingerprint) = (OperationId(OPERATION.0 + u128::from(number)), [number; 32]);
        (operation.effect, operation.evidence) = (Effect::Confirmed, Some(evidence(result)));
        operation.deliveries.iter_mut().for_each(|delivery| delivery.offset = Offset(offset));
        Arc::new(operation)
    };
    vec![one(1, 10, "ch_1"), one(2, 11, "größer"), one(3, 300, "")]
}

/// One with everything that an operation can have.
fn eventful() -> Operation {
    let aside = Delivery {
        partition: PartitionId(70_000),
        offset: Offset(10),
        count: 2,
        lease: SETTLED,
        place: Place::Aside,
    };
    let mut operation = Operation {
        conflicting: true,
        fence: 3 << 32,
        effect: Effect::Confirmed,
        settlement: Settlement::ByLane,
        owner: Some(Owner::Lease(LEASE)),
        attempt: Some(Attempt {
            id: "charge-1".into(),
            fence: 3 << 32,
            opened: CREATED,
            call_before: LOGGED,
        }),
        attempts: 2,
        failures: 1,
        handoff: Some("outbox/4711".into()),
        evidence: Some(evidence("ch_1")),
        deliveries: smallvec![
            aside,
            Delivery { partition: PartitionId(70_001), offset: Offset(0), place: Place::Passed, ..aside },
        ],
        lane: Some(PartitionId(70_001)),
        reason: "größe".into(),
        times: Times { received: CREATED, reserved: CREATED, effect: CREATED, settled: CREATED },
        ..received()
    };
    operation.doubt.edit().contrary_results.edit().push(evidence("ch_2"));
    operation.trail.edit().decided_by = "on-call".into();
    operation
}

fn contract() -> Contract {
    Contract {
        scope: "shop/payments".to_owned(),
        key: Some("/order/id".to_owned()),
        fingerprint_version: 2,
        fingerprint_fields: vec!["/order/id".to_owned(), "/total".to_owned()],
        required_effect: "the card is charged once".to_owned(),
        evidence_source: "payments".to_owned(),
        require_result: true,
        attempts: Attempts::Optional,
        attempt_max_seconds: 60,
        boundary: Boundary::Handoff,
        lease_extensions_max: Some(0),
        lease_total_seconds_max: None,
        require_progress: true,
        retryable_reasons: Some(vec!["busy".to_owned()]),
        terminal_after: 4,
        terminal_route: Route::Park,
        reconciler: "on-call".to_owned(),
        lookup: "GET /charges?key=".to_owned(),
        unknown_order: Order::Park,
        unknown_max_seconds: 3600,
        provider_dedup_seconds: 86_400,
        horizon_seconds: 604_800,
        retention_overrides: true,
        forbidden: vec!["/card".to_owned()],
        value_bytes_max: 256,
        ..Contract::default()
    }
}

pub(super) fn deltas() -> Vec<(&'static str, Delta<'static>)> {
    let (partition, group, time) = (PartitionId(70_000), GroupId(300), CREATED);
    let lane = PartitionDef {
        partition: PartitionId(70_001),
        queue: QueueId(7),
        name: "eu-west",
        dead_letters_of: None,
        lane_of: Some(group),
        next: Offset(1),
        start: Offset(0),
        last_created: CREATED,
        last_logged: LOGGED,
        created: CREATED,
    };
    let relay = Operation { effect: Effect::Attempted, owner: Some(Owner::Until(LOGGED)), ..received() };
    let def = |version, contract| {
        LedgerDelta::Contract(ContractDef {
            group,
            version,
            changed: time,
            since: LEASE,
            contract: Arc::new(contract),
        })
    };
    let ledger = vec![
        ("ledger_operation", LedgerDelta::Operation(Arc::new(received()))),
        ("ledger_operation_relay", LedgerDelta::Operation(Arc::new(relay))),
        ("ledger_operation_full", LedgerDelta::Operation(Arc::new(eventful()))),
        ("ledger_alike", LedgerDelta::Alike(alike())),
        ("ledger_forgotten", LedgerDelta::Forgotten(OPERATION)),
        ("ledger_contract_default", def(1, Contract::default())),
        ("ledger_contract", def(2, contract())),
        ("ledger_contract_deleted", LedgerDelta::ContractDeleted(group)),
        ("ledger_passed", LedgerDelta::Passed { partition, group, next: Offset(11), time }),
        ("ledger_lease_ended", LedgerDelta::LeaseEnded { partition, group, lease: LEASE, time }),
        (
            "ledger_lease_use",
            LedgerDelta::LeaseUse(LeaseUse { lease: LEASE, extensions: 3, extended: CREATED }),
        ),
        ("ledger_floor", LedgerDelta::Floor { partition, group, offset: Offset(11) }),
    ];
    let ledger = ledger.into_iter().map(|(name, delta)| (name, Delta::Ledger(delta)));
    ledger.chain([("delta_partition_lane", Delta::Partition(lane))]).collect()
}
