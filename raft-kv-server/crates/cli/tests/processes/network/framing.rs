//! Checks that recorded traffic consists of TLS 1.3 or QUIC only. The unencrypted parts may be only
//! framing, hellos and alerts.

use super::capture::{Direction, Flow, Protocol};

/// TLS record types.
const CHANGE_CIPHER_SPEC: u8 = 20;
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;
const CLIENT_HELLO: u8 = 1;
const SERVER_HELLO: u8 = 2;
const SUPPORTED_VERSIONS: u16 = 43;

fn big_endian(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |number, byte| number << 8 | usize::from(*byte))
}

/// Checks that `flow` contains only TLS 1.3 or QUIC from its first byte. The error describes
/// anything else.
pub fn check(flow: &Flow) -> Result<(), String> {
    match flow.kind {
        Protocol::Tcp => {
            check_records(&flow.stream(Direction::ToServer), CLIENT_HELLO)?;
            check_records(&flow.stream(Direction::ToClient), SERVER_HELLO)
        }
        Protocol::Udp => check_datagrams(flow),
    }
}

/// Checks one direction of a TLS connection: a single hello, followed by encrypted records.
fn check_records(mut rest: &[u8], hello: u8) -> Result<(), String> {
    let mut hellos = 0;

    while !rest.is_empty() {
        // A closed connection may end in the middle of a record.
        if rest.len() < 5 {
            return if rest[0] <= APPLICATION_DATA {
                Ok(())
            } else {
                Err(format!("{rest:x?} at the end"))
            };
        }

        let (kind, version, len) = (rest[0], big_endian(&rest[1..3]), big_endian(&rest[3..5]));
        if !(0x0301..=0x0303).contains(&version) || len == 0 || len > 16_384 + 256 {
            return Err(format!("no TLS record: {:x?}", &rest[..rest.len().min(40)]));
        }
        let Some(body) = rest.get(5..5 + len) else { return Ok(()) };

        match kind {
            HANDSHAKE if hellos == 0 => {
                if body[0] != hello {
                    return Err(format!("the first message is {}", body[0]));
                }
                check_hello(&body[4..], hello)?;
                hellos += 1;
            }
            APPLICATION_DATA if hellos == 1 => {}
            CHANGE_CIPHER_SPEC if body == [1] && hellos == 1 => {}
            // An alert is unencrypted only before there are keys, and then has two bytes.
            ALERT if len == 2 => {}
            _ => return Err(format!("a record of type {kind} in clear after {hellos} hellos")),
        }
        rest = &rest[5 + len..];
    }
    Ok(())
}

/// Checks that a hello offers or selects only TLS 1.3.
fn check_hello(hello: &[u8], kind: u8) -> Result<(), String> {
    let cut = || "a hello that is cut short".to_owned();
    let take = |at: usize, len: usize| hello.get(at..at + len).ok_or_else(cut);

    // Skips the version, the random value and the session ID.
    let mut at = 35 + big_endian(take(34, 1)?);
    if kind == CLIENT_HELLO {
        at += 2 + big_endian(take(at, 2)?);
        at += 1 + big_endian(take(at, 1)?);
    } else {
        at += 3;
    }

    let end = at + 2 + big_endian(take(at, 2)?);
    at += 2;
    while at < end {
        let (name, len) = (big_endian(take(at, 2)?), big_endian(take(at + 2, 2)?));
        let body = take(at + 4, len)?;
        if name == usize::from(SUPPORTED_VERSIONS) {
            let expect: &[u8] = if kind == CLIENT_HELLO { &[2, 3, 4] } else { &[3, 4] };
            return if body == expect { Ok(()) } else { Err(format!("versions {body:x?}")) };
        }
        at += 4 + len;
    }
    Err("a hello without TLS 1.3".into())
}

/// Checks the datagrams of one address: QUIC version 1, beginning with an Initial packet and
/// without 0-RTT. A single zero byte without a response is also allowed. Members send it to a
/// leader that does not respond.
fn check_datagrams(flow: &Flow) -> Result<(), String> {
    if matches!(&flow.pieces[..], [(Direction::ToServer, byte)] if byte[..] == [0]) {
        return Ok(());
    }

    for (index, (way, bytes)) in flow.pieces.iter().enumerate() {
        let first = *bytes.first().ok_or("an empty datagram")?;
        let hex_prefix = || format!("{:x?}", &bytes[..bytes.len().min(40)]);
        // The second bit is random once both ends know each other. A stateless reset looks like a
        // short packet.
        if first & 0x80 == 0 {
            if index == 0 || bytes.len() < 21 {
                return Err(format!("no QUIC: {}", hex_prefix()));
            }
            continue;
        }

        if bytes.get(1..5).map(big_endian) != Some(1) {
            return Err(format!("not version 1: {}", hex_prefix()));
        }
        match (first >> 4) & 3 {
            0 if index == 0
                && (*way != Direction::ToServer || bytes.len() < 1200 || first & 0x40 == 0) =>
            {
                return Err(format!("a first datagram that is none: {}", hex_prefix()));
            }
            0 => {}
            1 => return Err("early data".into()),
            kind if index == 0 => return Err(format!("the first packet is of type {kind}")),
            _ => {}
        }
    }
    Ok(())
}

/// The encrypted payloads of a flow, without headers. They must look random.
fn payloads(flow: &Flow) -> Vec<Vec<u8>> {
    if flow.kind == Protocol::Udp {
        // Skips the first byte and the longest connection ID in use.
        return flow
            .pieces
            .iter()
            .map(|(_, bytes)| bytes.get(9..).unwrap_or_default().to_vec())
            .collect();
    }

    let mut all = Vec::new();
    for stream in [flow.stream(Direction::ToServer), flow.stream(Direction::ToClient)] {
        let mut rest = &stream[..];
        while let [kind, _, _, high, low, after @ ..] = rest {
            let len = big_endian(&[*high, *low]).min(after.len());
            if *kind == APPLICATION_DATA {
                all.push(after[..len].to_vec());
            }
            rest = &after[len..];
        }
    }
    all
}

/// The longest printable text that random data may contain. In 100 MB, the probability of a longer
/// one is 1 in 20,000.
const MAX_TEXT_BYTES: usize = 32;

/// Checks that the payloads of `flow` look random: no readable text, and all byte values equally
/// frequent.
pub fn check_randomness(flow: &Flow) -> Result<(), String> {
    let (mut counts, mut total) = ([0u32; 256], 0u32);
    for payload in payloads(flow) {
        let mut run = 0;
        for (at, byte) in payload.iter().enumerate() {
            run = if (0x20..0x7f).contains(byte) { run + 1 } else { 0 };
            if run > MAX_TEXT_BYTES {
                return Err(format!(
                    "text: {:?}",
                    String::from_utf8_lossy(&payload[at - MAX_TEXT_BYTES..=at])
                ));
            }
            // The headers of long packets are not random and are left out.
            if flow.kind == Protocol::Tcp || payload.len() < 1000 || at >= 64 {
                counts[usize::from(*byte)] += 1;
                total += 1;
            }
        }
    }

    if total < 16_384 {
        return Ok(());
    }
    let expect = f64::from(total) / 256.0;
    let off: f64 = counts.iter().map(|count| (f64::from(*count) - expect).powi(2) / expect).sum();
    // A chi-squared test: the expected value is 255, with a standard deviation of 23.
    if off > 500.0 { Err(format!("bytes are not equally frequent: {off}")) } else { Ok(()) }
}
