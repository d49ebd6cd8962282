//! Limits `-h` to the commands and flags that most runs use. `--help` shows all of them.

use clap::Command;

const COMMANDS: &str = "forward peers sweep failover cache subscribe group compare plot";

/// The flags that `-h` shows, in this order, for each command that has too many to read at once.
const FLAGS: [(&str, &str); 5] = [
    (
        "forward",
        "cores-per-broker queue-depth brokers shards replicas ack payload-bytes batch connections in-flight rate \
        duration direct mtu data-dir json addr",
    ),
    (
        "cache",
        "cores-per-broker brokers shards mix keys value-bytes connections in-flight duration direct mtu data-dir \
        json addr",
    ),
    (
        "subscribe",
        "cores-per-broker subscribers payload-bytes batch in-flight rounds duration mtu data-dir json addr",
    ),
    (
        "group",
        "phases workers batch records payload-bytes shards replicas ack cores-per-broker mtu data-dir json addr stream",
    ),
    (
        "sweep",
        "cores queue-depths forwarded replicas ack readers payload-bytes batch in-flight load-cores duration mtu \
        data-dir plot json addr p99",
    ),
];

/// Hides the uncommon commands of `program`. clap cannot hide a command from `-h` alone, so call this only to print
/// the short help.
pub(crate) fn hide_commands(program: Command) -> Command {
    program
        .subcommand_help_heading("Common commands (--help lists all)")
        .mut_subcommands(|command| {
            let is_common = COMMANDS.split(' ').any(|it| it == command.get_name());
            command.hide(!is_common)
        })
}

/// Puts the common flags of `command` first, and hides the others from `-h`.
pub(crate) fn hide_flags(command: Command) -> Command {
    let Some((_, common)) = FLAGS.iter().find(|(name, _)| *name == command.get_name()) else {
        return command;
    };
    command.mut_args(|arg| {
        let Some(flag) = arg.get_long() else {
            return arg;
        };
        match common.split(' ').position(|it| it == flag) {
            Some(place) => arg.display_order(place),
            None => arg.hide_short_help(true).help_heading("More options"),
        }
    })
}
