//! The same requests in every framing: in chunks, announced, ambiguous, one behind the other, and never finished.

use super::corpus::Case;
use super::{Bench, Route};

impl Route {
    /// Its example with these headers and this text behind them.
    fn framed(&self, what: &str, headers: &str, body: &str) -> Case {
        let mut case = Case::new(what, &self.method, &self.target(&self.query), "");
        let line = format!("{} {} HTTP/1.1\r\nHost: x\r\n", self.method, self.target(&self.query));
        case.bytes = format!("{line}{headers}\r\n{body}").into_bytes();
        case
    }

    fn text(&self) -> String {
        self.body.as_ref().map(ToString::to_string).unwrap_or_default()
    }
}

fn chunks(body: &str) -> String {
    let (left, right) = body.split_at(body.len() / 2);
    let chunk =
        |part: &str| if part.is_empty() { String::new() } else { format!("{:x}\r\n{part}\r\n", part.len()) };
    format!("{}{}0\r\n\r\n", chunk(left), chunk(right))
}

#[tokio::test]
async fn every_framing() {
    let (mut bench, routes) = Bench::start().await;
    for route in &routes {
        let body = route.text();
        let plain = bench.send(&route.example()).await.unwrap().status;
        let chunked = route.framed("its body in chunks", "Transfer-Encoding: chunked\r\n", &chunks(&body));
        assert_eq!(bench.send(&chunked).await.map(|answer| answer.status), Some(plain), "{chunked}");

        let both = format!("Content-Length: {}\r\nTransfer-Encoding: chunked\r\n", body.len());
        let mut ambiguous = route.framed("a length and chunks", &both, &chunks(&body));
        ambiguous.refused = true;
        bench.send(&ambiguous).await;

        let announced = format!("Content-Length: {}\r\nExpect: 100-continue\r\n", body.len());
        let announced = route.framed("its body announced", &announced, &body);
        if bench.send(&announced).await.is_some_and(|answer| answer.status == 100) {
            assert_eq!(bench.client.answer().await.map(|answer| answer.status), Some(plain), "{announced}");
            bench.commits = bench.commits().await;
        }

        let mut twice = route.example();
        twice.what = "itself behind it".to_owned();
        twice.bytes = twice.bytes.repeat(2);
        bench.send(&twice).await;
        assert_eq!(bench.client.answer().await.map(|answer| answer.status), Some(plain), "{twice}");
        bench.commits = bench.commits().await;
    }
    bench.finish().await;
}

#[tokio::test]
async fn bodies_that_never_come() {
    let (mut bench, routes) = Bench::start().await;
    for route in routes.iter().filter(|route| route.body.is_some()) {
        let body = route.text();
        let (half, _) = body.split_at(body.len() / 2);
        let length = format!("Content-Length: {}\r\n", body.len());
        let mut slow = route.framed("half of its body", &length, half);
        slow.refused = true;
        assert_eq!(bench.send(&slow).await.map(|answer| answer.status), Some(408), "{slow}");
    }
    bench.finish().await;
}
