//! Routes each command to its feature and encodes the result as a `Reply`.

use super::command::Command;
use super::features::Features;
use super::ledger::call_ledger;
use super::pairs::{self, Paired};
use super::work::{Step, Work};
use crate::broker::delivery::lease::{extend, return_lease};
use crate::broker::protocol::settings::PolicyPatch;
use crate::broker::protocol::step::{Caller, Interrupt};
use crate::broker::query::browse::browse;
use crate::broker::query::browse::message::read_message;
use crate::broker::query::dead_letters::list::dead_letters;
use crate::broker::query::reads::ReadWork;
use crate::broker::query::reads::changed::changed;
use crate::broker::query::reads::times::times;
use crate::broker::query::survey::survey;
use crate::broker::queue::dead_letters::bulk::ReplayScope;
use crate::broker::queue::dead_letters::removal::{remove_letters, replay_letter};
use crate::broker::queue::push::push;
use crate::broker::queue::queues::{configure, delete_queue};
use crate::broker::queue::transaction::transaction;
use crate::broker::staging::Staging;
use crate::broker::state::journal::Journal;
use crate::broker::traces::commands::{list_trace_names, list_traces, record_trace};
use crate::broker::traces::{TracePage, TraceQuery, TracesOf};

fn done<P: Paired>(output: P::Output) -> Step {
    Step::Done(P::reply(output))
}

/// Runs one step of a command.
pub(super) fn execute(
    cx: &mut Staging<'_, impl Journal>,
    features: &mut Features,
    caller: Caller,
    work: &mut Work,
) -> Result<Step, Interrupt> {
    let Features { dispatcher, fetches, retention, keeper, .. } = features;
    Ok(match work {
        Work::Push(work) => done::<pairs::PushRequest>(push(cx, keeper, retention, work)?),
        Work::Ack(work) => done::<pairs::AckRequest>(dispatcher.ack(cx, keeper, work)?),
        Work::Transaction(work) => {
            done::<pairs::TransactionRequest>(transaction(cx, dispatcher, keeper, retention, work)?)
        }
        Work::Group(work) => done::<pairs::GroupRequest>(dispatcher.change_groups(cx, keeper, work)?),
        Work::Survey(work) => done::<pairs::SurveyRequest>(survey(cx, keeper, retention, work)?),
        Work::Read(work) => match &mut **work {
            ReadWork::Fetch(work) => fetches
                .fetch_messages(cx, keeper, retention, caller, work, dispatcher.parked_pops())?
                .map_or(Step::Parked, done::<pairs::FetchRequest>),
            ReadWork::Times(work) => done::<pairs::TimesRequest>(times(cx.state, work)?),
            ReadWork::Changed(work) => done::<pairs::ChangedRequest>(changed(cx.state, work)?),
        },
        Work::Letters(work) => done::<pairs::DeadLettersRequest>(dead_letters(cx, work)?),
        Work::Removal(work) => done::<pairs::RemoveLettersRequest>(remove_letters(cx, work)?),
        Work::Ledger(work) => Step::Done(call_ledger(cx, dispatcher, keeper, work)?),
        Work::Park(key, offset) => {
            keeper.park_message(cx, *key, *offset)?;
            Step::Silent
        }
        Work::Browse(work) => done::<pairs::BrowseRequest>(browse(cx, work)?),
        Work::Message(work) => done::<pairs::MessageRequest>(read_message(cx, work)?),
        Work::Plain(command) => match command {
            Command::Pop(pop) => dispatcher
                .pop(cx, keeper, retention, fetches, caller, pop)?
                .map_or(Step::Parked, done::<pairs::PopRequest>),
            Command::Gone(ticket) => {
                dispatcher.gone(cx, fetches, *ticket);
                Step::Silent
            }
            Command::Return { lease, only } => {
                return_lease(cx, *lease, only.as_deref())?;
                Step::Silent
            }
            Command::Extend { lease, seconds } => done::<pairs::ExtendRequest>(extend(cx, *lease, *seconds)?),
            Command::Configure(change) => {
                done::<pairs::ConfigureRequest>(configure(cx, change, &PolicyPatch::default())?)
            }
            Command::DeleteQueue { queue, force } => {
                done::<pairs::DeleteQueueRequest>(delete_queue(cx, queue, *force)?)
            }
            Command::Trace(trace) => record_trace(cx, trace).map(done::<pairs::TraceRequest>)?,
            Command::Traces(TraceQuery { of: TracesOf::Message(partition, _), .. })
                if !cx.sees_partition(*partition) =>
            {
                done::<pairs::TracesRequest>(TracePage::default())
            }
            Command::Traces(query) => done::<pairs::TracesRequest>(list_traces(cx, query)),
            Command::TraceNames(work) => {
                done::<pairs::TraceNamesRequest>(list_trace_names(&cx.state.traces, work)?)
            }
            Command::Replay(letter) => done::<pairs::ReplayRequest>(replay_letter(
                cx,
                keeper,
                retention,
                letter,
                ReplayScope::Queue,
            )?),
            // The caller bypassed `Work::new`, which gives these commands their own variants.
            Command::Push(_)
            | Command::Ack(_)
            | Command::Transaction(_)
            | Command::Group(_)
            | Command::Survey(_)
            | Command::Read(_)
            | Command::DeadLetters(_)
            | Command::RemoveLetters(_)
            | Command::Ledger(_)
            | Command::Browse(_)
            | Command::Message(..) => {
                *work = Work::new(std::mem::replace(command, Command::Push(Vec::new())));
                execute(cx, features, caller, work)?
            }
        },
    })
}
