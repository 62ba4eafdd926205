//! The main help page, which lists the commands by topic.

pub(crate) mod manual;

use std::fmt::Write as _;

use clap::{Command, Subcommand as _};

use crate::live;

const EVERYDAY: [&str; 12] =
    ["status", "push", "pop", "ack", "peek", "tail", "find", "queues", "groups", "dlq", "backup", "restore"];

const HEADINGS: [&str; 4] =
    ["Everyday commands", "More daemon commands", "More file commands", "Other commands"];

/// The index of a command's heading, and its place below it.
fn place(name: &str) -> (usize, usize) {
    match EVERYDAY.iter().position(|everyday| *everyday == name) {
        Some(position) => (0, position),
        None if live::Command::has_subcommand(name) || matches!(name, "cluster" | "shards") => (1, 0),
        None if matches!(name, "token" | "completions" | "man") => (3, 0),
        None => (2, 0),
    }
}

/// Replaces clap's single list of commands. Completions and man pages need the original, because this hides the commands.
pub(crate) fn by_topic(command: Command) -> Command {
    let mut listed: Vec<_> = command.get_subcommands().map(|it| (place(it.get_name()), it)).collect();
    listed.sort_by_key(|(place, _)| *place);
    let mut lists = String::new();
    for (heading, topic) in HEADINGS.iter().zip(listed.chunk_by(|(one, _), (other, _)| one.0 == other.0)) {
        let _ = writeln!(lists, "{heading}:");
        for (_, it) in topic {
            let _ =
                writeln!(lists, "  {:<12} {}", it.get_name(), it.get_about().cloned().unwrap_or_default());
        }
        lists.push('\n');
    }
    command.mut_subcommands(|it| it.hide(true)).override_usage("combctl [OPTIONS] <COMMAND>").help_template(
        format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{lists}{{all-args}}{{after-help}}"),
    )
}
