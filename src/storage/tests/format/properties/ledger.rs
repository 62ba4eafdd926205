//! Records of the ledger of every form.

use std::sync::Arc;

use comb_storage::format::contract::{Attempts, Boundary, Contract, Order, Route};
use comb_storage::format::ledger::{
    Attempt, ContractDef, Delivery, Effect, Evidence, LeaseUse, LedgerDelta, Operation, Owner, Place,
    Settlement, Times,
};
use comb_storage::types::{GroupId, LeaseId, LogTime, Offset, OperationId, PartitionId, QueueId, WallTime};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use smallvec::smallvec;

use super::strategies::{number, small, text};

prop_compose! {
    fn evidence()(result in text(), source in text(), observed in number(), recorded in number()) -> Evidence {
        Evidence { result: result.into(), source: source.into(), observed: WallTime(observed), recorded: WallTime(recorded) }
    }
}

prop_compose! {
    fn delivery()(
        partition in number(), offset in number(), count in small(), lease in any::<u128>(),
        place in select(vec![Place::Waiting, Place::Aside, Place::Passed]),
    ) -> Delivery {
        Delivery { partition: PartitionId(partition), offset: Offset(offset), count, lease: LeaseId(lease), place }
    }
}

fn owner() -> impl Strategy<Value = Owner> {
    prop_oneof![
        any::<u128>().prop_map(|lease| Owner::Lease(LeaseId(lease))),
        number().prop_map(|expires| Owner::Until(LogTime(expires))),
    ]
}

prop_compose! {
    fn attempt()(id in text(), n in vec(number(), 3)) -> Attempt {
        Attempt { id: id.into(), fence: n[0], opened: WallTime(n[1]), call_before: LogTime(n[2]) }
    }
}

prop_compose! {
    fn operation()(
        id in any::<u128>(), n in vec(number(), 7), small in [small(), small(), small(), small()], fingerprint in any::<[u8; 32]>(),
        conflicting in any::<bool>(), owner in option::of(owner()), attempt in option::of(attempt()),
        effect in select(vec![
            Effect::None, Effect::Owned, Effect::Pending, Effect::Attempted, Effect::Unknown, Effect::Confirmed,
        ]),
        settlement in select(vec![
            Settlement::Open, Settlement::Intended, Settlement::Acknowledged, Settlement::ByLane, Settlement::Terminal,
        ]),
        texts in (option::of(text()), text(), text()), known in (option::of(evidence()).boxed(), vec(evidence(), 0..3).boxed()),
        places in (vec(delivery(), 0..3), option::of(number())),
    ) -> Operation {
        let mut operation = Operation {
            id: OperationId(id),
            queue: QueueId(n[0]),
            group: GroupId(n[1]),
            version: small[0],
            fingerprint,
            conflicting,
            fence: n[2],
            effect,
            settlement,
            owner,
            attempt,
            attempts: small[1],
            failures: small[2],
            handoff: texts.0.map(Into::into),
            evidence: known.0,
            deliveries: places.0.into(),
            lane: places.1.map(PartitionId),
            horizon_seconds: small[3],
            reason: texts.1.into(),
            times: Times {
                received: WallTime(n[3]),
                reserved: WallTime(n[4]),
                effect: WallTime(n[5]),
                settled: WallTime(n[6]),
            },
            ..Operation::default()
        };
        operation.doubt.edit().contrary_results.edit().extend(known.1);
        operation.trail.edit().decided_by = texts.2.into();
        operation
    }
}

prop_compose! {
    /// Operations that fit one record.
    fn alike()(
        first in operation().boxed(), delivery in delivery(),
        others in vec((any::<u128>(), any::<[u8; 32]>(), 1_u64..1000, text()), 1..5),
    ) -> Vec<Arc<Operation>> {
        let (mut last, mut all) = (first, Vec::new());
        last.deliveries = smallvec![Delivery { offset: Offset(delivery.offset.0 >> 1), ..delivery }];
        for (id, fingerprint, distance, result) in others {
            all.push(Arc::new(last.clone()));
            (last.id, last.fingerprint) = (OperationId(id), fingerprint);
            last.deliveries[0].offset.0 += distance;
            if let Some(evidence) = &mut last.evidence {
                evidence.result = result.into();
            }
        }
        all.push(Arc::new(last));
        all
    }
}

prop_compose! {
    fn contract()(
        texts in [text(), text(), text(), text(), text()], key in option::of(text()), small in vec(small(), 7),
        flags in any::<[bool; 7]>(), limits in (option::of(0..u32::MAX), option::of(0..u32::MAX)),
        lists in (vec(text(), 0..3), vec(text(), 0..3), option::of(vec(text(), 0..3))),
    ) -> Contract {
        let [scope, required_effect, evidence_source, reconciler, lookup] = texts;
        Contract {
            scope,
            key,
            fingerprint_version: small[0],
            fingerprint_fields: lists.0,
            required_effect,
            evidence_source,
            require_result: flags[0],
            attempts: if flags[1] { Attempts::Optional } else { Attempts::Required },
            attempt_max_seconds: small[1],
            boundary: if flags[2] { Boundary::Handoff } else { Boundary::Confirmed },
            lease_extensions_max: limits.0,
            lease_total_seconds_max: limits.1,
            require_progress: flags[3],
            retryable_reasons: lists.2,
            terminal_after: small[2],
            terminal_route: if flags[4] { Route::Park } else { Route::DeadLetter },
            reconciler,
            lookup,
            unknown_order: if flags[5] { Order::Park } else { Order::Block },
            unknown_max_seconds: small[3],
            provider_dedup_seconds: small[4],
            horizon_seconds: small[5],
            retention_overrides: flags[6],
            forbidden: lists.1,
            value_bytes_max: small[6],
            ..Contract::default()
        }
    }
}

prop_compose! {
    pub(crate) fn ledger()(
        kind in 0_u8..9, operation in operation().boxed(), contract in contract().boxed(), n in vec(number(), 4),
        small in 1..u32::MAX, alike in alike().boxed(),
    ) -> LedgerDelta {
        let (partition, group, time) = (PartitionId(n[0]), GroupId(n[1]), WallTime(n[2]));
        let lease = LeaseId(operation.id.0);
        match kind {
            0 => LedgerDelta::Operation(Arc::new(operation)),
            1 => LedgerDelta::Forgotten(operation.id),
            2 => LedgerDelta::Contract(ContractDef {
                group, version: small, changed: time, since: lease, contract: Arc::new(contract),
            }),
            3 => LedgerDelta::ContractDeleted(group),
            4 => LedgerDelta::Passed { partition, group, next: Offset(n[3]), time },
            5 => LedgerDelta::LeaseEnded { partition, group, lease, time },
            6 => LedgerDelta::LeaseUse(LeaseUse { lease, extensions: small, extended: time }),
            7 => LedgerDelta::Alike(alike),
            _ => LedgerDelta::Floor { partition, group, offset: Offset(n[3]) },
        }
    }
}
