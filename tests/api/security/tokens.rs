//! Which tokens are accepted, and what is stored and shown of them.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, EncodingKey, Header, get_current_timestamp as now};

use super::*;

/// Signs an admin's claims with changes, including malformed ones.
fn sign(algorithm: Algorithm, secret: &str, changes: &Value) -> String {
    let mut claims = json!({"role": "admin", "iss": "us", "aud": ["other", "comb"]});
    claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    jsonwebtoken::encode(
        &Header::new(algorithm),
        &claims,
        &EncodingKey::from_secret(secret.as_bytes()).unwrap(),
    )
    .unwrap()
}

/// The status for a request whose large body is never sent.
fn status_without_body(server: &Server, authorization: &str, request: &str) -> u16 {
    let mut stream = TcpStream::connect(server.daemon.address()).unwrap();
    write!(stream, "{request} HTTP/1.1\r\nhost: localhost\r\nauthorization: {authorization}\r\ncontent-length: 9000000\r\n\r\n").unwrap();
    BufReader::new(stream).lines().next().unwrap().unwrap()[9..12].parse().unwrap()
}

#[test]
fn invalid_tokens_are_rejected_before_the_body_and_nothing_is_stored_or_logged() {
    let server = Server::with_secret(&["JWT_ISSUER=us", "JWT_AUDIENCE=comb", "--log-filter=debug"]);
    let with = |changes: Value| sign(Algorithm::HS256, SECRET, &changes);
    let valid = with(json!({}));
    let (message, signature) = valid.rsplit_once('.').unwrap();
    let unsigned =
        |header: &str| format!("{}.{}.", URL_SAFE_NO_PAD.encode(header), valid.split('.').nth(1).unwrap());
    assert_eq!(server.verdict(&valid), "accepted");
    for (token, status, error) in [
        (String::new(), 401, "Authentication required"),
        ("a.b.c".to_owned(), 401, "Bad token header"),
        (unsigned(r#"{"alg":"HS256","crit":["b64"]}"#), 401, "Bad token header"),
        (unsigned(r#"{"alg":"none"}"#), 401, "Unsupported token algorithm"),
        (sign(Algorithm::HS512, SECRET, &json!({})), 401, "Unsupported token algorithm"),
        (format!("{message}."), 401, "Invalid token signature"),
        (sign(Algorithm::HS256, "another secret", &json!({})), 401, "Invalid token signature"),
        (with(json!({"exp": now() - 31})), 401, "Token has expired"),
        (with(json!({"exp": -1.5})), 401, "Token has expired"),
        (with(json!({"nbf": now() + 900})), 401, "Token not yet valid"),
        (with(json!({"iat": now() + 900})), 401, "Token issued in the future"),
        (with(json!({"iss": null})), 401, "Invalid token issuer"),
        (with(json!({"aud": "other"})), 401, "Invalid token audience"),
        (with(json!({"exp": "yesterday"})), 401, "Invalid token claims"),
        (with(json!({"queues": null})), 401, "Invalid token claims"),
        (with(json!({"reconcile": true})), 401, "Invalid token claims"),
        (with(json!({"role": "read-only"})), 403, "Insufficient permissions"),
    ] {
        let response = server.call(&token, "POST push", &json!({"items": [{"queue": "q", "payload": 1}]}));
        assert!(
            response.0 == status && response.1["error"].as_str().unwrap().starts_with(error),
            "{error}: {response:?}"
        );
        assert_eq!(status_without_body(&server, &format!("Bearer {token}"), "POST /api/v1/push"), status);
    }
    let scoped = with(json!({"queues": ["mine"], "nbf": now() + 25}));
    for header in [format!("bEARER  {scoped}"), scoped] {
        assert_eq!(status_without_body(&server, &header, "PUT /api/v1/contracts/q/g"), 403);
    }
    assert_eq!(server.get(&valid, "resources/queues")["queues"], json!([]));
    let shown = format!("{}{}", server.daemon.log_tail(), server.get(&valid, "/metrics/prometheus"));
    assert!(shown.contains("auth.secret=") && !shown.contains(SECRET) && !shown.contains(signature));
}

#[test]
fn a_cached_token_expires() {
    let server = Server::with_secret(&["JWT_CLOCK_SKEW=0"]);
    let mut short_lived = String::new();
    eventually(|| {
        short_lived = token(json!({"role": "admin", "exp": now() + 2}));
        server.verdict(&short_lived) == "accepted"
    });
    eventually(|| server.verdict(&short_lived) == "Token has expired");
}

#[test]
fn roles_can_be_renamed_and_paths_exempted() {
    let server = Server::with_secret(&[
        "JWT_ROLES_ARRAY_CLAIM=groups",
        "JWT_ROLE_ADMIN=ops",
        "JWT_SKIP_PATHS=/,/api/v1/status,/api/v1/resources/",
    ]);
    let me = server.get(
        &token(json!({"sub": "ann", "groups": ["read-only", "ops"], "queues": "a*", "exp": 1e30})),
        "/auth/me",
    );
    assert_eq!(
        json!([me["subject"], me["roles"], me["queues"]]),
        json!(["ann", ["admin", "read-only"], ["a*"]])
    );
    assert_eq!(server.verdict(&token(admin_claims())), "Insufficient permissions");
    for (path, status) in
        [("status", 200), ("resources/queues", 200), ("status/queues", 401), ("unknown", 401)]
    {
        assert_eq!(server.call("", &format!("GET {path}"), &Value::Null).0, status, "{path}");
    }
    assert_eq!(server.call("", "GET /auth/me", &Value::Null).1["code"], "auth_required");
    assert_eq!(Server::start(&[]).get("ignored", "/auth/me")["standalone"], true);
}
