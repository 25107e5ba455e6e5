//! Tests that stored messages and the control plane are still those of version 1.0, and fuzzes the
//! decoders.

use crate::convert::{actor_from_wire, entry_from_wire};
use crate::frame::{self, BULK_BYTES_MAX, HEADER_BYTES, META_BYTES_MAX, Message};
use crate::telemetry::UsageTable;
use crate::{control, data, lease};
use efc_common::checksum::crc32c;
use efc_samples::{fuzz, sample};
use prost::Message as _;
use std::collections::BTreeSet;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

/// Returns the output of a read from a slice, which never waits.
fn now<T>(read: impl Future<Output = T>) -> T {
    match pin!(read).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("reading a slice waited"),
    }
}

/// Lists each field, enum value and call of our protobuf files, after the names that enclose it.
fn declarations() -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for file in ["control", "data", "index", "state", "telemetry"] {
        let text = std::fs::read_to_string(format!("{}/efc/{file}.proto", env!("CARGO_MANIFEST_DIR"))).expect(file);
        let code = Vec::from_iter(text.lines().filter_map(|line| line.split("//").next())).join(" ");
        let mut scope = vec![file.to_string()];
        for statement in code.split_inclusive(['{', '}', ';']) {
            let words = Vec::from_iter(statement.trim_end_matches(['{', '}', ';']).split_whitespace());
            match statement.chars().last() {
                Some('{') => scope.push(words[1].into()),
                Some('}') => _ = scope.pop(),
                Some(';') if scope.len() > 1 => _ = all.insert(format!("{}: {}", scope.join("."), words.join(" "))),
                _ => {}
            }
        }
    }
    all
}

/// Returns whether `all` reserves the number of the field in `declaration`.
fn is_reserved(declaration: &str, all: &BTreeSet<String>) -> bool {
    let Some((scope, field)) = declaration.split_once(": ") else { return false };
    let Some((_, number)) = field.split_once(" = ") else { return false };
    let prefix = format!("{scope}: reserved ");
    all.iter().filter_map(|line| line.strip_prefix(&prefix)).any(|numbers| numbers.split(", ").any(|n| n == number))
}

/// Returns whether only peers with one [`frame::PROTOCOL_VERSION`] exchange a declared field.
fn is_versioned(declaration: &str) -> bool {
    let lasting = ["Hello:", "Fail:", "Node:", "Entry:", "User:", "Replica:", "Attach:"];
    declaration.strip_prefix("data.").is_some_and(|rest| !lasting.iter().any(|name| rest.starts_with(name)))
}

/// Stored data and the peers of an upgrade would misread a number that is used again.
#[test]
fn every_field_and_call_of_version_1_0_remains_or_is_reserved() {
    let now = declarations();
    let then = sample("protobuf.txt", || now.iter().flat_map(|line| [line, "\n"]).collect::<String>().into());
    let then = String::from_utf8(then).expect("text");
    assert!(then.lines().count() > 500);
    let lasting = then.lines().filter(|line| !is_versioned(line));
    let changed = Vec::from_iter(lasting.filter(|line| !now.contains(*line) && !is_reserved(line, &now)));
    assert_eq!(changed, [""; 0], "these have changed");
}

/// Returns a message of each kind that version 1.0 has.
fn messages() -> Vec<Message> {
    macro_rules! empty {
        ($($name:ident)*) => { [$(Message::from(data::$name::default())),*] };
    }
    let read = data::Read { locator: "d/f".into(), version: "v".into(), size: 9, length: 4, ..Default::default() };
    let reply = data::Data { offset: 16_384, sums: vec![1, 2], last: true, ..Default::default() };
    let many = data::ReadMany { items: vec![read.clone(); 2] };
    let hello = data::Hello { protocol: 1, ..Default::default() };
    let others = empty!(Attach Attached List Listing Manage Managed CacheStat CacheStats EvictAll Fail Touched Resize
        Borrow Put Offer Replicate Scan Transfer);
    [hello.into(), read.into(), reply.into(), many.into()].into_iter().chain(others).collect()
}

fn framed(message: &Message) -> Vec<u8> {
    [&frame::encode_head(7, 1000, message, 4).expect("encode")[..], b"bulk"].concat()
}

/// Peers of different versions must at least understand each other's refusal.
#[test]
fn frames_are_those_of_version_1_0() {
    let ours = Vec::from_iter(messages().iter().flat_map(framed));
    let then = sample("frames.bin", || ours.clone());
    assert!(ours == then, "version 1.0 would misread these frames");
    let mut rest = &then[..];
    for message in messages() {
        assert_eq!(now(frame::read_frame(&mut rest)).expect("decode").expect("a frame").message, message);
    }
}

/// Decodes frames until the input ends or is refused.
fn check_frames(mut rest: &[u8]) {
    let mut before = rest.len();
    while let Ok(Some(f)) = now(frame::read_frame(&mut rest)) {
        let meta = std::mem::replace(&mut before, rest.len()) - rest.len() - HEADER_BYTES - f.bulk.len();
        assert!(meta <= META_BYTES_MAX as usize && f.bulk.len() <= BULK_BYTES_MAX as usize);
        let head = frame::encode_head(f.request, f.deadline_ms, &f.message, f.bulk.len()).expect("encode");
        let again = [&head[..], &f.bulk[..]].concat();
        assert_eq!(now(frame::read_frame(&mut &again[..])).expect("decode").expect("a frame"), f);
    }
}

#[test]
fn fuzz_frames() {
    fuzz(&Vec::from_iter(messages().iter().map(framed)), |bytes| {
        check_frames(bytes);
        // A right length and checksum let the decoder go on to the message.
        if let Some((head, meta)) = bytes.split_first_chunk::<HEADER_BYTES>() {
            let head = [&head[..20], &(meta.len() as u32).to_le_bytes(), &[0; 4]].concat();
            let sum = crc32c(meta) ^ crc32c(&head).rotate_left(1);
            check_frames(&[&head, &sum.to_le_bytes()[..], meta].concat());
        }
    });
}

#[test]
fn fuzz_messages() {
    fuzz(&[b"\x0a\x06\x0a\x01a\x12\x01b\x12\x02\x08\x01"], |bytes| {
        if let Ok(Ok(message)) = control::LeaseClientMessage::decode(bytes).map(lease::up_from_wire) {
            assert!(lease::up_from_wire(lease::up_to_wire(&message)).is_ok());
        }
        if let Ok(Ok(message)) = control::LeaseServerMessage::decode(bytes).map(lease::down_from_wire) {
            assert!(lease::down_from_wire(lease::down_to_wire(&message)).is_ok());
        }
        _ = data::Entry::decode(bytes).map(entry_from_wire);
        _ = data::User::decode(bytes).map(|user| actor_from_wire(Some(&user)));
        _ = UsageTable::parse(bytes).map(|table| table.rows().count());
    });
}
