//! Builds the output of `efc --help`, which groups the commands by task.
//!
//! This file defines only the groups and examples. Each description comes from the command's own
//! doc comment.

use clap::Command;
use std::fmt::Write as _;

/// Each task's heading, followed by its commands with an example of each.
const TASKS: &[(&str, &[(&str, &str)])] = &[
    (
        "Mount and inspect",
        &[
            ("mount", "efc mount s3://bucket/prefix /mnt -o endpoint=http://10.0.0.5:9000"),
            ("umount", "efc umount /mnt"),
            ("stats", "efc stats /mnt --watch 2"),
            ("dirty", "efc dirty /mnt"),
            ("conflicts", "efc conflicts /mnt/results"),
            ("flush", "efc flush"),
            ("refresh", "efc refresh /mnt/images/new"),
            ("set", "efc set /mnt readahead=128MiB"),
            ("upgrade", "efc upgrade /mnt --binary /opt/efc-1.2/efc"),
            ("supervisor", "efc supervisor --listen /run/efc/supervisor.sock"),
        ],
    ),
    (
        "Cluster",
        &[
            ("master", "efc master --node-id 1 --data-dir /var/lib/efc/master"),
            ("worker", "efc worker --master m1:7480 --listen 0.0.0.0:7100 --cache-memory 16GiB --pki /etc/efc/pki"),
            ("status", "efc status --master m1:7480"),
            ("masters", "efc masters add 4 m4:7480"),
            ("backup", "efc backup s3://bucket/backups/"),
            ("restore", "efc restore /root/efc.backup"),
            ("workers", "efc workers drain w3"),
            ("sessions", "efc sessions"),
            ("token", "efc token create --role worker --name w1 --for 1h --pki admin"),
            ("pki", "efc pki issue worker w1 --authority /etc/efc/authority --to /etc/efc/pki"),
        ],
    ),
    (
        "Data",
        &[
            ("dataset", "efc dataset create images s3://bucket/images --secret dir:/etc/efc/s3"),
            ("snapshot", "efc snapshot create images v1"),
            ("sync", "efc sync nfs://nas/export/images s3://bucket/images"),
            ("undo", "efc undo dataset://images/train --as-of 10m --dry-run"),
            ("gateway", "efc gateway --master m1:7480"),
            ("volume", "efc volume create team-a nfs://nas/export/team-a --size 500GiB"),
        ],
    ),
    (
        "Cache",
        &[
            ("warmup", "efc warmup dataset://images/train"),
            ("cache", "efc cache stat dataset://images/train"),
            ("share", "efc share set images --reserve 500GiB"),
            ("ring", "efc ring show dataset://images/train/a.tar"),
        ],
    ),
    (
        "Diagnose",
        &[
            ("dashboard", "efc dashboard /mnt"),
            ("top", "efc top --master m1:7480"),
            ("why", "efc why /mnt/train/a.tar"),
            ("logs", "efc logs /mnt"),
            ("bundle", "efc bundle /mnt > bundle.json"),
            ("doctor", "efc doctor s3://bucket -o endpoint=http://10.0.0.5:9000"),
            ("history", "efc history /mnt"),
            ("completion", "efc completion bash > /etc/bash_completion.d/efc"),
        ],
    ),
];

/// The commands that only EFC's own Pods run. `--help` names them in one line.
const OF_PODS: [&str; 5] = ["csi", "fluid", "inject", "place", "sidecar"];

const FOOTER: &str = "\
`efc COMMAND --help` explains a command. Commands that talk to a cluster need --master or EFC_MASTER.
Name data by a path in a mount, by dataset://NAME/PATH, or by a URL with -o for its options. --json is for scripts.

Exit codes: 0 success, 1 failure, 2 invalid option or argument, 3 source, path or name not found, 4 access denied,
5 unreachable or timed out, 6 busy or already exists, 7 not supported.";

/// Installs the grouped help on `efc`. `-h` lists the commands, and `--help` adds the examples.
pub(crate) fn by_task(efc: Command) -> Command {
    let list = |examples: bool| {
        let mut text = String::new();
        for (task, commands) in TASKS {
            // Writing to a String cannot fail.
            let _ = writeln!(text, "{task}:");
            for (name, example) in *commands {
                let about = efc.find_subcommand(name).and_then(Command::get_about).map(ToString::to_string);
                let _ = writeln!(text, "  {name:<11} {}", about.unwrap_or_default());
                if examples {
                    let _ = writeln!(text, "  {:<11}   {example}", "");
                }
            }
            text.push('\n');
        }
        if examples {
            let _ = writeln!(text, "EFC's own Pods also run: {}.\n", OF_PODS.join(", "));
        }
        text + FOOTER
    };
    let short = list(false);
    let long = list(true);
    efc.help_template("{about}\n\n{usage-heading} {usage}{after-help}").after_help(short).after_long_help(long)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cli, command};
    use clap::{CommandFactory, Parser};

    #[test]
    fn every_command_is_listed_under_a_task() {
        let mut listed: Vec<&str> = TASKS.iter().flat_map(|(_, all)| all.iter().map(|(name, _)| *name)).collect();
        listed.extend(OF_PODS);
        let all = Cli::command();
        let mut there: Vec<&str> = all.get_subcommands().filter(|c| !c.is_hide_set()).map(Command::get_name).collect();
        listed.sort_unstable();
        there.sort_unstable();
        assert_eq!(listed, there);
    }

    #[test]
    fn every_example_parses() {
        for (name, example) in TASKS.iter().flat_map(|(_, all)| *all) {
            let words = example.split(" > ").next().expect("a command").split(' ');
            assert_eq!(words.clone().nth(1), Some(*name));
            assert!(Cli::try_parse_from(words).is_ok(), "{example}");
        }
    }

    #[test]
    fn only_the_long_help_has_examples_and_the_commands_of_pods() {
        let short = command().render_help().to_string();
        let long = command().render_long_help().to_string();
        assert!(short.contains("  mount ") && !short.contains("efc mount s3://"), "{short}");
        assert!(long.contains("efc mount s3://"), "{long}");
        assert!(OF_PODS.iter().all(|name| long.contains(name) && !short.contains(&format!("  {name} "))), "{short}");
    }
}
