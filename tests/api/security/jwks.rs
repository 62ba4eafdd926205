//! Keys from a JWKS server on the loopback interface.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey};

use super::*;

#[derive(Default)]
struct Provider {
    /// `None` leaves requests unanswered.
    document: Option<String>,
    requests: u64,
}

fn start(document: Option<String>, setting: &str) -> (Server, Arc<Mutex<Provider>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("JWT_JWKS_URL=http://{}/keys", listener.local_addr().unwrap());
    let provider = Arc::new(Mutex::new(Provider { document, requests: 0 }));
    let shared = Arc::clone(&provider);
    std::thread::spawn(move || {
        let mut unanswered = Vec::new();
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let mut provider = shared.lock().unwrap();
            provider.requests += 1;
            match &provider.document {
                Some(document) => drop(write!(stream, "HTTP/1.1 200 OK\r\n\r\n{document}")),
                None => unanswered.push(stream),
            }
        }
    });
    (
        Server::start(&["JWT_ENABLED=true", &url, setting, "--auth-skip-paths=/api/v1/status/problems"]),
        provider,
    )
}

/// A new key's JWK, and a token that it signed.
fn key(id: &str, algorithm: Algorithm) -> (Value, String) {
    let (pair, parse): (_, fn(&[u8]) -> _) = match algorithm {
        Algorithm::RS256 => (key_pairs::rsa(), EncodingKey::from_rsa_pem),
        Algorithm::ES256 => (key_pairs::ec(), EncodingKey::from_ec_pem),
        _ => (key_pairs::ed25519(), EncodingKey::from_ed_pem),
    };
    let pem = pair.serialize_pem();
    let mut jwk = json!(Jwk::from_encoding_key(&parse(pem.as_bytes()).unwrap(), algorithm).unwrap());
    jwk["kid"] = json!(id);
    (jwk, Signer::from_pem(&pem).unwrap().with_key_id(id).sign(&admin_claims()).unwrap())
}

fn set(keys: &[&Value]) -> Option<String> {
    Some(json!({"keys": keys}).to_string())
}

#[test]
fn an_unknown_key_id_causes_a_rate_limited_fetch() {
    let (old, new) = (key("old", Algorithm::RS256), key("new", Algorithm::ES256));
    let (server, provider) = start(set(&[&old.0]), "JWT_ALGORITHM=auto");
    eventually(|| server.verdict(&old.1) == "accepted");
    let (began, too_short) =
        (Instant::now(), json!({"kty": "OKP", "crv": "Ed25519", "x": "AA", "kid": "old"}));
    *provider.lock().unwrap() = Provider { document: set(&[&json!(7), &too_short, &new.0]), requests: 0 };
    eventually(|| server.verdict(&new.1) == "accepted");
    for _ in 0..30 {
        assert_eq!(server.verdict(&old.1), "Unknown key ID");
    }
    assert!(provider.lock().unwrap().requests <= 1 + began.elapsed().as_secs() / 5);
}

#[test]
fn a_failed_refresh_keeps_the_keys_and_an_empty_set_revokes_them() {
    let (jwk, token) = key("a", Algorithm::EdDSA);
    let (server, provider) = start(set(&[&jwk]), "JWT_JWKS_REFRESH_INTERVAL=1");
    eventually(|| server.verdict(&token) == "accepted");
    for (document, logged) in
        [("<html>".to_owned(), "not a JSON object"), (" ".repeat(2 << 20), "larger than 1 MiB")]
    {
        provider.lock().unwrap().document = Some(document);
        eventually(|| server.daemon.log_tail().contains(logged));
        server.expect(&token, "token_keys_stale");
        server.get("", "/health");
        assert_eq!(server.verdict(&token), "accepted");
    }
    provider.lock().unwrap().document = set(&[]);
    eventually(|| server.verdict(&token) == "Unknown key ID");
}

#[test]
fn the_daemon_starts_while_the_provider_hangs() {
    let (jwk, token) = key("", Algorithm::EdDSA);
    let (server, provider) = start(None, "--auth-jwks-timeout-ms=500");
    assert_eq!(server.call(&token, "GET /status", &Value::Null).0, 500);
    server.expect("", "token_keys_unavailable");
    let probes =
        || ["", "/ready", "/live"].map(|path| server.send("", &format!("GET /health{path}"), Vec::new()).0);
    assert_eq!(probes(), [503, 503, 200]);
    provider.lock().unwrap().document = set(&[&jwk]);
    server.reload("fetched the JWKS");
    eventually(|| probes() == [200; 3]);
    eventually(|| server.verdict(&token) == "accepted");
}
