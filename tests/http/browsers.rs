//! Requests that a web page causes are rejected; those of other programs and of allowed pages pass.

use comb_broker::config::Startup;

use crate::harness::{Answer, Server, start};

const POP: &str = "GET /api/v1/pop/queue/q?autoAck=true";
const DELETE: &str = "DELETE /api/v1/resources/queues/q";

async fn server(flags: &[&str]) -> Server {
    let arguments = ["combd"].iter().chain(flags).map(Into::into);
    start(Startup::load(arguments, std::iter::empty()).unwrap().settings).await
}

/// `head` is the host, followed by other headers, separated by `|`.
async fn send(server: &Server, request: &str, head: &str) -> Answer {
    let mut client = server.client().await;
    client.write(format!("{request} HTTP/1.1\r\nHost: {}\r\n\r\n", head.replace('|', "\r\n"))).await;
    client.answer().await.unwrap()
}

#[tokio::test]
async fn foreign_pages_do_not_reach_the_broker() {
    let mut server = server(&["--http-allowed-origins=https://app.example"]).await;
    for (head, code) in [
        ("localhost|Origin: https://other.example", "origin_not_allowed"),
        ("localhost|Origin: https://app.example.other.example", "origin_not_allowed"),
        ("localhost|Origin: null", "origin_not_allowed"),
        ("localhost|Origin: http://\u{e9}", "origin_not_allowed"),
        ("localhost:7000|Origin: http://localhost:3000", "origin_not_allowed"),
        ("localhost|Sec-Fetch-Site: cross-site", "origin_not_allowed"),
        ("localhost|Sec-Fetch-Site: same-site", "origin_not_allowed"),
        ("0.0.0.0|User-Agent: Mozilla/5.0|Referer: http://other.example/", "origin_not_allowed"),
        ("other.example|Origin: http://other.example|X-Forwarded-For: ::1", "host_not_allowed"),
        ("other.example|Sec-Fetch-Site: same-origin", "host_not_allowed"),
        ("other.example|User-Agent: Mozilla/5.0|Referer: http://other.example/a", "host_not_allowed"),
    ] {
        for request in [POP, DELETE, "POST /api/v1/push", "OPTIONS /api/v1/configure"] {
            let response = send(&server, request, head).await;
            assert!(response.fault(403, code).contains("http.allowed_"), "{head}");
            assert_eq!(response.header("access-control-allow-origin"), None);
        }
    }
    send(&server, POP, "0.0.0.0|User-Agent: Mozilla/5.0").await.fault(403, "origin_not_allowed");
    server.assert_untouched("a foreign page");
}

#[tokio::test]
async fn clients_proxies_and_same_origin_requests_pass() {
    let server = server(&[]).await;
    for head in [
        "comb.internal|User-Agent: curl/8.5.0",
        "comb|User-Agent: node|Sec-Fetch-Mode: cors",
        "comb|User-Agent: Mozilla/5.0 (Windows NT 10.0) PowerShell/7.4",
        "localhost|User-Agent: Mozilla/5.0|Sec-Fetch-Site: none",
        "[::1]:7000|Origin: http://[::1]:7000",
        "comb|Origin: https://q.example|Sec-Fetch-Site: same-origin|X-Forwarded-Proto: https",
    ] {
        assert_eq!(send(&server, POP, head).await.status, 204, "{head}");
        assert_eq!(send(&server, DELETE, head).await.status, 200, "{head}");
    }
}

#[tokio::test]
async fn an_allowed_origin_gets_cors_headers() {
    let mut server = server(&["--http-allowed-origins=https://app.example"]).await;
    let head = "comb|Origin: https://app.example|Sec-Fetch-Site: cross-site";
    let asks = format!("{head}|Access-Control-Request-Method: GET|Access-Control-Request-Headers: x-a");
    let preflight = send(&server, "OPTIONS /api/v1/pop/queue/q", &asks).await;
    assert_eq!(preflight.header("access-control-allow-headers"), Some("x-a"));
    server.assert_untouched("a preflight");
    for response in [preflight, send(&server, POP, head).await] {
        assert_eq!(response.status, 204);
        assert_eq!(response.header("access-control-allow-origin"), Some("https://app.example"));
    }
}

#[tokio::test]
async fn a_list_of_hosts_applies_to_every_client_except_health_checks() {
    let server = server(&["--http-allowed-hosts=comb.internal"]).await;
    send(&server, DELETE, "other.example").await.fault(403, "host_not_allowed");
    assert_eq!(send(&server, "GET /health/live", "other.example").await.status, 200);
    for head in ["COMB.internal:80", "127.0.0.1", "comb.internal|Origin: http://comb.internal"] {
        assert_eq!(send(&server, DELETE, head).await.status, 200, "{head}");
    }
}

#[tokio::test]
async fn a_public_host_name_is_restricted_on_the_loopback() {
    let mut local = server(&[]).await;
    for head in ["other.example", "OTHER.example.:7000|User-Agent: curl/8.5.0"] {
        send(&local, DELETE, head).await.fault(403, "host_not_allowed");
    }
    let page = "other.example|User-Agent: app|Accept-Language: en|X-Forwarded-For: ::1";
    send(&local, POP, page).await.fault(403, "host_not_allowed");
    local.assert_untouched("a public host name");
    for head in ["q.example|X-Real-IP: ::1", "host.docker.internal:7000", "127.0.0.1|Accept-Language: en"] {
        assert_eq!(send(&local, DELETE, head).await.status, 200, "{head}");
    }
    for head in ["q.example", "q.example|Accept-Language: *|Sec-Fetch-Mode: cors"] {
        assert_eq!(send(&local, POP, head).await.status, 204, "{head}");
    }
    for flag in ["--bind=0.0.0.0", "--http-allowed-hosts=q.example"] {
        assert_eq!(send(&server(&[flag]).await, DELETE, "q.example").await.status, 200, "{flag}");
    }
}
