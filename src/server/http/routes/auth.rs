//! `/auth`: who the caller is. Comb has tokens, but no accounts or sessions.

use comb_broker::auth::{Identity, QueueScope, Role};
use serde::Serialize;

use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Audit, Level, Limit, Placement, Request, Route, Scope, Strictness};
use crate::service::json::schema::Timestamp;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/auth/me", me)
            .rules(Level::Public, Scope::Denied, Audit::Exempt, Limit::Normal)
            .id("getCaller")
            .placement(Placement::AnyNode)
            .summary("The caller's identity and permissions")
            .returns::<Caller>(),
        Route::get("/auth/login", login)
            .rules(Level::Public, Scope::Denied, Audit::Exempt, Limit::Normal)
            .id("login")
            .placement(Placement::AnyNode)
            .summary("How to get a token")
            .returns::<LoginHelp>(),
        Route::post("/auth/logout", logout)
            .rules(Level::Public, Scope::Denied, Audit::Exempt, Limit::Normal)
            .id("logout")
            .placement(Placement::AnyNode)
            .summary("Does nothing, because there are no sessions")
            .returns::<LoggedOut>()
            .strictness(Strictness::Lenient),
    ]
}

/// The caller's identity and permissions.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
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
    expires_at: Option<Timestamp>,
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
        expires_at: identity.expires.map(Timestamp),
    }))
}

/// How to get a token.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LoginHelp {
    message: &'static str,
}

async fn login(_: &mut Request) -> Reply {
    let message = "Comb has no accounts. Get a token from your identity provider or from `combctl token`, and send it as `Authorization: Bearer TOKEN`.";
    Ok(json_value(&LoginHelp { message }))
}

/// Always a success. The token stays valid until it expires.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LoggedOut {
    success: bool,
}

async fn logout(_: &mut Request) -> Reply {
    Ok(json_value(&LoggedOut { success: true }))
}
