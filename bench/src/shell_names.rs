//! Lets a running cluster be named as for the shell commands of `felix-uring`: by `stream/TENANT/NAMESPACE/NAME`, their
//! variables and `--token-file`.
//!
//! All of it is turned into flags before the command line is parsed, so that the rules between flags and the report's
//! `settings` know only one spelling. `FELIX_BROKERS` counts only beside a full name: a shell that has it for other
//! commands must not turn a run on the tool's own brokers into a load on that cluster.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, value_parser};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardKind;

/// The kind of name that a command takes. Its word is also the command's flag for a short name.
fn kind_of(command: &str) -> ShardKind {
    if command == "cache" {
        ShardKind::Cache
    } else {
        ShardKind::Stream
    }
}

fn has(command: &Command, id: &str) -> bool {
    command.get_arguments().any(|arg| arg.get_id() == id)
}

/// Gives the name and `--token-file` to a command that takes `--addr`.
pub(crate) fn add_args(mut command: Command) -> Command {
    if !has(&command, "token") {
        return command;
    }
    if has(&command, "serve_flags") {
        command = command.mut_arg("serve_flags", |arg| arg.index(2));
    }
    let kind = kind_of(command.get_name()).word();
    let name = Arg::new("name").index(1).value_name("NAME").help(format!(
        "{kind}/TENANT/NAMESPACE/NAME in a running cluster, which the flags or FELIX_BROKERS, FELIX_CA_FILE, \
         FELIX_SERVER_NAME and FELIX_AUTH_TOKEN give"
    ));
    let token_file = Arg::new("token_file")
        .long("token-file")
        .value_name("FILE")
        .value_parser(value_parser!(PathBuf))
        .help("A file with the token, in place of --token; forward and sweep read it again when they reconnect");
    command.arg(name).arg(token_file)
}

/// `args` with the flags that its name, its token file and the variables stand for.
pub(crate) fn expand(
    program: &Command,
    mut args: Vec<OsString>,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Vec<OsString>, String> {
    let matches = program
        .clone()
        .try_get_matches_from(&args)
        .or_else(|error| {
            // Required flags may still be added. Whatever else is wrong, the real parse reports.
            if error.kind() != ErrorKind::MissingRequiredArgument {
                return Err(error);
            }
            program
                .clone()
                .ignore_errors(true)
                .try_get_matches_from(&args)
        });
    let Some((command, given)) = matches.as_ref().ok().and_then(ArgMatches::subcommand) else {
        return Ok(args);
    };
    if !program
        .find_subcommand(command)
        .is_some_and(|it| has(it, "token"))
    {
        return Ok(args);
    }
    let is_given = |id| given.value_source(id) == Some(ValueSource::CommandLine);
    let variable = |name| variable(name).filter(|value| !value.is_empty());
    let kind = kind_of(command);
    let mut flags = Vec::new();
    let name = full_name(given, kind)?;
    if let Some((text, name)) = &name {
        remove_flag(&mut args, kind.word(), text);
        flags.push(format!("--tenant={}", name.tenant));
        flags.push(format!("--namespace={}", name.namespace));
        flags.push(format!("--{}={}", kind.word(), name.name));
        if !is_given("addr") {
            let brokers = variable("FELIX_BROKERS");
            let brokers = brokers.ok_or(format!("{text} needs --addr or FELIX_BROKERS"))?;
            flags.push(format!("--addr={brokers}"));
        }
    } else if !is_given("addr") {
        if variable("FELIX_BROKERS").is_some() {
            let kind = kind.word();
            eprintln!(
                "felix-bench: starting brokers of its own; to load those of FELIX_BROKERS, name a {kind}/TENANT/NAMESPACE/NAME"
            );
        }
        return Ok(args);
    }
    if !is_given("ca") {
        flags.extend(variable("FELIX_CA_FILE").map(|ca| format!("--ca={ca}")));
    }
    if !is_given("server_name") {
        // Beside a full name the default is that of the shell commands: each broker's host.
        let server_name = variable("FELIX_SERVER_NAME").or(name.map(|_| String::new()));
        flags.extend(server_name.map(|name| format!("--server-name={name}")));
    }
    let token = match given.get_one::<PathBuf>("token_file") {
        Some(_) if is_given("token") => return Err("give --token or --token-file, not both".into()),
        Some(path) => {
            let token =
                felix_uring_server::program::read_token(path).map_err(|error| error.message)?;
            Some(token.expose().to_owned())
        }
        None if given.contains_id("token") => None,
        None => variable("FELIX_AUTH_TOKEN"),
    };
    flags.extend(token.map(|token| format!("--token={token}")));
    args.splice(2..2, flags.into_iter().map(OsString::from));
    Ok(args)
}

/// Says which stream or cache of a running cluster `command` is about to load. Fails if the command line names none,
/// because an application may be using the default one, and the load's records cannot be taken out again.
pub(crate) fn announce_target(command: &str, given: &ArgMatches) -> Result<(), String> {
    let text = |id| given.try_get_one::<String>(id).ok().flatten();
    let has_addr = given.try_contains_id("addr").unwrap_or(false);
    let (true, Some(tenant), Some(namespace), Some(name)) =
        (has_addr, text("tenant"), text("namespace"), text("stream"))
    else {
        return Ok(());
    };
    let kind = kind_of(command).word();
    if given.value_source("stream") == Some(ValueSource::DefaultValue) {
        return Err(format!(
            "a load on a running cluster needs the name of a {kind} that no application uses; \
             create one, and give it as {kind}/{tenant}/{namespace}/load or with --{kind}"
        ));
    }
    eprintln!("felix-bench: loading {kind}/{tenant}/{namespace}/{name}");
    Ok(())
}

/// The name that was given in full, by itself or as the value of `--stream` or `--cache`, and how it was written.
fn full_name(given: &ArgMatches, kind: ShardKind) -> Result<Option<(String, Name)>, String> {
    let word = kind.word();
    let is_given = |id| given.value_source(id) == Some(ValueSource::CommandLine);
    let alone = given.get_one::<String>("name");
    let as_flag = given.get_one::<String>("stream");
    let Some(text) = alone.or(as_flag.filter(|text| Name::parse(text).is_some())) else {
        return Ok(None);
    };
    let name = Name::parse(text).filter(|name| name.kind == kind);
    let name = name.ok_or(format!("{text}: write {word}/TENANT/NAMESPACE/NAME"))?;
    if is_given("tenant") || is_given("namespace") || (alone.is_some() && is_given("stream")) {
        return Err(format!(
            "{text} takes the place of --tenant, --namespace and --{word}; leave them out"
        ));
    }
    Ok(Some((text.clone(), name)))
}

fn remove_flag(args: &mut Vec<OsString>, flag: &str, value: &str) {
    args.retain(|arg| *arg != *format!("--{flag}={value}"));
    let is_it = |pair: &[OsString]| pair[0] == *format!("--{flag}") && pair[1] == value;
    if let Some(at) = args.windows(2).position(is_it) {
        args.drain(at..at + 2);
    }
}
