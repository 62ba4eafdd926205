//! `/auth`: who the caller is. Comb has tokens, but no accounts or sessions.

use serde::Serialize;
use serde_json::json;

use crate::auth::{Identity, QueueScope, Role};
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Level, Request, Route, Strictness};
use crate::service::json::wire_time;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/auth/me", Level::Public, me).summary("The caller's identity and permissions"),
        Route::get("/auth/login", Level::Public, login).summary("How to get a token"),
        Route::post("/auth/logout", Level::Public, logout)
            .summary("Does nothing, because there are no sessions")
            .strictness(Strictness::Lenient),
    ]
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Caller<'a> {
    /// Authentication is off.
    standalone: bool,
    subject: Option<&'a str>,
    /// The most privileged of `roles`.
    role: Option<&'static str>,
    roles: Vec<&'static str>,
    /// Null allows all queues.
    queues: Option<&'a [String]>,
    reconcile: bool,
    owners: &'a [String],
    expires_at: Option<String>,
}

async fn me(request: &mut Request) -> Reply {
    let verified =
        request.authenticate().await.map_err(|why| ApiError::unauthorized("auth_required", &why))?;
    let unrestricted = Identity { roles: vec![Role::Admin], reconcile: true, ..Identity::default() };
    let identity = verified.as_deref().unwrap_or(&unrestricted);
    let roles: Vec<&str> = identity.roles.iter().map(|role| role.name()).collect();
    Ok(json_value(&Caller {
        standalone: verified.is_none(),
        subject: identity.subject(),
        role: roles.first().copied(),
        roles,
        queues: identity.scope().map(QueueScope::patterns),
        reconcile: identity.reconcile,
        owners: &identity.owners,
        expires_at: identity.expires.map(wire_time),
    }))
}

async fn login(_: &mut Request) -> Reply {
    let message = "Comb has no accounts. Get a token from your identity provider or from `combctl token`, and send it as `Authorization: Bearer TOKEN`.";
    Ok(json_value(&json!({"message": message})))
}

async fn logout(_: &mut Request) -> Reply {
    Ok(json_value(&json!({"success": true})))
}
