//! Tests that the commands and the state of version 1.0 keep their meaning, and fuzzes their
//! decoders.

use super::*;
use efc_samples::{fuzz, sample};
use serde_json::Value;

/// Returns the commands of the sample, which were written by hand and have every variant.
fn lines() -> Vec<String> {
    String::from_utf8(sample("commands.jsonl", Vec::new)).expect("text").lines().map(Into::into).collect()
}

fn command(json: &[u8]) -> Result<Command> {
    decode(&[&[1], json].concat())
}

/// Asserts that `now` differs from `then` only by further fields.
fn assert_extends(now: &Value, then: &Value) {
    match (now, then) {
        (Value::Object(now), Value::Object(then)) => {
            then.iter().for_each(|(name, value)| assert_extends(now.get(name).expect(name), value));
        }
        (Value::Array(now), Value::Array(then)) if now.len() == then.len() => {
            now.iter().zip(then).for_each(|(now, then)| assert_extends(now, then));
        }
        _ => assert_eq!(now, then),
    }
}

#[test]
fn the_log_of_version_1_0_leads_to_its_snapshot() {
    let mut state = State::default();
    for line in lines() {
        let outcome = state.apply(&command(line.as_bytes()).expect(&line));
        assert!(!matches!(outcome, CommandOutcome::Refused { .. }), "{line}: {outcome:?}");
    }
    let then = sample("master-state.bin", || state.encode().expect("encode"));
    for now in [state, State::decode(&then).expect("decode")] {
        assert_extends(&serde_json::to_value(now).expect("JSON"), &decode(&then).expect("JSON"));
    }
}

#[test]
fn fuzz_master_records() {
    let state = sample("master-state.bin", Vec::new);
    let item = r#"[{"Revocation":{"role":"worker","name":"w","at_us":1}}]"#;
    let seeds = lines().into_iter().chain([item.into()]).map(Vec::from).chain([state.clone()]);
    let state = State::decode(&state).expect("decode");
    fuzz(&Vec::from_iter(seeds), |bytes| {
        _ = (State::decode(bytes), command(bytes));
        // Unlike the other commands, a restore has numbers that the leader has not chosen.
        if let Ok(items) = backup::from_part(&String::from_utf8_lossy(bytes)) {
            for mut state in [State::default(), state.clone()] {
                state.apply(&Command::Restore { progress: Default::default(), items: items.clone() });
            }
        }
    });
}
