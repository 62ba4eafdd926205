//! The scanner that detects ambiguous HTTP framing. The input is the bytes of a connection.

use comb_server::http::scan_heads;

/// The verdicts do not depend on how the bytes are split, and agree with the parser that hyper uses.
pub fn check(input: &[u8]) -> bool {
    let bytewise = scan_heads(input, 1);
    for read_size in [7, 65, usize::MAX] {
        let other = scan_heads(input, read_size);
        assert_eq!(verdicts(&other), verdicts(&bytewise), "reads of {read_size} bytes");
    }
    let mut heads = bytewise.into_iter();
    let mut start = 0;
    while start < input.len() {
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut request = httparse::Request::new(&mut headers);
        let Ok(httparse::Status::Complete(length)) = request.parse(&input[start..]) else { return false };
        let (end, ambiguous) = heads.next().expect("the scanner missed a head");
        if ambiguous {
            return false;
        }
        assert_eq!(end, start + length, "the end of the head");
        let mut lines = input[start..end].split_inclusive(|byte| *byte == b'\n');
        assert!(lines.all(|line| line.ends_with(b"\r\n")), "a bare line feed was accepted");
        let Some(rest) = skip_body(request.headers, &input[end..]) else { return false };
        start = input.len() - rest.len();
    }
    true
}

/// The first ambiguous head closes the connection, so later verdicts do not matter.
fn verdicts(heads: &[(usize, bool)]) -> (usize, bool) {
    let accepted = heads.iter().take_while(|(_, ambiguous)| !ambiguous).count();
    (accepted, accepted < heads.len())
}

/// The bytes after a well-formed body.
fn skip_body<'a>(headers: &[httparse::Header<'_>], body: &'a [u8]) -> Option<&'a [u8]> {
    let values = |name| -> Vec<&[u8]> {
        headers
            .iter()
            .filter(|header| header.name.eq_ignore_ascii_case(name))
            .map(|header| header.value)
            .collect()
    };
    match (&values("content-length")[..], &values("transfer-encoding")[..]) {
        ([], []) => Some(body),
        ([length], []) => body.get(str::from_utf8(length).ok()?.parse::<usize>().ok()?..),
        ([], [_]) => skip_chunks(body),
        _ => panic!("conflicting length headers were accepted"),
    }
}

fn skip_chunks(mut rest: &[u8]) -> Option<&[u8]> {
    loop {
        let httparse::Status::Complete((line, size)) = httparse::parse_chunk_size(rest).ok()? else {
            return None;
        };
        rest = rest[line..].get(usize::try_from(size).ok()?..)?.strip_prefix(b"\r\n")?;
        if size == 0 {
            return Some(rest);
        }
    }
}

/// Every pair of a request without a body, with a length, and with chunks.
pub fn seeds() -> Vec<Vec<u8>> {
    let requests = [
        "\r\nGET /health HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "POST /api/v1/push HTTP/1.1\r\nContent-Length: 6\r\n\r\n{\r\n\r\n}",
        "POST /api/v1/ack HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1;a=b\r\n{\r\nA\r\n\"acks\":[]}\r\n0\r\n\r\n",
    ];
    requests.iter().flat_map(|first| requests.map(|second| format!("{first}{second}").into_bytes())).collect()
}
