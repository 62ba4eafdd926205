//! The paths under which earlier releases exported the broker. The broker's folders must not use them.

#![allow(missing_docs, reason = "the items are documented where they are defined")]

#[doc(hidden)]
pub mod ack {
    pub use crate::broker::delivery::ack::AckWork;
}

#[doc(hidden)]
pub mod browse {
    pub use crate::broker::protocol::settings::PageLimits;
    pub use crate::broker::query::browse::message::Message;
    pub use crate::broker::query::browse::standing::{Reader, Standing, Status};
    pub use crate::broker::query::browse::{BrowseQuery, BrowseWork, MessagePage, Mode, Slice};
}

#[doc(hidden)]
pub mod command {
    pub use crate::broker::protocol::evidence::{
        AckEvidence, Admission, Admit, Admitted, ContractQuery, ContractRefusal, ContractView, Contracted,
        DifferingPush, ExtendRefusal, Gap, Intent, LeaseLeft, LedgerCall, LedgerReply, OperationPage,
        OperationQuery, OperationView, OwnerProof, PageEnd, StepRequest, StepVerdict,
    };
    pub use crate::broker::protocol::pop::{
        Autopilot, Claim, Conflation, InflatedPlace, Open, Piece, Pop, PopReply, PopTarget, PopTicket,
        Presence, Source, StartRequest,
    };
    pub use crate::broker::protocol::{
        AckCall, AckItem, AckRefusal, AckStatus, AckVerdict, BrokerError, Configure, ConfigureReply,
        DeliveredAt, ExtendReply, GroupChange, GroupReply, OptionsPatch, PackedMessages, Patch, PushGroup,
        PushItem, PushVerdict, Reference, RollbackReason, SeekTo, Transaction, TransactionAck,
        TransactionReply,
    };
    pub use crate::broker::runtime::compat::command::{Command, Reply};
}

#[doc(hidden)]
pub mod core {
    pub use crate::broker::protocol::settings::CoreSettings;
    pub use crate::broker::protocol::step::{Block, Caller};
    pub use crate::broker::runtime::compat::work::{Step, Work};
    pub use crate::broker::runtime::core::Core;
}

#[doc(hidden)]
pub mod cursors {
    pub use crate::broker::state::cursors::{CursorKey, Cursors};
}

#[doc(hidden)]
pub mod dead_letters {
    pub use crate::broker::evidence::replay::AskedAgain;
    pub use crate::broker::query::dead_letters::LetterFilter;
    pub use crate::broker::query::dead_letters::list::{DeadLetterPage, DeadLetterQuery, DeadLetterRow};
    pub use crate::broker::queue::dead_letters::bulk::ReplayScope;
    pub use crate::broker::queue::dead_letters::removal::{Replay, Replayed};
}

#[doc(hidden)]
pub mod deliveries {
    pub use crate::broker::delivery::deliveries::{Delivered, Deliveries};
}

pub(super) mod evidence_paths {
    pub use crate::broker::runtime::compat::work::LedgerWork;

    #[doc(hidden)]
    pub mod ledger {
        pub use crate::broker::state::ledger::{Bound, Ledger, place_of};
    }

    #[doc(hidden)]
    pub mod steps {
        pub use crate::broker::operation::refusal::Refusal;
        pub use crate::broker::operation::steps::{Context, Standing, Step, StepKind, rule, take};
    }
}

#[doc(hidden)]
pub mod handle {
    pub use crate::broker::runtime::compat::channel::{
        Answer, Answers, ReplySlot, Request, deliver, dispatch,
    };
    pub use crate::broker::runtime::handle::{Delivery, DeliveryGuard, Handle};
}

#[doc(hidden)]
pub mod journal {
    pub use crate::broker::state::journal::{DELTA_BYTES, Fit, Journal};
}

#[doc(hidden)]
pub mod names {
    pub use crate::broker::state::names::Names;
}

#[doc(hidden)]
pub mod policy {
    pub use crate::broker::protocol::settings::{PolicyPatch, QueueDefaults};
    pub use crate::format::attribute::policy::{BacklogLimit, Backoff, QueuePolicy, RetryScope};
}

#[doc(hidden)]
pub mod push {
    pub use crate::broker::queue::push::PushWork;
}

#[doc(hidden)]
pub mod reads {
    pub use crate::broker::query::reads::changed::{
        Changed, ChangedEntry, ChangedPartition, ChangedQuery, ChangedQueue, ChangedWork,
    };
    pub use crate::broker::query::reads::fetch::{Fetch, FetchEntry, FetchWork, Fetched};
    pub use crate::broker::query::reads::times::{TimeFound, TimeQuery, TimesWork};
    pub use crate::broker::query::reads::{Bounds, Read, ReadFault, ReadReply, ReadWork};
}

#[doc(hidden)]
pub mod retention {}

#[doc(hidden)]
pub mod start {
    pub use crate::broker::runtime::start::{
        Assembled, BrokerOptions, BrokerSettings, Running, Seams, StartError, assemble, assemble_with, start,
        start_with,
    };
}

pub(super) mod state_paths {
    #[doc(hidden)]
    pub mod traces {
        pub use crate::broker::traces::store::{NameRow, Trace, Traces, cost_at_most};
    }
}

#[doc(hidden)]
pub mod status {
    pub use crate::broker::runtime::status::{Phase, Status};
}

#[doc(hidden)]
pub mod storage {
    pub use crate::broker::runtime::storage::{Ended, Storage};
}

#[doc(hidden)]
pub mod survey {
    pub use crate::broker::query::survey::{
        Counts, GroupRow, PairRow, PartitionRow, QueueRow, Survey, SurveyQuery, SurveyWork,
    };
}

#[doc(hidden)]
pub mod transaction {
    pub use crate::broker::queue::transaction::TransactionWork;
}
