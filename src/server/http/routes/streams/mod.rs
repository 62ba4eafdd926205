//! Streams: `/streams/v1` for runners, and `/api/v1/streams` for operators.

mod claim;
mod cycle;
mod queries;
mod state;

use comb_storage::types::PartitionId;

use crate::http::routing::Route;
use crate::service::Error;
use crate::service::json::Text;
use crate::service::names::{Reference, partition_reference, uuid};

const UNKNOWN_QUERY: &str = "no query has this query_id; register it with POST /streams/v1/queries";

pub(super) fn routes() -> Vec<Route> {
    [queries::routes(), state::routes(), cycle::routes(), claim::routes()].into_iter().flatten().collect()
}

fn required<'a>(field: &str, text: &'a Option<Text<'_>>) -> Result<&'a str, Error> {
    let text = text.as_ref().map(Text::as_str).filter(|text| !text.is_empty());
    text.ok_or_else(|| Error::bad_request(format!("{field} is required")))
}

fn query_id(text: &Option<Text<'_>>) -> Result<u128, Error> {
    uuid(required("query_id", text)?)
        .ok_or_else(|| Error::bad_request("query_id must be the UUID that registration returned"))
}

fn partition_id(field: &str, text: &str) -> Result<PartitionId, Error> {
    match partition_reference(Some(text)) {
        Reference::Id(id) => Ok(id),
        _ => Err(Error::bad_request(format!("{field} must be the partitionId of a message"))),
    }
}

fn check_length(field: impl std::fmt::Display, text: &str, limit: usize) -> Result<(), Error> {
    if text.len() > limit {
        return Err(Error::bad_request(format!("{field} has {} bytes, the maximum is {limit}", text.len())));
    }
    Ok(())
}

fn id_text(id: u128) -> String {
    ::uuid::Uuid::from_u128(id).to_string()
}
