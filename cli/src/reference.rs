//! Tests that the reference pages match the code, and that a setting has one name everywhere.

use crate::command;
use clap::Command;
use efc_common::spelling::camel_case;
use efc_common::{metrics, source};
use efc_k8s::attributes::{ATTRIBUTES, PARAMETERS, Setting};
use efc_source::options;
use efc_testkit::assert_documented;
use std::collections::{BTreeMap, BTreeSet};

/// Returns every command that `--help` shows, with its full name.
fn commands() -> Vec<(String, Command)> {
    fn add(name: String, command: &Command, all: &mut Vec<(String, Command)>) {
        all.push((name.clone(), command.clone()));
        for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help") {
            add(format!("{name} {}", sub.get_name()), sub, all);
        }
    }
    let mut efc = command();
    let mut all = Vec::new();
    efc.build();
    add("efc".into(), &efc, &mut all);
    all
}

/// Escapes what Markdown would take for markup outside the code spans of a help text.
fn prose(help: &str) -> String {
    let escape = |text: &str| text.replace('\\', "\\\\").replace('<', "\\<").replace('*', "\\*");
    let parts = help.split('`').enumerate().map(|(i, part)| if i % 2 == 0 { escape(part) } else { part.into() });
    Vec::from_iter(parts).join("`")
}

#[test]
fn the_reference_has_every_command() {
    let sections = commands().into_iter().map(|(name, command)| {
        // The help would otherwise show the values that the variables have here.
        let help = command.mut_args(|arg| if arg.get_env().is_some() { arg.hide_env_values(true) } else { arg });
        let help = help.clone().render_long_help().to_string();
        let help = help.split("\nMount options (-o").next().unwrap_or_default();
        format!("## {name}\n\n```text\n{}\n```\n", Vec::from_iter(help.trim().lines().map(str::trim_end)).join("\n"))
    });
    assert_documented("commands", "commands", &Vec::from_iter(sections).join("\n"));
}

#[test]
fn the_reference_has_every_mount_option() {
    let live = |name| if options::all_live().contains(&name) { " (live)" } else { "" };
    let own = options::OPTIONS.iter().filter(|o| !o.help.is_empty()).map(|o| {
        let equals = if o.value.is_empty() { "" } else { "=" };
        format!("- `{}{equals}{}`{}: {}\n", o.name, o.value, live(o.name), prose(o.help))
    });
    assert_documented("options", "mount", &String::from_iter(own));
    let of_sources = source::OPTIONS.iter().filter(|o| !o.help.is_empty()).map(|o| {
        let kinds = Vec::from_iter(o.kinds.iter().map(|kind| kind.scheme())).join(", ");
        format!("| `{}`{} | {kinds} | {} |\n", o.name, live(o.name), prose(o.help))
    });
    let head = "| Option | Sources | Meaning |\n|---|---|---|\n";
    assert_documented("options", "source", &(head.to_string() + &String::from_iter(of_sources)));
}

#[test]
fn the_reference_has_every_volume_attribute_and_chart_value() {
    let table = |settings: &[Setting]| {
        let rows = settings.iter().map(|(name, help)| format!("| `{name}` | {help} |\n"));
        "| Name | Meaning |\n|---|---|\n".to_string() + &String::from_iter(rows)
    };
    assert_documented("volumes", "attributes", &table(ATTRIBUTES));
    assert_documented("volumes", "parameters", &table(PARAMETERS));
    assert_documented("volumes", "chart", &format!("```yaml\n{}```", include_str!("../../k8s/chart/values.yaml")));
}

#[test]
fn the_reference_has_every_metric() {
    let rows = metrics::TABLE.iter().map(|m| {
        format!("| `{}` | {} | {} | {} |\n", m.name, format!("{:?}", m.series).to_lowercase(), m.labels, m.help)
    });
    let head = "| Name | Kind | Labels | Meaning |\n|---|---|---|---|\n";
    assert_documented("metrics", "metrics", &(head.to_string() + &String::from_iter(rows)));
}

/// The flags that several commands describe in their own words, each with its one meaning.
const SHARED_FLAGS: &[(&str, &str)] = &[
    ("advertise", "the address at which others reach this process"),
    ("all", "everything, instead of some paths"),
    ("authority", "the directory from `efc pki init`"),
    ("bandwidth", "the most bytes per second"),
    ("check", "fail unless all is healthy"),
    ("concurrency", "how many transfers run at a time"),
    ("consistency", "the consistency of a dataset's mounts"),
    ("delete", "also delete what the original lacks"),
    ("dry-run", "report, and change nothing"),
    ("endpoint", "the socket of the CSI driver"),
    ("for", "how long a certificate or a token is valid"),
    ("http", "where this process serves its metrics and status"),
    ("listen", "where this process serves"),
    ("master", "the addresses of the masters"),
    ("memory-limit", "the most memory for the processes that it starts"),
    ("mirror", "the mirror of a dataset"),
    ("option", "mount options, which include those of the store"),
    ("path", "where a source appears in its dataset"),
    ("pin", "keep all of a dataset cached"),
    ("role", "the role in a certificate"),
    ("secret", "where a store's credentials are"),
    ("supervisor", "the socket of `efc supervisor`"),
    ("tls", "the directory with a server's certificate"),
    ("to", "the directory for a new certificate"),
    ("ttl", "how long a dataset's data stays cached"),
];

#[test]
fn a_flag_has_one_meaning_in_all_commands() {
    let mut longs = BTreeMap::<_, (BTreeSet<_>, BTreeSet<_>)>::new();
    let mut shorts = BTreeMap::<_, BTreeSet<_>>::new();
    for (name, command) in commands() {
        for arg in command.get_arguments().filter(|arg| !arg.is_positional() && arg.get_id() != "help") {
            let long = arg.get_long().unwrap_or_else(|| panic!("{name}: {arg} has no long form")).to_string();
            shorts.entry(arg.get_short()).or_default().insert(long.clone());
            // `dataset create` names the mirror that `sync` fills.
            let takes_value = arg.get_action().takes_values() || long == "mirror";
            let (forms, texts) = longs.entry(long).or_default();
            forms.insert((arg.get_short(), takes_value));
            texts.insert(arg.get_help().map(ToString::to_string));
        }
    }
    for (short, longs) in shorts.iter().filter(|(short, _)| short.is_some()) {
        assert_eq!(longs.len(), 1, "{short:?} stands for {longs:?}");
    }
    for (long, (forms, _)) in &longs {
        assert_eq!(forms.len(), 1, "--{long} differs in its short form or its value: {forms:?}");
    }
    let shared = Vec::from_iter(longs.iter().filter(|(_, (_, texts))| texts.len() > 1).map(|(long, _)| long));
    let listed = Vec::from_iter(SHARED_FLAGS.iter().map(|(long, _)| *long));
    assert_eq!(shared, listed, "list a flag only if it has the same meaning everywhere, or else rename it");
}

#[test]
fn a_variable_is_named_after_its_flag() {
    for (name, command) in commands() {
        for arg in command.get_arguments() {
            let (Some(flag), Some(variable)) = (arg.get_long(), arg.get_env().and_then(|v| v.to_str())) else {
                continue;
            };
            // These two are the custom of CSI drivers.
            if !["CSI_ENDPOINT", "NODE_NAME"].contains(&variable) {
                assert_eq!(variable, format!("EFC_{}", flag.replace('-', "_").to_uppercase()), "{name}");
                assert!(crate::environment::VARIABLES.contains(&variable), "{variable}");
            }
        }
    }
}

#[test]
fn the_cache_has_the_same_names_and_defaults_in_a_worker_a_mount_and_the_chart() {
    let efc = command();
    let values = include_str!("../../k8s/chart/values.yaml");
    let worker = efc.find_subcommand("worker").expect("the command");
    for option in ["cache_memory", "cache_size"] {
        let flag = worker.get_arguments().find(|arg| arg.get_long() == Some(&option.replace('_', "-")));
        let default = flag.expect(option).get_default_values()[0].display().to_string();
        let help = options::OPTIONS.iter().find(|o| o.name == option).expect(option).help;
        assert!(help.contains(&format!("default {default}")), "{option}");
        assert!(values.contains(&format!("\n  {}: {default}\n", camel_case(option))), "{option}");
    }
}
