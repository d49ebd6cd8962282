//! The command line.

use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use felix_uring_protocol::exit::{CommandError, EXIT_HELP, Exit};
use felix_uring_server::program::{GenerateArgs, print_parse_error, signals};

use crate::append::{AppendArgs, run_append};
use crate::beside::{BesideArgs, run_beside};
use crate::broker;
use crate::cache::{CacheArgs, run_cache, run_cache_on};
use crate::compare::{CompareArgs, run_compare};
use crate::failover::{FailoverArgs, run_failover};
use crate::forward::{FORWARD_HELP, run_forward};
use crate::group::{GroupArgs, run_group};
use crate::idle::{IdleArgs, run_idle};
use crate::interrupt;
use crate::invocation;
use crate::limits::{LimitsArgs, run_limits};
use crate::load::LoadArgs;
use crate::loopback::{self, ETHERNET_MTU};
use crate::lose::{LoseArgs, run_lose};
use crate::merge::{MergeArgs, run_merge};
use crate::net::ListenerArgs;
use crate::peers::{ConsumeArgs, PeersArgs, run_consume, run_peers};
use crate::plot::{PlotArgs, run_plot};
use crate::quic::{QuicArgs, run_quic};
use crate::relay::{IngressArgs, OwnerArgs, run_ingress, run_owner};
use crate::remote::RemoteArgs;
use crate::replicate::{ReplicateArgs, run_replicate};
use crate::run_args::failed;
use crate::shell_names;
use crate::short_help;
use crate::subscribe::{SubscribeArgs, run_fanout, run_subscribe, run_subscribe_on};
use crate::sweep::{SweepArgs, run_sweep};
use crate::tenants::{TenantsArgs, run_tenants};
use crate::transport::{ServerArgs, run_server};

/// Load tool of felix-uring: publishes, measures, and verifies every acknowledged record.
///
/// Without a command it runs `forward`; without any argument, one short round of it at an MTU of 1500.
#[derive(Debug, Parser)]
#[command(
    name = "felix-bench",
    version = felix_uring_protocol::version::text(),
    propagate_version = true,
    max_term_width = 100,
    after_help = "Examples:\n  \
        # The main job: two brokers, forwarded publishes, verified, beside the relay probe\n  \
        felix-bench\n\n  \
        # Long enough to quote\n  \
        felix-bench forward --mtu 1500 --duration 3s --rounds 5\n\n  \
        # What did a change do?\n  \
        felix-bench compare before.json after.json",
    after_long_help = EXIT_HELP,
    mut_subcommands = |command| short_help::hide_flags(loopback::add_flag(shell_names::add_args(command)))
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// The command's `--mtu`.
    #[arg(skip)]
    mtu: Option<u16>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Publish to brokers, check every record, report
    #[command(
        after_help = FORWARD_HELP,
        mut_arg("addr", |arg| arg.help("Client addresses of a running cluster, separated by commas; each publish goes to one that does not own its shard")),
        mut_arg("admin", |arg| arg.help("Admin addresses of the running cluster's brokers, for their resource usage and settings")),
        mut_arg("namespace", |arg| arg.help("Namespace of the stream")),
        mut_arg("stream", |arg| arg.help("Stream of the running cluster; required with --addr"))
    )]
    Forward(Box<LoadArgs>),
    /// The same load on Redis Streams, NATS JetStream and this broker
    Peers(PeersArgs),
    /// Recommend cores and queue depth for this host, or find the rate that a running cluster holds
    #[command(mut_arg("stream", |arg| arg.help("Stream of the running cluster; required with --addr")))]
    Sweep(Box<SweepArgs>),
    /// Small forwarded publishes beside large ones on the same link
    Beside(BesideArgs),
    /// Kill the owner under load: how long until pending forwards are answered
    Lose(LoseArgs),
    /// Kill brokers of a cluster on etcd: the pause that clients see
    Failover(FailoverArgs),
    /// Overload a broker from one tenant, and measure the effect on another
    Tenants(TenantsArgs),
    /// Let a follower fall behind, and measure how it catches up
    Replicate(ReplicateArgs),
    /// Measure the CPU and traffic of idle replicated shards
    Idle(IdleArgs),
    /// Load a cache, check every answer, report
    #[command(
        mut_arg("stream", |arg| arg.long("cache").default_value("primary").help("Cache of the running cluster; required with --addr")),
        mut_arg("addr", |arg| arg.conflicts_with_all(["reopen", "compaction", "beside_publishes", "watchers"]))
    )]
    Cache {
        #[command(flatten)]
        args: Box<CacheArgs>,
        #[command(flatten)]
        remote: RemoteArgs,
    },
    /// One publisher, many subscribers, every delivery checked
    #[command(mut_arg("addr", |arg| arg.conflicts_with("idle_connections")))]
    Subscribe {
        #[command(flatten)]
        args: Box<SubscribeArgs>,
        #[command(flatten)]
        remote: RemoteArgs,
    },
    /// Workers of a consumer group poll and acknowledge, every record checked
    #[command(
        mut_arg("stream", |arg| arg.help("Stream of the running cluster, which keeps the records; required with --addr")),
        mut_arg("addr", |arg| arg.conflicts_with_all(["shards", "replicas", "ack", "cores_per_broker", "broker_program"]))
    )]
    Group {
        #[command(flatten)]
        args: Box<GroupArgs>,
        #[command(flatten)]
        remote: RemoteArgs,
    },
    /// Compare the storage engine alone with raw durable writes
    Append(AppendArgs),
    /// Compare the broker's QUIC driver alone with tokio and quinn
    Quic(QuicArgs),
    /// Measure the throughput that this host's disk and CPUs allow
    Limits(LimitsArgs),
    /// Two reports: throughput, p99, and whether they differ beyond the noise
    Compare(CompareArgs),
    /// Add up the reports of loads that ran together on several hosts
    Merge(MergeArgs),
    /// Draw a report as SVG
    Plot {
        #[command(flatten)]
        args: PlotArgs,
        /// More reports of `forward`, drawn over the first
        more: Vec<PathBuf>,
    },
    /// Write man pages and shell completions
    #[command(after_help = "Examples:\n  felix-bench generate --dir ~/.local/share")]
    Generate(GenerateArgs),
    #[command(hide = true)]
    RelayOwner(OwnerArgs),
    #[command(hide = true)]
    RelayIngress(IngressArgs),
    #[command(hide = true)]
    FanoutProbe(ListenerArgs),
    #[command(hide = true)]
    QuicServer(ServerArgs),
    #[command(hide = true)]
    ReplayConsumer(ConsumeArgs),
}

/// Runs the program with these arguments, the first being its own name.
pub fn run(args: Vec<OsString>) -> ExitCode {
    // The brokers that this tool starts are this same program, with `broker` as first argument.
    if args.get(1).is_some_and(|arg| arg == "broker") {
        return broker::run(args[1..].to_vec());
    }
    let has_no_arguments = args.len() == 1;
    let cli = match parse_and_record(with_default(args)) {
        Ok(cli) => cli,
        Err(error) => return print_parse_error(&error),
    };
    // Do not lock stdout, because a command may also print from other threads.
    let mut out = std::io::stdout();
    let ran = set_mtu(cli.mtu, has_no_arguments).and_then(|()| dispatch(&cli.command, &mut out));
    let ended = ran.and_then(|exit| {
        out.flush().map_err(CommandError::failed)?;
        Ok(exit)
    });
    let exit = match ended {
        Ok(exit) => exit,
        Err(error) => {
            for line in error.message.lines() {
                // Ctrl-C also ends the reader of a pipe, and `eprintln!` would then panic.
                let _ = writeln!(std::io::stderr(), "felix-bench: {line}");
            }
            error.exit
        }
    };
    // An interrupted run ends by its signal, which also ends a shell's loop around it. Lost records matter more.
    if let Some(signal) = interrupt::signal().filter(|_| exit != Exit::Damaged) {
        signals::die_of(signal);
    }
    exit.into()
}

/// Enters a network namespace with this MTU. In a run without arguments, which must work on every host, a failure is
/// only a warning.
fn set_mtu(mtu: Option<u16>, has_no_arguments: bool) -> Result<(), CommandError> {
    let Some(Err(error)) = mtu.map(loopback::enter) else {
        return Ok(());
    };
    let cause = format!("cannot make a network namespace to set the MTU: {error}");
    if !has_no_arguments {
        return Err(CommandError::failed(format!(
            "{cause}; run as root, allow user namespaces, or leave out --mtu"
        )));
    }
    eprintln!("felix-bench: warning: {cause}; packets will be larger than on Ethernet");
    Ok(())
}

fn parse_and_record(args: Vec<OsString>) -> Result<Cli, clap::Error> {
    let program = match args.get(1) {
        Some(first) if first == "-h" => short_help::hide_commands(Cli::command()),
        _ => Cli::command(),
    };
    let args = shell_names::expand(&Cli::command(), args, |name| std::env::var(name).ok())
        .map_err(|why| clap::Error::raw(clap::error::ErrorKind::InvalidValue, why + "\n"))?;
    let matches = program.try_get_matches_from(args)?;
    let mut cli = Cli::from_arg_matches(&matches)?;
    if let Some((name, matches)) = matches.subcommand() {
        cli.mtu = loopback::mtu_of(matches);
        if let Some(command) = Cli::command().find_subcommand(name) {
            invocation::record(command, matches);
        }
        let access = match &cli.command {
            Command::Forward(args) => Some(&args.remote.admin_access),
            Command::Cache { remote, .. }
            | Command::Subscribe { remote, .. }
            | Command::Group { remote, .. } => Some(&remote.admin_access),
            Command::Sweep(args) => Some(&args.remote.admin_access),
            _ => None,
        };
        if let Some(Err(why)) = access.map(|it| crate::admin::configure(it, matches)) {
            return Err(clap::Error::raw(clap::error::ErrorKind::Io, why + "\n"));
        }
        shell_names::announce_target(name, matches).map_err(|why| {
            clap::Error::raw(clap::error::ErrorKind::MissingRequiredArgument, why + "\n")
        })?;
        let token_file = || matches.get_one::<PathBuf>("token_file").cloned();
        if let Command::Sweep(args) = &mut cli.command {
            args.token_file = token_file();
            args.may_widen =
                matches.value_source("in_flight") == Some(clap::parser::ValueSource::DefaultValue);
        }
        if let Command::Forward(args) = &mut cli.command {
            args.token_file = token_file();
            args.reaches_every_core = matches.value_source("connections")
                == Some(clap::parser::ValueSource::DefaultValue);
        }
    }
    Ok(cli)
}

/// Inserts the default command, `forward`, if `args` name none. Without any argument, also selects a short run.
fn with_default(mut args: Vec<OsString>) -> Vec<OsString> {
    if args.len() == 1 {
        args.extend(["--rounds=1", "--duration=1s", "--warmup=250ms"].map(OsString::from));
        args.push(format!("--mtu={ETHERNET_MTU}").into());
    }
    let first = args.get(1).and_then(|arg| arg.to_str()).unwrap_or_default();
    let is_general = ["-h", "--help", "-V", "--version"].contains(&first);
    if !is_general && (first.is_empty() || first.starts_with('-') || first.starts_with("stream/")) {
        let at = args.len().min(1);
        args.insert(at, "forward".into());
    }
    args
}

fn dispatch(command: &Command, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let done = |ran: anyhow::Result<()>| ran.map(|()| Exit::Done).map_err(failed);
    match command {
        Command::Forward(args) => run_forward(args, out),
        Command::Sweep(args) => run_sweep(args, out),
        Command::Merge(args) => run_merge(args, out),
        Command::Peers(args) => run_peers(args, out),
        Command::Generate(args) => args.run(Cli::command()),
        Command::Beside(args) => run_beside(args, out),
        Command::Failover(args) => run_failover(args, out),
        Command::Tenants(args) => run_tenants(args, out),
        Command::Lose(args) => run_lose(args, out),
        Command::Replicate(args) => run_replicate(args, out),
        Command::Idle(args) => run_idle(args, out),
        Command::Cache { args, remote } if remote.addr.is_empty() => run_cache(args, out),
        Command::Cache { args, remote } => run_cache_on(args, remote, out),
        Command::Subscribe { args, remote } if remote.addr.is_empty() => run_subscribe(args, out),
        Command::Subscribe { args, remote } => run_subscribe_on(args, remote, out),
        Command::Group { args, remote } => run_group(args, remote, out),
        Command::Append(args) => run_append(args, out).map(|()| Exit::Done),
        Command::Quic(args) => done(run_quic(args, out)),
        Command::Limits(args) => run_limits(args, out).map(|()| Exit::Done),
        Command::Compare(args) => run_compare(args, out).map(|()| Exit::Done),
        Command::Plot { args, more } => run_plot(args, more, out).map(|()| Exit::Done),
        Command::RelayOwner(args) => done(run_owner(args.clone())),
        Command::RelayIngress(args) => done(run_ingress(args.clone())),
        Command::FanoutProbe(args) => done(run_fanout(args.clone())),
        Command::ReplayConsumer(args) => done(run_consume(args, out)),
        Command::QuicServer(args) => done(run_server(args.clone())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        let args = line.split_whitespace().map(OsString::from).collect();
        Cli::try_parse_from(with_default(args))
    }

    #[test]
    fn the_definitions_are_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn released_flags_and_variables_exist() {
        let list = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../tests/fixtures/interfaces.txt"
        );
        let list = std::fs::read_to_string(list).unwrap();
        let lines: Vec<_> = list
            .lines()
            .filter_map(|line| line.strip_prefix("flag felix-bench "))
            .collect();
        assert!(lines.len() > 100);
        let mut program = Cli::command();
        program.build();
        for line in lines {
            let (name, flag) = line.split_once("--").unwrap();
            let command = match name.trim() {
                "" => &program,
                name => program.find_subcommand(name).expect(line),
            };
            let is_it = |arg: &clap::Arg| {
                arg.get_long() == Some(flag)
                    || arg.get_all_aliases().is_some_and(|all| all.contains(&flag))
            };
            let arg = command.get_arguments().find(|arg| is_it(arg)).expect(line);
            if flag == "token" {
                assert_eq!(arg.get_env(), Some("FELIX_TOKEN".as_ref()), "{line}");
            }
        }
    }

    #[test]
    fn every_shown_command_has_examples_and_every_flag_help() {
        for sub in Cli::command()
            .get_subcommands()
            .filter(|s| !s.is_hide_set())
        {
            let help = sub
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            assert!(
                help.contains("Examples:"),
                "{} has no examples",
                sub.get_name()
            );
            for arg in sub.get_arguments() {
                assert!(
                    arg.get_help().is_some(),
                    "{}: {}",
                    sub.get_name(),
                    arg.get_id()
                );
            }
        }
    }

    /// The commands or flags that the help for `line` lists, without clap's own and the examples.
    fn listed(line: &str) -> Vec<String> {
        let args = line.split(' ').map(OsString::from).collect();
        let help = parse_and_record(args).unwrap_err().to_string();
        let entries = help.split("Examples:").next().unwrap().lines();
        entries
            .filter_map(|line| line.strip_prefix("      --").or(line.strip_prefix("  ")))
            .filter(|entry| entry.starts_with(char::is_lowercase) && !entry.starts_with("help "))
            .map(|entry| entry.split(' ').next().unwrap().to_owned())
            .collect()
    }

    #[test]
    fn the_short_help_has_what_is_common_and_the_long_help_everything() {
        let program = Cli::command();
        let shown = || program.get_subcommands().filter(|it| !it.is_hide_set());
        let names: Vec<_> = shown().map(clap::Command::get_name).collect();
        assert_eq!(listed("felix-bench --help"), names);
        assert_eq!(listed("felix-bench -h").len(), 9);
        for command in shown() {
            let name = command.get_name();
            let short = listed(&format!("felix-bench {name} -h"));
            assert!(short.len() < 20, "{name}: {short:?}");
            let long = listed(&format!("felix-bench {name} --help"));
            for flag in command.get_arguments().filter_map(clap::Arg::get_long) {
                assert!(long.iter().any(|it| it == flag), "{name} --{flag}");
            }
        }
        let forward = listed("felix-bench forward -h");
        assert_eq!(forward[..2], ["cores-per-broker", "queue-depth"]);
        assert_eq!(forward.len(), 17);
    }

    #[test]
    fn forward_is_the_default() {
        for line in [
            "felix-bench",
            "felix-bench --duration 3s",
            "felix-bench forward --duration 3s",
        ] {
            assert!(
                matches!(parse(line).unwrap().command, Command::Forward(_)),
                "{line}"
            );
        }
        assert!(matches!(
            parse("felix-bench quic").unwrap().command,
            Command::Quic(_)
        ));
        assert!(parse("felix-bench nonsense").is_err());
        assert_eq!(parse("felix-bench --help").unwrap_err().exit_code(), 0);
    }

    /// The command of `line` in a shell that has the variables of a cluster.
    fn in_shell(line: &str) -> Result<Command, String> {
        let variable = |name: &str| match name {
            "FELIX_BROKERS" => Some("127.0.0.1:1,127.0.0.1:2".into()),
            "FELIX_CA_FILE" => Some("ca.pem".into()),
            "FELIX_AUTH_TOKEN" => Some("secret".into()),
            _ => None,
        };
        let args = with_default(line.split(' ').map(OsString::from).collect());
        let args = shell_names::expand(&Cli::command(), args, variable)?;
        Ok(Cli::try_parse_from(args)
            .map_err(|it| it.to_string())?
            .command)
    }

    #[test]
    fn a_full_name_takes_the_variables_of_the_shell_commands() {
        for line in [
            "felix-bench stream/a/b/c",
            "felix-bench forward --mixed --stream stream/a/b/c",
            "felix-bench --stream=stream/a/b/c --rate 5",
            "felix-bench --addr 127.0.0.1:1 --server-name= --tenant a --namespace b --stream c",
        ] {
            let Ok(Command::Forward(args)) = in_shell(line) else {
                panic!("{line}: {:?}", in_shell(line));
            };
            let args = args.remote;
            assert_eq!(
                [&args.tenant, &args.namespace, &args.stream],
                ["a", "b", "c"]
            );
            assert_eq!(args.addr[0].addr, ([127, 0, 0, 1], 1).into());
            assert_eq!(args.ca, Some("ca.pem".into()));
            assert!(
                args.token.is_some() && args.server_name.is_empty(),
                "{line}"
            );
        }
        let Ok(Command::Cache { remote, .. }) =
            in_shell("felix-bench cache cache/a/b/c --ca own.pem")
        else {
            panic!("no cache");
        };
        assert_eq!((remote.addr.len(), remote.ca), (2, Some("own.pem".into())));
        for (line, why) in [
            ("felix-bench forward orders", "write stream/TENANT"),
            ("felix-bench cache stream/a/b/c", "write cache/TENANT"),
            (
                "felix-bench sweep stream/a/b/c --tenant t",
                "leave them out",
            ),
            ("felix-bench stream/a/b/c --mtu 1500", "cannot be used with"),
        ] {
            assert!(in_shell(line).unwrap_err().contains(why), "{line}");
        }
    }

    #[test]
    fn the_variables_alone_do_not_send_the_load_to_their_cluster() {
        let Ok(Command::Forward(args)) = in_shell("felix-bench forward -- --spin-us 0") else {
            panic!("no forward");
        };
        assert!(args.starts_brokers());
        assert_eq!(args.serve.serve_flags.len(), 2);
    }

    #[test]
    fn contradictions_are_refused() {
        for line in [
            "felix-bench --payload-bytes 10",
            "felix-bench --brokers 1",
            "felix-bench --batch 65536 --payload-bytes 1K",
            "felix-bench --in-flight 1 --streams 2",
            "felix-bench --addr 127.0.0.1:1 --ca x --token y --verify log",
            "felix-bench --replicas 3",
        ] {
            let Command::Forward(args) = parse(line).unwrap().command else {
                panic!("{line}");
            };
            assert_eq!(args.check().unwrap_err().exit, Exit::Usage, "{line}");
        }
        assert!(
            parse("felix-bench --addr 127.0.0.1:1").is_err(),
            "needs --token"
        );
        for flag in ["--mtu 1500", "--baseline-program old"] {
            let line = format!("felix-bench {flag}");
            assert!(parse(&line).is_ok(), "{flag}");
            assert!(parse(&(line + " --addr 127.0.0.1:1 --ca x --token y")).is_err());
        }
    }
}
