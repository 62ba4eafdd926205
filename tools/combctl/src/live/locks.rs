//! `combctl locks`

use clap::Subcommand;
use serde_json::{Value, json};

use super::confirm::{Confirm, Plan, preview};
use super::input::name;
use super::print::record;
use super::print::{self, Column, Paging, count, number, plain};
use super::{Route, Session};
use crate::failure::Failure;

const LIST: &[Column] = &[
    ("LOCK", "/name", plain),
    (">SLOT", "/slot", plain),
    ("OWNER", "/owner", plain),
    (">TOKEN", "/token", plain),
    ("SINCE", "/since", plain),
    ("EXPIRES", "/expiresAt", plain),
];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the held locks and semaphore permits.
    #[command(alias = "ls")]
    List {
        /// Only locks whose name starts with this text.
        #[arg(long, value_parser = name)]
        prefix: Option<String>,
        #[command(flatten)]
        paging: Paging,
    },
    /// Show the holders of a lock or semaphore.
    Show {
        /// Lock name.
        #[arg(value_parser = name)]
        lock: String,
    },
    /// Take a lock away from its holders.
    ///
    /// Their guarded transactions and renewals then fail. Work that no guard protects can continue.
    ///
    /// It takes the lock from the previewed holders, even if they renewed it meanwhile, and never from a later one.
    Release {
        /// Lock name.
        #[arg(value_parser = name)]
        lock: String,
        /// Only this permit of a semaphore.
        #[arg(long)]
        slot: Option<u16>,
        /// Only the permit of this owner.
        #[arg(long, value_parser = name)]
        owner: Option<String>,
        #[command(flatten)]
        confirm: Confirm,
    },
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let held = |lock: &str, permits: Vec<Value>| match permits.is_empty() {
            true => Err(Failure::NotFound(format!(
                "lock {lock:?} has no matching holder; see `combctl locks list`"
            ))),
            false => Ok(permits),
        };
        match self {
            Command::List { prefix, paging } => record::list(
                session,
                Route::api(&["locks"]).optional("prefix", prefix),
                "locks",
                LIST,
                paging,
            ),
            Command::Show { lock } => {
                print::list(session.output, "holders", LIST, &held(lock, permits(session, lock)?)?)
            }
            Command::Release { lock, slot, owner, confirm } => {
                let mut selected = permits(session, lock)?;
                selected.retain(|permit| {
                    slot.is_none_or(|slot| permit["slot"] == slot)
                        && owner.as_ref().is_none_or(|owner| permit["owner"] == *owner)
                });
                release(session, lock, &held(lock, selected)?, *confirm)
            }
        }
    }
}

fn permits(session: &Session, lock: &str) -> Result<Vec<Value>, Failure> {
    let mut permits =
        record::all(&session.client, Route::api(&["locks"]).with("prefix", format!("{lock}#")))?;
    permits.sort_by_key(|permit| number(&permit["slot"]));
    Ok(permits)
}

fn release(session: &Session, lock: &str, shown: &[Value], confirm: Confirm) -> Result<bool, Failure> {
    let total = shown.len() as u64;
    let plan = Plan {
        action: format!("take lock {lock:?} from {}, which may still be working", count(total, "holder")),
        details: preview(LIST, shown, shown.len()),
        affected: json!({"permits": shown}),
    };
    confirm.run(session, plan, || {
        // A renewal during the prompt changes the token, but not these fields.
        let was_shown = |now: &&Value| {
            shown.iter().any(|then| ["slot", "owner", "since"].iter().all(|key| now[key] == then[key]))
        };
        let mut released = 0;
        for permit in permits(session, lock)?.iter().filter(was_shown) {
            let operation =
                json!({"op": "release", "name": lock, "slot": permit["slot"], "token": permit["token"]});
            let response =
                session.client.post(&Route::api(&["locks"]), json!({"operations": [operation]}))?;
            released += u64::from(response["results"][0]["released"] == true);
        }
        let description = match total - released {
            0 => format!("Released {} of lock {lock:?}.", count(released, "permit")),
            changed => {
                format!("Released {}; {changed} changed after the preview.", count(released, "permit"))
            }
        };
        session.report(&json!({"released": released, "skipped": total - released}), description)?;
        Ok(released == total)
    })
}
