//! HTTPS, client certificates, reloading and timeouts.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use reqwest::blocking::Client;

use super::key_pairs::{certificate, ec, rsa, traditional};
use super::*;

/// Writes a key and its self-signed certificate to one file, and returns the content.
fn identity(files: &Files, name: &str, key: &rcgen::KeyPair) -> String {
    let both = certificate(key, name) + &traditional(key);
    files.write(name, windows(&both));
    both
}

fn start(files: &Files, flags: &[&str]) -> Server {
    let [cert, key] =
        ["CERT", "KEY"].map(|name| format!("QUEEN_TLS_{name}={}/server", files.0.path().display()));
    Server::start(&[&[&*cert, &*key], flags].concat())
}

fn trusting(server: &str, own: Option<&str>) -> Client {
    let mut builder = client()
        .use_rustls_tls()
        .add_root_certificate(reqwest::Certificate::from_pem(server.as_bytes()).unwrap());
    if let Some(own) = own {
        builder = builder.identity(reqwest::Identity::from_pem(own.as_bytes()).unwrap());
    }
    builder.build().unwrap()
}

fn get(server: &Server, client: &Client, path: &str) -> reqwest::Result<Value> {
    client.get(format!("https://{}{path}", server.daemon.address())).send()?.json()
}

#[test]
fn a_reload_keeps_connections_open() {
    let files = Files::new();
    let old = identity(&files, "server", &ec());
    let (server, connected) = (start(&files, &[]), trusting(&old, None));
    files.write("server", "half written");
    server.reload("cannot reload the TLS");
    get(&server, &connected, "/health").unwrap();

    let new = identity(&files, "server", &rsa());
    server.reload("reloaded the TLS");
    assert!(get(&server, &trusting(&old, None), "/health").is_err());
    let payload = "x".repeat(300_000);
    let push = trusting(&new, None).post(format!("https://{}/api/v1/push", server.daemon.address()));
    assert_eq!(
        push.json(&json!({"items": [{"queue": "q", "payload": payload}]})).send().unwrap().status(),
        201
    );
    // This client could not connect again, because it does not trust the new certificate.
    assert_eq!(get(&server, &connected, "/api/v1/pop/queue/q").unwrap()["messages"][0]["data"], payload);
    assert!(server.daemon.terminate(Duration::from_secs(60)).0.success());
}

#[test]
fn client_certificates_are_required_or_optional() {
    let files = Files::new();
    let [own, known, stranger] = ["server", "client", "client"].map(|name| identity(&files, name, &ec()));
    let authorities = format!("--tls-client-ca-file={}", files.write("ca", &known));
    for (mode, admits_anonymous) in
        [("--tls-client-auth=required", false), ("--tls-client-auth=optional", true)]
    {
        let server = start(&files, &[&authorities, mode]);
        let admitted = [Some(&*known), Some(&*stranger), None]
            .map(|cert| get(&server, &trusting(&own, cert), "/health").is_ok());
        assert_eq!(admitted, [true, false, admits_anonymous], "{mode}");
    }
}

#[test]
fn unfinished_handshakes_time_out_and_plain_http_gets_a_hint() {
    let files = Files::new();
    let client = trusting(&identity(&files, "server", &key_pairs::ed25519()), None);
    let server = start(&files, &["--tls-handshake-timeout-ms=500", "--tls-handshakes=1"]);
    for sent in [&b""[..], b"\x16\x03\x01\x02"] {
        let mut stream = TcpStream::connect(server.daemon.address()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream.write_all(sent).unwrap();
        assert!(
            stream
                .read(&mut [0])
                .map_or_else(|error| error.kind() == std::io::ErrorKind::ConnectionReset, |bytes| bytes == 0)
        );
    }
    eventually(|| get(&server, &client, "/health").is_ok());
    eventually(|| {
        server
            .client
            .get(server.daemon.url())
            .send()
            .and_then(|response| response.text())
            .is_ok_and(|text| text.contains("use https://"))
    });
}

#[test]
fn expiry_is_reported_and_a_swapped_symbolic_link_is_followed() {
    let files = Files::new();
    let path = |name: &str| files.0.path().join(name);
    // The kubelet updates a mounted secret like this.
    let publish = |version: &str, expiry_seconds: u64| {
        let (key, mut parameters) = (ec(), rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap());
        parameters.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(expiry_seconds);
        let pem = parameters.self_signed(&key).unwrap().pem() + &key.serialize_pem();
        std::fs::create_dir(path(version)).unwrap();
        files.write(&format!("{version}/server"), &pem);
        std::os::unix::fs::symlink(version, path("..next")).unwrap();
        std::fs::rename(path("..next"), path("..data")).unwrap();
        pem
    };
    publish("1", 1_000_000_000);
    std::os::unix::fs::symlink("..data/server", path("server")).unwrap();
    let server = start(&files, &["--tls-reload-ms=20"]);
    let lenient = client().use_rustls_tls().danger_accept_invalid_certs(true).build().unwrap();
    let text = |path: &str| {
        lenient.get(format!("https://{}{path}", server.daemon.address())).send().unwrap().text().unwrap()
    };
    assert!(expect(text, "certificate_expired")["cause"].to_string().contains("2001-09-09T01:46:40"));
    server.daemon.expect_log("certificate_expired");
    let [cert, key] = ["cert", "key"].map(|name| format!("--tls-{name}-file=server"));
    let check = testkit::run(&["--check-config", "--port=0", &cert, &key], files.0.path());
    assert!(!check.status.success() && String::from_utf8_lossy(&check.stderr).contains("expired at"));

    publish("2", std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 86_400);
    expect(text, "certificate_expiring");
    let renewed = trusting(&publish("3", 4_000_000_000), None);
    eventually(|| get(&server, &renewed, "/health").is_ok_and(|it| !it.to_string().contains("certificate")));
    assert!(text("/metrics/prometheus").contains(r#"timestamp_seconds{setting="tls.cert_file"} 4000000000"#));
}
